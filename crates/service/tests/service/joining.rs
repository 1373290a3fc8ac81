//! Calls from and to a node that hasn't joined yet.

use std::time::Duration;

use grapevine_cluster::{Health, Limits};
use grapevine_service::{ActError, Failure, Service, ServiceBuilder};
use serde_json::{Value, json};

use crate::harness::{
    Gate, LONG, Relay, Way, by, calm, echo, finds_offers, first, join, patient, server, until,
    with_others,
};

#[test]
fn only_calls_that_depend_on_other_members_wait_for_an_overdue_join() {
    let gossip = calm().seed("127.0.0.1:1");
    let service = Service::builder().gossip(gossip).start().unwrap();
    service.add("cmd:here", |_: Value| Ok([1])).unwrap();
    assert_eq!(service.act("cmd:here"), Ok([1]));
    let call = |pattern| service.call(pattern).timeout(Duration::from_millis(20));
    for error in [
        call("cmd:there").default(json!({})).send::<Value>().unwrap_err(),
        call("cmd:here").shard("anna").send::<Value>().unwrap_err(),
        call("cmd:here").to("other").send::<Value>().unwrap_err(),
        call("cmd:here").tell_all().unwrap_err(),
    ] {
        assert!(matches!(error, ActError::NotJoined { .. }) && error.is_not_run(), "{error}");
    }
}

#[test]
fn local_action_does_not_answer_before_the_cluster_is_known() {
    let _others = with_others();
    let specific = first(server());
    echo(&specific, "cmd:tax,country:de", "specific");
    let gossip = calm().interval(Duration::from_secs(5)).seed("127.0.0.1:1");
    let general = Service::builder().gossip(gossip).start().unwrap();
    echo(&general, "cmd:tax", "general");
    let call = |timeout| general.call("cmd:tax,country:de").timeout(timeout).send::<Value>();
    std::thread::scope(|scope| {
        let patient = scope.spawn(|| call(LONG));
        assert!(matches!(call(Duration::from_millis(50)), Err(ActError::NotJoined { .. })));
        general.node().join([specific.node().addr()], LONG).unwrap();
        assert_eq!(by(&patient.join().unwrap().unwrap()), "specific");
    });
}

#[test]
fn joining_replicas_only_get_the_calls_that_nobody_else_takes() {
    let _others = with_others();
    let caller = first(Service::builder());
    fill_shared_keys(&caller);
    let healthy = join(&caller, server());
    healthy.wait_joined(LONG).unwrap();
    let joining = [(); 2].map(|()| keep_joining(&caller, server()));
    for replica in &joining {
        for pattern in ["cmd:cold", "cmd:refused", "cmd:hung", "cmd:order"] {
            echo(replica, pattern, "joining");
        }
    }
    healthy
        .add("cmd:refused", |_: Value| Err::<(), _>(Failure::new("no", "no").not_run()))
        .unwrap();
    let gate = Gate::new(&healthy, "cmd:hung");
    echo(&healthy, "cmd:order", "healthy");
    finds_offers(&caller, "cmd:order", 3);

    let who_answers = |pattern: &str| by(&caller.act(pattern).unwrap()).to_owned();
    for key in 0..16 {
        assert_eq!(who_answers("cmd:order"), "healthy");
        assert_eq!(who_answers(&format!("cmd:order,shard$:{key}")), "healthy");
    }
    assert_eq!(["cmd:cold", "cmd:refused"].map(who_answers), ["joining"; 2]);
    std::thread::scope(|scope| {
        let mut calls = Vec::new();
        until("a call gets past the replica that hangs", || {
            calls.push(scope.spawn(|| who_answers("cmd:hung")));
            std::thread::sleep(Duration::from_millis(100));
            calls.iter().any(|call| call.is_finished())
        });
        gate.open();
    });
    assert!(joining.iter().all(|replica| replica.node().health() == Health::Joining));
}

#[test]
fn call_stops_looking_for_a_replica_that_has_joined_before_it_runs_out_of_time() {
    let _others = with_others();
    // The relays delay the handshakes too.
    let caller = first(patient());
    fill_shared_keys(&caller);
    let replicas = [(); 5].map(|()| {
        let relay = Relay::changing(|way, _, _| {
            if way == Way::Back {
                std::thread::sleep(Duration::from_secs(1));
            }
            true
        });
        let replica = keep_joining(&caller, server().advertise(relay.addr()));
        relay.lead_to(replica.local_addr().unwrap());
        echo(&replica, "cmd:cold", "joining");
        (replica, relay)
    });
    finds_offers(&caller, "cmd:cold", replicas.len());
    let answer = caller.call("cmd:cold").timeout(Duration::from_secs(12)).send().unwrap();
    assert_eq!(by(&answer), "joining");
    let asked = replicas.iter().filter(|(_, relay)| !relay.recorded().is_empty());
    assert!(asked.count() < replicas.len());
}

pub fn fill_shared_keys(seed: &Service) {
    for key in 0..3 {
        seed.node().shared().set(&key.to_string(), "x".repeat(50_000)).unwrap();
    }
}

/// Starts a service that can't finish its join, because it has no room for the shared keys.
fn keep_joining(seed: &Service, settings: ServiceBuilder) -> Service {
    settings.gossip(calm().limits(too_small()).seed(seed.node().addr())).start().unwrap()
}

/// Limits that the keys of [`fill_shared_keys`] exceed.
pub fn too_small() -> Limits {
    let mut limits = Limits::default();
    limits.total_bytes = 120_000;
    limits
}

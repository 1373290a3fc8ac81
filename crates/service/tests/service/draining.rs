//! A drained member leaves its calls to other providers.

use std::collections::BTreeSet;
use std::thread;

use grapevine_service::{Drained, Failure, Service};
use serde_json::{Value, json};

use crate::absences::outcome;
use crate::common::ms;
use crate::harness::{Gate, LONG, calm, echo, finds_offers, join, server, until, with_others};

const WORK: &str = "cmd:work";

fn start(name: &str, seed: Option<&Service>) -> Service {
    let node = seed.iter().fold(calm().name(name), |node, seed| node.seed(seed.node().addr()));
    let service = server().gossip(node).start().unwrap();
    service.wait_joined(LONG).unwrap();
    service
}

/// Starts two providers, of which the first is drained.
fn drained_and_other() -> (Service, Service) {
    let drained = start("drained", None);
    let other = start("other", Some(&drained));
    echo(&drained, WORK, "drained");
    echo(&other, WORK, "other");
    other.drain_member("drained".into(), Drained::default()).unwrap();
    for service in [&drained, &other] {
        finds_offers(service, WORK, 2);
    }
    until("it knows", || drained.metrics().contains("service_drained 1"));
    (drained, other)
}

/// Returns who answers plain and sharded calls.
fn answerers(caller: &Service) -> Vec<String> {
    let calls = (0..40).flat_map(|n| [caller.call(WORK), caller.call(WORK).shard([n])]);
    Vec::from_iter(BTreeSet::from_iter(calls.map(outcome)))
}

#[test]
fn calls_and_shards_go_elsewhere_until_the_drain_ends() {
    let _others = with_others();
    let (drained, other) = drained_and_other();
    let newcomer = join(&other, Service::builder());
    for caller in [&newcomer, &drained, &other] {
        assert_eq!(answerers(caller), ["other"]);
        assert_eq!(outcome(caller.call(WORK).to("drained")), "drained");
        assert_eq!(caller.call(WORK).act_all::<Value>().unwrap().len(), 2);
        assert_eq!(caller.stats().failovers, 0);
    }
    assert!(drained.node().health().is_ready());
    newcomer.undrain_member("drained".into()).unwrap();
    for caller in [&newcomer, &drained, &other] {
        until("it is back", || answerers(caller) == ["drained", "other"]);
    }
}

#[test]
fn drained_member_keeps_the_calls_that_no_other_can_take() {
    let _others = with_others();
    let (drained, other) = drained_and_other();
    echo(&drained, "cmd:work,size:large", "drained");
    finds_offers(&other, "cmd:work,size:large", 1);
    assert_eq!(outcome(other.call("cmd:work,size:large")), "drained");

    let refuses = |_: Value| -> Result<(), Failure> { Err(Failure::new("busy", "no").not_run()) };
    other.add(WORK, refuses).unwrap();
    assert_eq!(answerers(&other), ["drained"]);
    echo(&other, WORK, "other");
    other.drain_member("other".into(), Drained::default()).unwrap();
    assert_eq!(answerers(&other), ["drained", "other"]);
}

#[test]
fn slow_provider_still_spares_the_drained_one() {
    let _others = with_others();
    let (drained, other) = drained_and_other();
    let gate = Gate::named(&other, WORK, "other");
    thread::scope(|scope| {
        let first = scope.spawn(|| outcome(drained.call(WORK)));
        gate.begun();
        // That is longer than a joining provider waits before it steps in.
        thread::sleep(ms(400));
        let second = scope.spawn(|| outcome(drained.call(WORK)));
        gate.begun();
        gate.open();
        assert_eq!([first.join().unwrap(), second.join().unwrap()], ["other"; 2]);
    });
}

#[test]
fn drain_outlasts_a_restart_and_ends_with_its_ttl() {
    let _others = with_others();
    let (drained, other) = drained_and_other();
    drained.leave(LONG).unwrap();
    let restarted = start("drained", Some(&other));
    echo(&restarted, WORK, "drained");
    until("it is back", || outcome(other.call(WORK).to("drained")) == "drained");
    assert_eq!([answerers(&other), answerers(&restarted)], [["other"]; 2]);
    other.drain_member("drained".into(), Drained { note: None, ttl: Some(ms(100)) }).unwrap();
    until("it has ended", || answerers(&other) == ["drained", "other"]);
}

#[test]
fn private_action_of_a_drained_member_is_still_called() {
    let _others = with_others();
    let other = start("other", None);
    echo(&other, WORK, "other");
    let cache = join(&other, Service::builder());
    cache.add(WORK, |_: Value| Ok(json!({"by": "cache"}))).unwrap();
    cache.wait_joined(LONG).unwrap();
    finds_offers(&cache, WORK, 1);
    cache.drain_member(cache.node().name(), Drained::default()).unwrap();
    assert_eq!(outcome(cache.call(WORK)), "cache");
}

//! Calls stay in the caller's zone as long as it has a working provider.

use std::collections::BTreeSet;

use grapevine_service::{Service, ServiceBuilder};
use serde_json::Value;

use crate::harness::{
    Gate, LONG, by, calm, echo, finds_offers, refused, server, until, with_others,
};

fn caller(settings: ServiceBuilder) -> Service {
    settings.gossip(calm().zone("a")).start().unwrap()
}

/// Waits for the join, because until then, a provider leaves its calls to replicas in any zone.
fn join_in(zone: &str, caller: &Service, settings: ServiceBuilder) -> Service {
    let service = settings.gossip(calm().zone(zone).seed(caller.node().addr())).start().unwrap();
    service.node().wait_joined(LONG).unwrap();
    service
}

/// A provider of `cmd:who` that answers with its name. The first letter is its zone.
fn provider(caller: &Service, name: &str) -> Service {
    let provider = join_in(&name[..1], caller, server());
    echo(&provider, "cmd:who", name);
    provider
}

/// The names of the providers that get some of 200 calls.
fn called(caller: &Service) -> String {
    let call = |_| by(&caller.call("cmd:who").idempotent().send().unwrap()).to_owned();
    Vec::from_iter((0..200).map(call).collect::<BTreeSet<_>>()).join(" ")
}

#[test]
#[ignore = "slow"]
fn calls_leave_the_zone_only_while_it_has_no_working_provider() {
    let _others = with_others();
    let caller = caller(Service::builder());
    let [one, two, _far, _farther] = ["a1", "a2", "b1", "c1"].map(|name| provider(&caller, name));
    finds_offers(&caller, "cmd:who", 4);
    assert_eq!(called(&caller), "a1 a2");

    // They crash, and the caller still lists them as alive.
    for near in [one, two] {
        near.node().stop();
        near.close();
    }
    assert_eq!(called(&caller), "b1 c1");

    let _new = provider(&caller, "a3");
    until("the new provider is called", || called(&caller) == "a3");
}

/// Its late answers keep it from getting a backoff.
#[test]
#[ignore = "slow"]
fn calls_leave_the_zone_while_its_provider_answers_too_late() {
    let _others = with_others();
    let caller = caller(Service::builder());
    let near = join_in("a", &caller, server());
    let gate = Gate::named(&near, "cmd:who", "a1");
    let _far = provider(&caller, "b1");
    finds_offers(&caller, "cmd:who", 2);

    until("it is ejected", || {
        let late = refused(&caller.stats(), "late_response");
        if caller.act::<Value>("cmd:who,timeout$:100").is_err() {
            until("it is answered", || {
                gate.let_any_end();
                refused(&caller.stats(), "late_response") > late
            });
        }
        caller.stats().ejections > 0
    });
    gate.open();
    until("calls stay in the zone again", || called(&caller) == "a1");
}

#[test]
fn preference_for_the_zone_can_be_turned_off() {
    let _others = with_others();
    let caller = caller(Service::builder().prefer_zone(false));
    let _providers = ["a1", "b1"].map(|name| provider(&caller, name));
    finds_offers(&caller, "cmd:who", 2);
    assert_eq!(called(&caller), "a1 b1");
}

#[test]
fn call_that_an_overloaded_zone_refuses_goes_to_another() {
    let _others = with_others();
    let caller = caller(Service::builder());
    let near = join_in("a", &caller, server().workers(1).queue(1));
    let gate = Gate::new(&near, "cmd:who");
    let _far = provider(&caller, "b1");
    finds_offers(&caller, "cmd:who", 2);
    caller.call("cmd:who").tell().unwrap();
    gate.begun();
    std::thread::scope(|scope| {
        // A `tell` would count as queued a moment before it is in the handler's queue.
        scope.spawn(|| caller.act::<Value>("cmd:who").unwrap());
        until("its queue is full", || near.stats().queue == 1);
        assert_eq!(by(&caller.act::<Value>("cmd:who").unwrap()), "b1");
        gate.open();
    });
}

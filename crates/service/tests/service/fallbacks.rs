//! An action that is declared as a fallback takes the calls of patterns without a provider.

use grapevine_service::{CallOptions, Service};
use serde_json::{Value, json};

use crate::absences::*;
use crate::common::secs;
use crate::harness::{LONG, echo, finds_offers, first, join, server, until, with_others};

pub fn fall_back(service: &Service, pattern: &str, name: &str) {
    let result = json!({ "by": name });
    service.add_fallback(pattern, move |_: Value| Ok(result.clone())).unwrap();
}

#[test]
fn canary_stops_without_a_hold_and_leaves_no_record() {
    let _others = with_others();
    let general = first(server().fallback(PURGE));
    echo(&general, PURGE, "general");
    let other = join(&general, server());
    for host in [&general, &other] {
        let canary = worker(host);
        finds_offers(&other, PURGE, 1);
        for from in [&general, &other] {
            finds_offers(from, DRY, 1);
        }
        canary.withdraw(None, secs(60));
        for from in [&general, &other] {
            assert_eq!(outcome(from.call(DRY).timeout(secs(30))), "general");
            assert_eq!(outcome(from.call(DRY).shard("a").timeout(secs(30))), "general");
            assert_eq!(outcome(from.call(DRY).to(general.node().addr())), "general");
        }
        echo(host, DRY, "ends the hold");
        host.remove(DRY).unwrap();
        finds_offers(&general, DRY, 0);
    }
    assert_eq!(records(&general), [""; 0]);
    assert_eq!(other.services()[0].fallbacks, [PURGE.parse().unwrap()]);
}

#[test]
fn only_the_providers_that_say_so_stand_in_whatever_is_recorded() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let upgraded = join(&general, server());
    fall_back(&upgraded, PURGE, "fallback");
    finds_offers(&general, PURGE, 2);
    specific.leave(LONG).unwrap();
    finds_offers(&general, DRY, 0);
    for _ in 0..20 {
        assert_eq!(outcome(general.call(DRY)), "fallback");
    }
    assert_eq!(outcome(general.call(DRY).to(general.node().addr())), ABSENT);
    assert_eq!(outcome(general.call(DRY).to(upgraded.node().addr())), "fallback");
    upgraded.leave(LONG).unwrap();
    until("it is absent again", || outcome(general.call(DRY)) == ABSENT);
}

#[test]
fn only_the_workers_that_say_so_stand_in() {
    let _others = with_others();
    let host = first(server());
    let caller = join(&host, Service::builder());
    let [ordinary, fallback] = [2, 3].map(|worker| host.worker_inbox(16, worker));
    ordinary.add(PURGE, None).unwrap();
    drop(worker(&host));
    is_recorded(&caller);
    fallback.add_fallback(PURGE, None).unwrap();
    caller.wait_for(DRY, LONG).unwrap();
    for from in [&host, &caller, &host, &caller] {
        from.call(DRY).tell().unwrap();
    }
    assert_eq!((ordinary.waiting(), fallback.waiting()), (0, 4));
}

#[test]
fn call_never_skips_an_action_to_reach_a_fallback() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    fall_back(&general, "{}", "catch-all");
    specific.leave(LONG).unwrap();
    becomes_absent(&general);
    assert_eq!(outcome(general.call(DRY).to(general.node().addr())), ABSENT);
    general.remove(PURGE).unwrap();
    assert_eq!(outcome(general.call(DRY)), "catch-all");
}

#[test]
fn fallback_behind_a_pin_stands_in() {
    let _others = with_others();
    let host = first(server().pin(DRY));
    let caller = join(&host, Service::builder());
    fall_back(&host, PURGE, "fallback");
    let canary = worker(&host);
    finds_offers(&caller, DRY, 1);
    drop(canary);
    assert_eq!(outcome(caller.call(DRY)), "fallback");
    assert_eq!(records(&host), [""; 0]);
}

#[test]
fn caller_with_a_router_of_its_own_can_apply_the_rule() {
    let _others = with_others();
    let host = first(server());
    echo(&host, PURGE, "general");
    let worker = worker(&host);
    worker.withdraw(None, secs(60));
    let call = |at_least: &str, set: fn(&mut CallOptions)| {
        let mut options = CallOptions::default();
        options.at_least = at_least.parse().ok();
        set(&mut options);
        outcome(host.call(DRY).options(options))
    };
    assert_eq!(call(DRY, |it| it.has_fallback = true), ABSENT);
    assert_eq!(call(PURGE, |it| it.as_fallback = true), "cmd:purge is absent");
    fall_back(&host, PURGE, "fallback");
    assert_eq!(call(PURGE, |it| it.as_fallback = true), "fallback");
}

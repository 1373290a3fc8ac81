//! A fallback is the last place for a call that its own pattern's providers don't take.

use grapevine_service::{CallOptions, Drained, Failure, Service};
use serde_json::{Value, json};

use crate::absences::{DRY, PURGE, outcome, worker};
use crate::fallbacks::fall_back;
use crate::harness::{
    Fake, LONG, echo, finds_offers, first, join, refusing, server, until, with_others,
};

fn refuse(service: &Service, pattern: &str) {
    service.add(pattern, |_: Value| Err::<(), _>(Failure::new("busy", "no").not_run())).unwrap();
}

/// Starts a member with the fallback, and one for the canary.
fn stable_and_canary() -> (Service, Service) {
    let stable = first(server());
    fall_back(&stable, PURGE, "fallback");
    let canary = join(&stable, server());
    finds_offers(&canary, PURGE, 1);
    (stable, canary)
}

fn moved_calls(service: &Service) -> u64 {
    service.stats().patterns.iter().map(|it| it.moved_calls).sum()
}

#[test]
fn refused_calls_move_and_are_counted_unless_they_name_their_member() {
    let _others = with_others();
    let (stable, canary) = stable_and_canary();
    refuse(&canary, DRY);
    finds_offers(&stable, DRY, 1);
    for from in [&stable, &canary] {
        assert_eq!(outcome(from.call(DRY)), "fallback");
        assert_eq!(outcome(from.call(DRY).shard("a")), "fallback");
        assert_eq!(outcome(from.call(DRY).to(canary.node().addr())), "busy");
        let answers = from.call(DRY).act_all::<Value>().unwrap();
        assert_eq!(answers.iter().filter(|it| it.result.is_ok()).count(), 1);
        let series = format!("pattern_moved_calls_total{{pattern={DRY:?}}} 2\n");
        assert!(from.metrics().contains(&series));
    }
}

#[test]
fn call_moves_past_a_crash_that_is_not_detected_yet() {
    let _others = with_others();
    let (stable, _canary) = stable_and_canary();
    let (_port, addr) = refusing();
    stable.client(&addr, DRY).unwrap();
    assert_eq!(outcome(stable.call(DRY)), "fallback");
    assert_eq!(moved_calls(&stable), 1);
}

#[test]
fn call_that_may_have_run_only_moves_if_it_is_idempotent() {
    let _others = with_others();
    let (stable, _canary) = stable_and_canary();
    let hangs_up = Fake::start(|_| false);
    stable.client(&hangs_up.addr(), DRY).unwrap();
    assert_eq!(outcome(stable.call(DRY)), "connection_lost");
    assert_eq!(outcome(stable.call(DRY).idempotent()), "fallback");
    let refusal = |_: Value| Err::<(), _>(Failure::new("busy", "no").not_run());
    stable.add_fallback(PURGE, refusal).unwrap();
    assert!(!stable.call(DRY).idempotent().send::<Value>().unwrap_err().is_not_run());
}

#[test]
fn drained_provider_is_the_last_resort_and_neither_it_nor_a_stop_is_counted() {
    let _others = with_others();
    let (stable, canary) = stable_and_canary();
    let stopping = worker(&canary);
    finds_offers(&stable, DRY, 1);
    stopping.withdraw(None, LONG);
    assert_eq!(outcome(stable.call(DRY)), "fallback");
    echo(&canary, DRY, "canary");
    until("it is back", || outcome(stable.call(DRY)) == "canary");
    stable.drain_member(canary.node().name(), Drained::default()).unwrap();
    assert_eq!(outcome(stable.call(DRY)), "fallback");
    let explained = json!(stable.call(DRY).explain().unwrap());
    assert_eq!([&explained["chosen"]["pattern"], &explained["without"]["pattern"]], [PURGE, DRY]);
    assert_eq!(moved_calls(&stable), 0);
    let refusal = |_: Value| Err::<(), _>(Failure::new("busy", "no").not_run());
    stable.add_fallback(PURGE, refusal).unwrap();
    assert_eq!(outcome(stable.call(DRY)), "canary");
}

#[test]
fn call_does_not_move_to_the_action_that_has_made_it() {
    let _others = with_others();
    let (stable, canary) = stable_and_canary();
    refuse(&canary, DRY);
    finds_offers(&stable, DRY, 1);
    let inner = stable.clone();
    stable
        .add_fallback(PURGE, move |_: Value| Ok(json!({ "by": outcome(inner.call(DRY)) })))
        .unwrap();
    assert_eq!(outcome(canary.call(PURGE)), "busy");
    stable.close();
}

#[test]
fn call_does_not_move_to_an_action_that_has_led_to_it_through_another_member() {
    let _others = with_others();
    let (stable, canary) = stable_and_canary();
    let helper = join(&stable, server());
    for (service, pattern, next) in [(&stable, PURGE, "cmd:help"), (&helper, "cmd:help", DRY)] {
        let inner = service.clone();
        let handler = move |_: Value| Ok(json!({ "by": outcome(inner.call(next)) }));
        service.add_fallback(pattern, handler).unwrap();
    }
    refuse(&canary, DRY);
    finds_offers(&helper, DRY, 1);
    finds_offers(&helper, PURGE, 1);
    finds_offers(&stable, "cmd:help", 1);
    assert_eq!(outcome(canary.call(PURGE)), "busy");
    assert_eq!(helper.stats().requests, 1);
    stable.close();
    helper.close();
}

#[test]
fn call_that_belongs_to_an_absent_pattern_does_not_move_past_the_action_that_says_so() {
    let _others = with_others();
    let caller = first(server());
    fall_back(&caller, "{}", "catch-all");
    let error = json!({"code": "act_not_found", "details": {"absent": DRY}});
    let general = Fake::start(move |line| {
        line.send(
            &json!({"id": line.request["id"], "kind": "res", "not_run": true, "error": error}),
        )
    });
    caller.client(&general.addr(), PURGE).unwrap();
    assert_eq!(outcome(caller.call(DRY)), format!("{DRY} is absent"));
}

#[test]
fn caller_with_a_fallback_of_its_own_is_told_to_go_on() {
    let _others = with_others();
    let (stable, canary) = stable_and_canary();
    refuse(&canary, DRY);
    finds_offers(&stable, DRY, 1);
    let mut options = CallOptions::default();
    options.at_least = DRY.parse().ok();
    assert_eq!(outcome(stable.call(DRY).options(options.clone())), "busy");
    options.has_fallback = true;
    assert_eq!(outcome(stable.call(DRY).options(options)), "act_not_found");
    assert_eq!(moved_calls(&stable), 1);
}

//! A handler that passes on the refusal of a nested call has still run.

use std::thread;

use grapevine_service::{ActError, Failure, Service};
use serde_json::{Value, json};

use crate::harness::{Fake, LONG, caller_and_provider, finds, first, server, with_others};

/// Returns the failures that each kind of call gets from a local and a remote provider that refuse.
fn refusals() -> Vec<Failure> {
    let (caller, printer) = caller_and_provider(server());
    let refuse = |_: Value| Err::<(), _>(Failure::new("busy", "the printer is busy").not_run());
    printer.add("cmd:print", refuse).unwrap();
    finds(&caller, "cmd:print");
    let mut failures = Vec::new();
    for service in [&printer, &caller] {
        let mut answers = service.call("cmd:print").act_all::<Value>().unwrap();
        for result in [answers.remove(0).result, service.act("cmd:print")] {
            let error = result.unwrap_err();
            assert!(error.is_not_run(), "{error}");
            let ActError::Failed(failure) = error else { panic!("{error}") };
            failures.push(failure.with_details(json!({"order": 7})));
        }
    }
    failures
}

fn order(service: &Service) -> ActError {
    finds(service, "cmd:order");
    let error = service.act::<Value>("cmd:order").unwrap_err();
    assert_eq!(error.code(), "busy");
    error
}

#[test]
fn handler_that_passes_on_a_refusal_has_run() {
    let _others = with_others();
    let (caller, shop) = caller_and_provider(server());
    for refusal in refusals() {
        shop.add("cmd:order", move |_: Value| Err::<(), _>(refusal.clone())).unwrap();
        assert!(!order(&shop).is_not_run());
        assert!(!order(&caller).is_not_run());
    }
}

#[test]
fn handler_can_make_a_nested_refusal_its_own() {
    let _others = with_others();
    let (caller, shop) = caller_and_provider(server());
    for refusal in refusals() {
        shop.add("cmd:order", move |_: Value| Err::<(), _>(refusal.clone().not_run())).unwrap();
        assert!(order(&shop).is_not_run());
        assert!(order(&caller).is_not_run());
    }
}

#[test]
fn worker_that_passes_on_a_refusal_has_run() {
    let _others = with_others();
    let (caller, shop) = caller_and_provider(server());
    let inbox = shop.inbox(1);
    inbox.add("cmd:order", None).unwrap();
    for refusal in refusals() {
        for service in [&shop, &caller] {
            thread::scope(|scope| {
                let ordering = scope.spawn(|| order(service));
                let call = inbox.recv_timeout(LONG).unwrap();
                inbox.answer(call.context.id(), Err(refusal.clone()));
                assert!(!ordering.join().unwrap().is_not_run());
            });
        }
    }
}

/// A Seneca handler passes errors on unchanged, so their codes say nothing about that handler.
#[test]
fn error_code_alone_does_not_mean_that_nothing_has_run() {
    let _others = with_others();
    let caller = first(Service::builder());
    let seneca = Fake::start(|line| line.refuse(line.request["act"]["code"].as_str().unwrap()));
    caller.client(&seneca.addr(), "cmd:order").unwrap();
    for code in ["act_not_found", "overloaded", "stopped", "invalid_message", "line_too_long"] {
        let error = caller.act::<Value>(json!({"cmd": "order", "code": code})).unwrap_err();
        assert_eq!((error.code(), error.is_not_run()), (code, false));
    }
}

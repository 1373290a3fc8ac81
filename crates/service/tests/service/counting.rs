//! Every kind of call counts once at each end, by how it has ended.

use std::thread;

use crossbeam_channel::bounded;
use grapevine_service::{Context, Failure, Service};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};

use crate::absences::{DRY, general_and_specific};
use crate::common::ms;
use crate::harness::{
    Gate, LONG, caller_and_provider, echo, finds, first, server, until, with_others,
};
use crate::measuring::{counts, has_series, stats_of};

fn totals(service: &Service) -> [u64; 4] {
    let stats = service.stats();
    [stats.calls, stats.call_errors, stats.requests, stats.request_errors]
}

fn in_progress(service: &Service, pattern: &str) -> [u64; 2] {
    stats_of(service, pattern).map_or([0; 2], |it| [it.calls_in_progress, it.requests_in_progress])
}

fn reaches(service: &Service, pattern: &str, expected: [u64; 4]) {
    until("it is counted", || counts(service, pattern) == expected && totals(service) == expected);
}

fn fails(_: Value) -> Result<(), Failure> {
    Err(Failure::new("own", "mine"))
}

#[test]
fn each_kind_of_call_counts_in_the_totals_and_for_its_pattern() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    provider.add("cmd:flush", fails).unwrap();
    finds(&caller, "cmd:flush");
    caller.act::<Value>("cmd:flush").unwrap_err();
    caller.call("cmd:flush").act_all::<Value>().unwrap();
    reaches(&caller, "cmd:flush", [2, 2, 0, 0]);
    reaches(&provider, "cmd:flush", [0, 0, 2, 2]);
    caller.call("cmd:flush").tell().unwrap();
    caller.call("cmd:flush").tell_all().unwrap();
    reaches(&caller, "cmd:flush", [4, 2, 0, 0]);
    reaches(&provider, "cmd:flush", [0, 0, 4, 4]);
}

#[test]
fn local_message_counts_as_received_because_its_sender_sees_no_error() {
    let _others = with_others();
    let service = first(Service::builder());
    service.add("cmd:flush", fails).unwrap();
    service.call("cmd:flush").act_all::<Value>().unwrap();
    reaches(&service, "cmd:flush", [1, 1, 0, 0]);
    service.call("cmd:flush").tell().unwrap();
    service.call("cmd:flush").tell_all().unwrap();
    reaches(&service, "cmd:flush", [3, 1, 2, 2]);
}

#[test]
fn call_to_all_counts_once_for_all_workers_of_a_pattern() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let inboxes = [provider.inbox(8), provider.inbox(8), provider.inbox(8)];
    for inbox in &inboxes {
        inbox.add("cmd:flush", None).unwrap();
    }
    finds(&caller, "cmd:flush");
    assert_eq!(caller.call("cmd:flush").tell_all(), Ok(3));
    let failure = || Err(Failure::new("own", "mine"));
    let answers = [failure(), failure(), Ok(to_raw_value(&json!({})).unwrap())];
    for (inbox, answer) in inboxes.iter().zip(answers) {
        assert_eq!(in_progress(&provider, "cmd:flush"), [0, 1]);
        inbox.answer(inbox.recv_timeout(LONG).unwrap().context.id(), answer);
    }
    reaches(&provider, "cmd:flush", [0, 0, 1, 1]);
}

#[test]
fn handler_that_succeeds_after_the_deadline_has_failed() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let (release, released) = bounded::<()>(0);
    let is_late = move |_: Value| {
        let _ = released.recv();
        let context = Context::current().unwrap();
        until("it is late", || context.time_left().is_zero());
        Ok(json!({}))
    };
    provider.add("a:1", is_late).unwrap();
    finds(&caller, "a:1");
    let call = || caller.call("a:1").timeout(ms(1_000));
    call().send::<Value>().unwrap_err();
    call().act_all::<Value>().unwrap();
    reaches(&caller, "a:1", [2, 2, 0, 0]);
    drop(release);
    reaches(&provider, "a:1", [0, 0, 2, 2]);
}

#[test]
fn result_that_cannot_be_sent_or_read_has_failed() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().message_bytes(4_096));
    let repeat = |message: Value| Ok(json!(["x".repeat(message["n"].as_u64().unwrap() as usize)]));
    provider.add("cmd:repeat", repeat).unwrap();
    finds(&caller, "cmd:repeat");
    caller.act::<Value>("cmd:repeat,n:5000").unwrap_err();
    caller.act::<Vec<u8>>("cmd:repeat,n:1").unwrap_err();
    reaches(&caller, "cmd:repeat", [2, 2, 0, 0]);
    reaches(&provider, "cmd:repeat", [0, 0, 2, 1]);
}

#[test]
fn absence_counts_for_a_default_and_for_a_call_to_all() {
    let _others = with_others();
    let service = first(Service::builder());
    echo(&service, "cmd:mail", "mail");
    service.remove("cmd:mail").unwrap();
    service.call("cmd:mail").default(json!({})).send::<Value>().unwrap();
    reaches(&service, "cmd:mail", [1, 0, 0, 0]);
    assert!(has_series(&service, "absent", "cmd:mail", 1));
    service.call("cmd:mail").tell_all().unwrap_err();
    reaches(&service, "cmd:mail", [2, 1, 0, 0]);
    assert!(has_series(&service, "absent_calls_total", "cmd:mail", 2));
    assert_eq!(service.stats().unmatched_calls, 0);
}

#[test]
fn call_to_all_has_not_failed_at_a_worker_that_must_not_run_it() {
    let _others = with_others();
    let (general, _specific) = general_and_specific();
    let answers = general.call(DRY).act_all::<Value>().unwrap();
    assert_eq!(answers.iter().filter(|answer| answer.result.is_err()).count(), 1);
    assert_eq!(counts(&general, DRY)[1], 0);
}

#[test]
fn calls_that_match_nothing_have_a_counter() {
    let _others = with_others();
    let service = first(Service::builder());
    let call = || service.call("cmd:unknown");
    call().send::<Value>().unwrap_err();
    call().tell().unwrap_err();
    call().act_all::<Value>().unwrap_err();
    call().tell_all().unwrap_err();
    call().default(json!({})).send::<Value>().unwrap();
    assert_eq!(totals(&service), [5, 4, 0, 0]);
    assert!(service.metrics().contains("\ngrapevine_service_unmatched_calls_total 4\n"));
}

#[test]
fn gauges_show_running_and_queued_calls() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        for service in [&caller, &caller, &provider] {
            scope.spawn(|| service.act::<Value>("a:1").unwrap());
        }
        until("all are there", || has_series(&provider, "requests_in_progress", "a:1", 3));
        let at_callers = [&caller, &provider].map(|it| in_progress(it, "a:1"));
        let has_gauge = has_series(&caller, "calls_in_progress", "a:1", 2);
        gate.open();
        assert_eq!((at_callers, has_gauge), ([[2, 0], [1, 3]], true));
    });
    assert_eq!([&caller, &provider].map(|it| in_progress(it, "a:1")), [[0; 2]; 2]);
}

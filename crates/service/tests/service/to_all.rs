//! Calls and messages to all, with several workers behind one provider.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use grapevine_service::{ActError, Call, Failure, Inbox, Service};
use serde_json::{Value, json};

use crate::absences::{DRY, PURGE, becomes_absent, general_and_specific};
use crate::common::ms;
use crate::fallbacks::fall_back;
use crate::harness::{
    Client, Gate, LONG, by, caller_and_provider, echo, finds, finds_offers, first, join, patient,
    plain_addr, refused, request, server, until, with_others,
};

fn worker(service: &Service, capacity: usize, patterns: &[&str]) -> Inbox {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let inbox = service.worker_inbox(capacity, NEXT_ID.fetch_add(1, Ordering::Relaxed));
    for pattern in patterns {
        inbox.add(*pattern, None).unwrap();
    }
    inbox
}

/// Answers the next call with its own message, and returns that.
fn answer_next(inbox: &Inbox) -> Value {
    let call = inbox.recv_timeout(LONG).unwrap();
    let message = serde_json::from_str(call.message.get()).unwrap();
    assert!(inbox.answer(call.context.id(), Ok(call.message)));
    message
}

#[test]
fn each_worker_gets_a_message_once_whatever_patterns_it_serves() {
    let _others = with_others();
    let provider = first(server().fallback("a:1").fallback("b:1"));
    let caller = join(&provider, patient().fallback("a:1"));
    let workers = [
        worker(&provider, 8, &["a:1"]),
        worker(&provider, 8, &["a:1", "a:1,b:1"]),
        worker(&provider, 8, &["a:1,b:1"]),
        worker(&caller, 8, &["a:1"]),
    ];
    let handler = Gate::new(&provider, "b:1");
    finds(&caller, "b:1");
    assert_eq!(caller.call("a:1,b:1").tell_all(), Ok(5));
    handler.begun();
    for worker in &workers {
        assert_eq!(worker.waiting(), 1);
    }
}

#[test]
fn an_application_with_an_inbox_per_pattern_runs_only_the_most_specific_pattern() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let mut inboxes = Vec::new();
    for pattern in ["a:1", "a:1,b:1", "a:1,b:1"] {
        for inbox in [provider.inbox(8), provider.worker_inbox(8, 1)] {
            inbox.add(pattern, None).unwrap();
            inboxes.push(inbox);
        }
    }
    finds(&caller, "a:1");
    assert_eq!(caller.call("a:1,b:1").tell_all(), Ok(4));
    assert_eq!(Vec::from_iter(inboxes.iter().map(Inbox::waiting)), [0, 0, 1, 1, 1, 1]);
}

#[test]
fn answers_arrive_although_other_handlers_fail_or_hang() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let broken = join(&caller, server());
    broken.add("a:1", |_: Value| Err::<(), _>(Failure::new("down", "it is down"))).unwrap();
    let working = worker(&provider, 8, &["a:1"]);
    let _hung = worker(&provider, 8, &["a:1"]);
    finds_offers(&caller, "a:1", 2);
    let answers = thread::scope(|scope| {
        scope.spawn(|| answer_next(&working));
        caller.call("a:1").timeout(ms(3_000)).act_all::<Value>().unwrap()
    });
    let outcomes_of = |service: &Service| -> Vec<Result<Value, String>> {
        let answers = answers.iter().filter(|it| it.peer == Some(service.node().addr()));
        answers.map(|it| it.result.clone().map_err(|error| error.code().to_owned())).collect()
    };
    assert_eq!(outcomes_of(&provider), [Ok(json!({"a": 1})), Err("action_timeout".to_owned())]);
    assert_eq!(outcomes_of(&broken), [Err("down".to_owned())]);
    assert_eq!(answers.len(), 3);
}

#[test]
fn a_burst_waits_for_a_slow_worker_and_stays_in_order() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let slow = worker(&provider, 2, &["a:1"]);
    finds(&caller, "a:1");
    thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..20 {
                assert_eq!(caller.call(json!({"a": 1, "n": n})).tell_all(), Ok(1));
            }
        });
        for n in 0..19 {
            until("the inbox is full", || slow.waiting() == 2);
            assert_eq!(answer_next(&slow)["n"], n);
        }
    });
}

#[test]
fn the_sender_learns_which_handlers_have_not_accepted_a_message() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let full = worker(&provider, 1, &["a:1"]);
    finds(&caller, "a:1");
    caller.call("a:1").tell().unwrap();
    assert_eq!(caller.call("a:1").tell().unwrap_err().code(), "overloaded");

    echo(&caller, "a:1", "");
    let error = caller.call("a:1").timeout(ms(1_000)).tell_all().unwrap_err();
    let details = error.details().unwrap();
    assert_eq!((error.code(), error.is_not_run()), ("incomplete", false));
    assert_eq!(details["sent"], 1);
    assert_eq!(details["failed"][0]["peer"], provider.node().addr().to_string());
    assert_eq!(full.waiting(), 1);
}

#[test]
fn an_accepted_message_outlives_the_timeout_of_its_sender() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let late = worker(&provider, 8, &["a:1"]);
    finds(&caller, "a:1");
    assert_eq!(caller.call("a:1,n:1").timeout(ms(1_000)).tell_all(), Ok(1));
    let call = caller.call("a:1,n:2").timeout(ms(1_100)).send::<Value>();
    assert_eq!(call.unwrap_err().code(), "action_timeout");
    assert_eq!(answer_next(&late)["n"], 1);
}

#[test]
fn a_handler_can_tell_a_one_way_message_from_a_call() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let inbox = worker(&provider, 8, &["a:1"]);
    finds(&caller, "a:1");
    for sender in [&caller, &provider] {
        sender.call("a:1").tell_all().unwrap();
        let message = inbox.recv_timeout(LONG).unwrap();
        assert!(message.context.is_one_way());
        inbox.answer(message.context.id(), Ok(message.message));
        thread::scope(|scope| {
            scope.spawn(|| sender.call("a:1").act_all::<Value>());
            let call = inbox.recv_timeout(LONG).unwrap();
            assert!(!call.context.is_one_way());
            inbox.answer(call.context.id(), Ok(call.message));
        });
    }
}

#[test]
fn a_message_that_a_closed_inbox_never_read_is_counted() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let inbox = worker(&provider, 8, &["a:1"]);
    finds(&caller, "a:1");
    caller.call("a:1").tell().unwrap();
    drop(inbox);
    until("it is counted", || refused(&provider.stats(), "message_dropped") == 1);
    let sharded = caller.call("a:1").shard("key").act_all::<Value>();
    assert!(matches!(sharded, Err(ActError::InvalidMessage { .. })));
}

#[test]
fn answers_that_are_too_long_together_fail_one_by_one() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().message_bytes(10_000));
    let workers = [(); 3].map(|()| worker(&provider, 8, &["a:1"]));
    finds(&caller, "a:1");
    let answers = thread::scope(|scope| {
        for worker in &workers {
            scope.spawn(|| answer_next(worker));
        }
        caller.call(json!({"a": 1, "text": "x".repeat(4_000)})).act_all::<Value>().unwrap()
    });
    let errors: Vec<_> = answers.iter().filter_map(|it| it.result.as_ref().err()).collect();
    assert!(matches!(errors[..], [ActError::InvalidResult { .. }]), "{errors:?}");
    assert_eq!(answers.len(), 3);
}

/// Returns who has run a dry run that was sent to all, and which errors the others have given.
fn dry_run_outcomes(caller: &Service) -> Vec<String> {
    outcomes(caller.call(DRY))
}

/// Sends a call to all, and returns who has run it, and which pattern each of the others lacks.
pub fn outcomes(call: Call<'_>) -> Vec<String> {
    let answers = call.act_all::<Value>().unwrap();
    let mut outcomes = Vec::from_iter(answers.into_iter().map(|answer| match answer.result {
        Ok(result) => by(&result).to_owned(),
        Err(error) => {
            assert!(error.is_not_run(), "{error}");
            format!("lacks {}", error.details().unwrap()["absent"].as_str().unwrap())
        }
    }));
    outcomes.sort();
    outcomes
}

#[test]
fn a_dry_run_never_runs_the_real_action_and_the_caller_is_told() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let old_worker = worker(&specific, 8, &[PURGE]);
    let lacks = &*format!("lacks {DRY}");
    for caller in [&general, &specific] {
        assert_eq!(dry_run_outcomes(caller), [lacks, lacks, "specific"]);
        let error = caller.call(DRY).tell_all().unwrap_err();
        assert_eq!((error.code(), &error.details().unwrap()["sent"]), ("incomplete", &json!(1)));
    }
    assert_eq!(old_worker.waiting(), 0);
    drop(old_worker);
    specific.remove(DRY).unwrap();
    becomes_absent(&general);
    for caller in [&general, &specific] {
        assert_eq!(dry_run_outcomes(caller), [lacks]);
        assert!(caller.call(DRY).tell_all().unwrap_err().is_not_run());
    }
    general.retire(DRY).unwrap();
    assert_eq!(dry_run_outcomes(&general), ["general"]);
}

#[test]
fn a_fallback_gets_a_call_to_all_but_a_service_outside_the_cluster_does_not() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    fall_back(&general, PURGE, "fallback");
    let outsider = first(server().listen_plain("127.0.0.1:0"));
    echo(&outsider, PURGE, "outsider");
    specific.client(&plain_addr(&outsider).to_string(), PURGE).unwrap();
    assert_eq!(dry_run_outcomes(&specific), ["fallback", &format!("lacks {DRY}"), "specific"]);
}

#[test]
fn a_provider_without_the_record_goes_by_the_request_which_has_to_ask() {
    let _others = with_others();
    let provider = first(server());
    echo(&provider, PURGE, "general");
    let answer = |id: &str, more: Value| {
        let mut line = request(id, &json!({"cmd": "purge", "dry": true}));
        line["mode"] = json!("act_all");
        line.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Client::of(&provider).ask(&line)["res"][0].clone()
    };
    assert_eq!(answer("1", json!({ "protected": [DRY] }))["error"]["details"]["absent"], DRY);
    assert_eq!(by(&answer("2", json!({}))["res"]), "general");
}

//! The most specific pattern wins on every member, also while actions and workers come and go.

use std::thread;
use std::time::Duration;

use crossbeam_channel::unbounded;
use grapevine_service::{Failure, Inbox, Service};
use serde_json::{Value, json};

use crate::common::{ms, secs};
use crate::harness::{
    LONG, by, caller_and_provider, echo, finds, finds_offers, first, join, server, until,
    with_others,
};

const GENERAL: &str = "cmd:tax";
const GERMAN: &str = "cmd:tax,country:de";

fn start_worker(host: &Service) -> Inbox {
    let inbox = host.inbox(1);
    inbox.add(GERMAN, None).unwrap();
    inbox
}

fn answer_one(worker: &Inbox) {
    let call = worker.recv_timeout(LONG).unwrap();
    let result = serde_json::value::to_raw_value(&json!({"by": "worker"})).unwrap();
    worker.answer(call.context.id(), Ok(result));
}

/// Leaves the specific pattern vacant, beside a general action, and waits until `caller` knows.
fn start_reloading_host(caller: &Service, number: usize) -> Service {
    let host = join(caller, server());
    start_worker(&host).withdraw(None, Duration::MAX);
    echo(&host, GENERAL, "general");
    finds_offers(caller, GENERAL, number);
    host
}

fn who_answers(caller: &Service) -> String {
    by(&caller.act::<Value>(GERMAN).unwrap()).to_owned()
}

#[test]
fn all_members_choose_like_one_that_has_every_action() {
    let _others = with_others();
    let seed = first(server());
    let members = [join(&seed, server()), join(&seed, server()), seed];
    let whole = first(Service::builder());
    let mut rng = fastrand::Rng::with_seed(1);
    let mut draw = |values: &[&str]| {
        let pairs =
            ["a", "b", "c", "d"].map(|key| format!("{key}:{}", rng.choice(values).unwrap()));
        Vec::from_iter(pairs.into_iter().filter(|pair| !pair.ends_with(':'))).join(",")
    };
    let sets = 0..20;
    for set in sets.clone() {
        for member in members.iter().cycle().take(12) {
            let pairs = draw(&["", "", "", "x", "y", "x*", "*"]);
            let pattern = format!("_set:{set},{pairs}");
            echo(member, &pattern, &pattern);
            echo(&whole, &pattern, &pattern);
        }
    }
    until("all know all", || members.iter().all(|it| it.services() == members[0].services()));
    for set in sets.cycle().take(300) {
        let pattern = format!("_set:{set},{}", draw(&["", "x", "x", "y"]));
        let data = json!({"a": "x", "c": "y"});
        let call = |from: &Service| from.act::<Value>((&*pattern, &data));
        for member in &members {
            assert_eq!(call(member), call(&whole), "{pattern}");
        }
    }
}

#[test]
fn action_ranks_as_its_pin_on_its_own_member_too() {
    let _others = with_others();
    let glob = first(server());
    let pinned = join(&glob, server().pin(GERMAN));
    echo(&glob, "cmd:tax,country:*", "glob");
    echo(&pinned, GENERAL, "pinned");
    finds_offers(&glob, GERMAN, 1);
    finds_offers(&pinned, "cmd:tax,country:*", 1);
    assert_eq!([&glob, &pinned].map(who_answers), ["pinned"; 2]);
}

#[test]
fn provider_that_has_lost_the_specific_action_does_not_run_a_general_one() {
    let _others = with_others();
    let (caller, steady) = caller_and_provider(server());
    let changing = join(&caller, server());
    echo(&steady, GERMAN, "german");
    echo(&changing, GENERAL, "general");
    echo(&changing, GERMAN, "german");
    finds_offers(&caller, GERMAN, 2);
    // Without gossip, the caller keeps choosing this provider.
    changing.node().stop();
    let _ = changing.remove(GERMAN);
    while caller.stats().failovers == 0 && caller.services().len() == 2 {
        assert_eq!(who_answers(&caller), "german");
    }
}

#[test]
fn exact_call_runs_no_more_specific_action() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, GENERAL, "general");
    echo(&provider, GERMAN, "german");
    finds_offers(&caller, GERMAN, 1);
    for from in [&caller, &provider] {
        for (exact, expected) in [(false, "german"), (true, "general")] {
            let mut options = grapevine_service::CallOptions::default();
            options.at_least = Some(GENERAL.parse().unwrap());
            options.exact = exact;
            assert_eq!(by(&from.call(GERMAN).options(options).send().unwrap()), expected);
        }
    }
}

#[test]
fn calls_go_elsewhere_while_a_host_has_no_worker() {
    let _others = with_others();
    let (caller, healthy) = caller_and_provider(server());
    echo(&healthy, GERMAN, "german");
    let reloading = start_reloading_host(&caller, 1);
    for from in [&caller, &reloading] {
        finds_offers(from, GERMAN, 2);
        for key in 0..16 {
            assert_eq!(who_answers(from), "german");
            assert_eq!(by(&from.call(GERMAN).shard([key]).send().unwrap()), "german");
        }
    }
}

#[test]
fn calls_wait_without_asking_and_go_to_the_first_worker_that_returns() {
    let _others = with_others();
    let caller = first(Service::builder());
    let hosts = [1, 2, 3].map(|number| start_reloading_host(&caller, number));
    thread::scope(|scope| {
        let callers = [&caller, &hosts[0], &hosts[2]];
        let calls = callers.map(|from| scope.spawn(|| who_answers(from)));
        let error = caller.call(GERMAN).timeout(ms(300)).send::<Value>().unwrap_err();
        assert!(error.code() == "withdrawn" && error.is_not_run(), "{error}");
        assert_eq!(caller.stats().failovers, 0);
        // It has room for one call, so the others have to keep waiting.
        let worker = start_worker(&hosts[2]);
        for _ in &calls {
            answer_one(&worker);
        }
        assert_eq!(calls.map(|call| call.join().unwrap()), ["worker"; 3]);
    });
}

#[test]
fn calls_that_have_waited_are_answered_while_new_ones_are_refused() {
    let _others = with_others();
    for is_addressed in [false, true] {
        let caller = first(Service::builder());
        let host = start_reloading_host(&caller, 1);
        // This replica is full throughout.
        let _busy = start_worker(&caller);
        caller.call(GERMAN).tell().unwrap();
        let call = |timeout| {
            let call = caller.call(GERMAN).timeout(timeout);
            let call = if is_addressed { call.to(host.node().addr()) } else { call };
            call.send::<Value>().map(drop)
        };
        thread::scope(|scope| {
            let backlog = [(); 4].map(|()| scope.spawn(|| call(LONG)));
            // By the time that this one gives up, the others are waiting.
            call(secs(2)).unwrap_err();
            // Otherwise, the new worker could still get it.
            until("it has ended at the host", || !is_addressed || host.stats().request_errors > 0);
            let worker = start_worker(&host);
            until("all have tried", || worker.waiting() > 0 && host.stats().requests >= 4);
            assert_eq!(call(LONG).unwrap_err().code(), "overloaded");
            for _ in &backlog {
                answer_one(&worker);
            }
            for call in backlog {
                assert_eq!(call.join().unwrap(), Ok(()));
            }
        });
    }
}

#[test]
fn call_has_waited_although_the_worker_returns_during_its_try_elsewhere() {
    let _others = with_others();
    let (caller, busy) = caller_and_provider(server());
    let (tried, tries) = unbounded();
    let (refuse, may_refuse) = unbounded::<()>();
    let is_full = move |_: Value| {
        let _ = tried.send(());
        let _ = may_refuse.recv();
        Err::<(), _>(Failure::new("overloaded", "full").not_run())
    };
    busy.add(GERMAN, is_full).unwrap();
    let host = start_reloading_host(&caller, 1);
    finds_offers(&caller, GERMAN, 2);
    thread::scope(|scope| {
        let call = scope.spawn(|| caller.call(GERMAN).timeout(LONG).send::<Value>().map(drop));
        refuse.send(()).unwrap();
        // The second try follows a wait.
        for _ in 0..2 {
            tries.recv_timeout(LONG).unwrap();
        }
        let worker = start_worker(&host);
        host.call(GERMAN).to(host.node().addr()).tell().unwrap();
        // Gossip keeps a member's changes in order.
        echo(&host, "cmd:marker", "marker");
        finds(&caller, "cmd:marker");
        drop(refuse);
        until("the full worker has refused it", || host.stats().request_errors > 0);
        until("it tries again", || host.stats().request_errors > 1 || call.is_finished());
        assert!(!call.is_finished(), "it has given up");
        for _ in 0..2 {
            answer_one(&worker);
        }
        assert_eq!(call.join().unwrap(), Ok(()));
    });
}

#[test]
fn overload_fails_promptly_once_no_other_worker_is_expected() {
    let _others = with_others();
    let (caller, busy) = caller_and_provider(server());
    let worker = start_worker(&busy);
    finds_offers(&caller, GERMAN, 1);
    caller.call(GERMAN).tell().unwrap();
    start_worker(&caller).withdraw(None, ms(300));
    let error = caller.call(GERMAN).timeout(LONG).send::<Value>().unwrap_err();
    assert_eq!((error.code(), worker.waiting()), ("overloaded", 1));
    assert!(busy.stats().requests < 40, "the call has kept trying");
}

#[test]
fn waiting_call_does_not_return_to_a_handler_that_has_refused_it() {
    let _others = with_others();
    let (caller, refusing) = caller_and_provider(server());
    refusing.add(GERMAN, |_: Value| Err::<(), _>(Failure::new("no", "no").not_run())).unwrap();
    let _reloading = start_reloading_host(&caller, 1);
    finds_offers(&caller, GERMAN, 2);
    caller.call(GERMAN).timeout(ms(800)).send::<Value>().unwrap_err();
    assert!(refusing.stats().requests <= 1);
}

#[test]
fn calls_wait_for_the_next_worker_rather_than_go_to_an_ejected_provider() {
    let _others = with_others();
    let (caller, broken) = caller_and_provider(server());
    broken.add(GERMAN, |_: Value| Err::<(), _>(Failure::new("broken", "no"))).unwrap();
    let host = join(&caller, server());
    echo(&host, GERMAN, "german");
    finds_offers(&caller, GERMAN, 2);
    until("it is ejected", || caller.act::<Value>(GERMAN).is_err() && caller.stats().ejections > 0);
    let _reloading = start_reloading_host(&caller, 1);
    host.close();
    finds_offers(&caller, GERMAN, 2);
    let code = |timeout| {
        caller.call(GERMAN).timeout(timeout).send::<Value>().unwrap_err().code().to_owned()
    };
    // It still gets a probe now and then.
    assert_eq!(code(LONG), "broken");
    until("a call waits", || code(ms(200)) == "withdrawn");
}

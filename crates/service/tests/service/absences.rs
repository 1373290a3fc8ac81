//! A less specific action doesn't stand in for one whose provider is away.

use std::thread;
use std::time::Duration;

use grapevine_cluster::{MemberState, Node};
use grapevine_service::{Call, Pattern, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{
    Client, LONG, alert, by, calm, echo, finds_offers, first, join, server, until, with_others,
};

const PURGE: &str = "cmd:purge";
const DRY: &str = "cmd:purge,dry:true";
const ABSENT: &str = "cmd:purge,dry:true is absent";

/// Returns who has answered a call, or which pattern is absent.
fn outcome(call: Call<'_>) -> String {
    match call.send::<Value>() {
        Ok(result) => by(&result).to_owned(),
        Err(error) => match error.details() {
            Some(details) if error.is_not_run() && error.code() == "act_not_found" => {
                format!("{} is absent", details["absent"].as_str().unwrap())
            }
            _ => error.code().to_owned(),
        },
    }
}

fn dry() -> Pattern {
    DRY.parse().unwrap()
}

/// Starts a member with the general action, and one with the specific action.
fn general_and_specific() -> (Service, Service) {
    let general = first(server());
    let specific = join(&general, server());
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    finds_offers(&general, DRY, 1);
    finds_offers(&specific, PURGE, 1);
    (general, specific)
}

fn becomes_absent(caller: &Service) {
    until("it is absent", || caller.absent() == [dry()]);
    assert_eq!(outcome(caller.call(DRY)), ABSENT);
}

#[test]
fn no_kind_of_call_reaches_the_general_action_after_a_leave() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let caller = join(&general, Service::builder());
    let inner = caller.clone();
    let hook = move |message: Value| Ok(json!({ "by": outcome(inner.call(message).prior()) }));
    caller.add("cmd:purge,dry:true,hook:1", hook).unwrap();
    finds_offers(&caller, DRY, 1);
    finds_offers(&caller, PURGE, 1);
    specific.leave(LONG).unwrap();
    for from in [&general, &caller] {
        becomes_absent(from);
        assert_eq!(outcome(from.call(DRY).shard("a")), ABSENT);
        assert_eq!(outcome(from.call((PURGE, json!({"dry": true})))), ABSENT);
        assert_eq!(outcome(from.call(DRY).default(json!({"by": "default"}))), "default");
        assert_eq!(outcome(from.call(DRY).to(general.node().addr())), "general");
        assert_eq!(outcome(from.call("cmd:purge,dry:false")), "general");
        assert!(from.wait_for(DRY, Duration::ZERO).is_err());
        let text = from.call(DRY).tell().unwrap_err().to_string();
        assert!(text.contains(DRY) && text.contains("grapevine retire"), "{text}");
    }
    assert_eq!(outcome(caller.call("cmd:purge,dry:true,hook:1")), ABSENT);
    caller.close();

    let successor = join(&general, server());
    echo(&successor, DRY, "successor");
    general.wait_for(DRY, LONG).unwrap();
    assert_eq!((outcome(general.call(DRY)), general.absent()), ("successor".to_owned(), vec![]));
}

#[test]
fn withdrawal_retires_the_pattern_without_failing_a_call() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let withdrawals: [&dyn Fn(); 4] = [
        &|| assert!(specific.remove(DRY).unwrap()),
        &|| drop(serve(&specific, None)),
        &|| serve(&specific, None).withdraw(None, Duration::ZERO),
        &|| serve(&specific, None).withdraw(Some(&dry()), Duration::ZERO),
    ];
    for withdraw in withdrawals {
        withdraw();
        assert_eq!(outcome(specific.call(DRY)), "general");
        assert_eq!(outcome(general.call(DRY)), "general");
    }
    assert!(!specific.remove(DRY).unwrap());
    assert!(specific.patterns().is_empty());
    until("only the general action is listed", || general.services().len() == 1);
}

fn serve(host: &Service, worker: Option<u64>) -> grapevine_service::Inbox {
    let inbox = worker.map_or_else(|| host.inbox(1), |worker| host.worker_inbox(1, worker));
    inbox.add(DRY, None).unwrap();
    inbox
}

#[test]
fn withdrawal_just_before_a_stop_is_part_of_it() {
    let _others = with_others();
    // On busy cores, the stop may come too late.
    until("a stop follows in time", || {
        let (general, specific) = general_and_specific();
        let begun = std::time::Instant::now();
        specific.remove(DRY).unwrap();
        specific.node().begin_leaving();
        let is_in_time = begun.elapsed() < ms(200);
        specific.leave(LONG).unwrap();
        finds_offers(&general, DRY, 0);
        assert!(!is_in_time || outcome(general.call(DRY)) == ABSENT);
        is_in_time
    });
}

#[test]
fn stop_may_follow_a_withdrawal_late_if_it_waits_for_a_call() {
    let _others = with_others();
    for busy_pattern in [DRY, "cmd:slow"] {
        let general = first(server());
        echo(&general, PURGE, "general");
        let host = join(&general, server());
        let specific = serve(&host, None);
        let slow = host.inbox(1);
        slow.add("cmd:slow", None).unwrap();
        let busy = if busy_pattern == DRY { &specific } else { &slow };
        finds_offers(&general, DRY, 1);
        thread::scope(|scope| {
            scope.spawn(|| host.call(busy_pattern).timeout(LONG).send::<Value>());
            let _unanswered = busy.recv_timeout(LONG).unwrap();
            slow.withdraw(None, Duration::ZERO);
            specific.withdraw(Some(&dry()), Duration::ZERO);
            assert_ne!(outcome(general.call(DRY).timeout(ms(1_000))), "general");
            host.close();
        });
        until("it is absent", || outcome(general.call(DRY).timeout(ms(100))) == ABSENT);
    }
}

#[test]
fn worker_that_stops_is_absent_for_every_kind_of_caller() {
    let _others = with_others();
    let host = first(server());
    echo(&host, PURGE, "general");
    let caller = join(&host, Service::builder());
    let stops: [fn(&grapevine_service::Inbox); 3] = [
        |worker| worker.close(),
        |worker| worker.withdraw(None, Duration::ZERO),
        |worker| worker.withdraw(None, ms(50)),
    ];
    for stop in stops {
        let worker = serve(&host, Some(1));
        finds_offers(&caller, DRY, 1);
        stop(&worker);
        let newcomer = join(&host, Service::builder());
        for from in [&host, &caller, &newcomer] {
            becomes_absent(from);
            assert_eq!(outcome(from.call(DRY).to(host.node().addr())), ABSENT);
        }
        let mut outsider = Client::of(&host);
        let answer = outsider.act("a/b", &json!({"cmd": "purge", "dry": true}));
        assert_eq!(answer["error"]["details"]["absent"], DRY);
    }
}

#[test]
fn general_action_does_not_take_over_the_pin_of_an_absent_one() {
    let _others = with_others();
    let host = first(server().pin("cmd:purge,dry:true,all:true"));
    let caller = join(&host, Service::builder());
    echo(&host, PURGE, "general");
    let worker = serve(&host, Some(1));
    finds_offers(&caller, "all:true,cmd:purge,dry:true", 1);
    drop(worker);
    let expected = "all:true,cmd:purge,dry:true is absent";
    assert_eq!(outcome(caller.call("all:true,cmd:purge,dry:true")), expected);
}

#[test]
fn absence_ends_on_time_here_and_elsewhere() {
    let _others = with_others();
    let hasty = || server().absence_time(ms(300));
    let general = first(hasty());
    echo(&general, PURGE, "general");
    let specific = join(&general, hasty());
    for stop_of_service in [false, true] {
        let worker = serve(&specific, Some(1));
        finds_offers(&general, DRY, 1);
        if stop_of_service {
            specific.close();
        } else {
            drop(worker);
            until("it ends here", || outcome(specific.call(DRY)) == "general");
        }
        until("it ends elsewhere", || outcome(general.call(DRY)) == "general");
    }
}

#[test]
fn failure_lasts_until_the_member_is_forgotten_or_replaced() {
    let _others = with_others();
    for is_replaced in [false, true] {
        let general = server().absence_time(ms(300)).gossip(alert()).start().unwrap();
        echo(&general, PURGE, "general");
        let start = || server().gossip(alert().name("dry").seed(general.node().addr())).start();
        let specific = start().unwrap();
        echo(&specific, DRY, "specific");
        finds_offers(&general, DRY, 1);
        specific.node().stop();
        until("it has failed", || state(general.node(), "dry") == Some(MemberState::Failed));
        thread::sleep(ms(600));
        becomes_absent(&general);
        let _successor = is_replaced.then(|| start().unwrap());
        if !is_replaced {
            general.node().forget("dry").unwrap();
        }
        until("it ends", || outcome(general.call(DRY)) == "general");
    }
}

fn state(node: &Node, name: &str) -> Option<MemberState> {
    node.member(name).map(|member| member.state)
}

#[test]
fn replacement_at_a_new_address_keeps_the_absence() {
    let _others = with_others();
    let general = first(server());
    echo(&general, PURGE, "general");
    let start = || server().gossip(calm().name("dry").seed(general.node().addr())).start().unwrap();
    let specific = start();
    echo(&specific, DRY, "specific");
    finds_offers(&general, DRY, 1);
    specific.leave(LONG).unwrap();
    let successor = start();
    echo(&successor, "cmd:other", "successor");
    finds_offers(&general, "cmd:other", 1);
    until("it is forgotten", || general.node().member(specific.node().addr()).is_none());
    general.wait_joined(LONG).unwrap();
    becomes_absent(&general);
}

#[test]
fn any_member_can_retire_an_absent_pattern_for_all() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    specific.remove(DRY).unwrap();
    drop(serve(&specific, Some(1)));
    let operator = join(&general, Service::builder());
    for service in [&general, &specific, &operator] {
        service.wait_joined(LONG).unwrap();
    }
    until("it is absent", || operator.absent() == [dry()]);
    assert!(!operator.retire("cmd:unknown").unwrap());
    assert!(operator.retire(DRY).unwrap());
    assert_eq!(outcome(operator.call(DRY)), "general");
    for from in [&general, &specific] {
        until("it is retired", || outcome(from.call(DRY)) == "general");
    }
}

#[test]
fn retirement_before_a_release_only_covers_the_current_providers() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    specific.wait_joined(LONG).unwrap();
    let advertisement = || general.node().entry(specific.node().addr(), "grapevine/service");
    let before = advertisement().unwrap().value;
    assert!(general.retire(DRY).unwrap());
    until("the provider knows", || advertisement().unwrap().value != before);
    let newcomer = join(&general, Service::builder());
    for from in [&general, &newcomer] {
        from.wait_joined(LONG).unwrap();
        assert_eq!(outcome(from.call(DRY)), "specific");
    }
    specific.leave(LONG).unwrap();
    for from in [&general, &newcomer] {
        finds_offers(from, DRY, 0);
        assert_eq!(outcome(from.call(DRY)), "general");
    }

    let rolled_back = join(&general, server());
    echo(&rolled_back, DRY, "specific");
    finds_offers(&general, DRY, 1);
    rolled_back.leave(LONG).unwrap();
    becomes_absent(&general);
}

#[test]
fn retirement_covers_a_provider_that_never_hears_of_it() {
    let _others = with_others();
    let general = server().gossip(alert()).start().unwrap();
    let specific = server().gossip(alert().seed(general.node().addr())).start().unwrap();
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    finds_offers(&general, DRY, 1);
    specific.node().stop();
    assert!(general.retire(DRY).unwrap());
    finds_offers(&general, DRY, 0);
    assert_eq!(outcome(general.call(DRY)), "general");
}

#[test]
fn retirement_lapses_if_the_release_never_comes() {
    let _others = with_others();
    let general = first(server());
    let specific = join(&general, server().absence_time(ms(20)));
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    finds_offers(&general, DRY, 1);
    let advertisement = || general.node().entry(specific.node().addr(), "grapevine/service");
    let before = advertisement().unwrap();
    assert!(specific.retire(DRY).unwrap());
    until("it has lapsed", || {
        advertisement().is_some_and(|it| it.version > before.version && it.value == before.value)
    });
    // This comes after the lapse, so the caller has then read both.
    echo(&specific, "cmd:later", "specific");
    finds_offers(&general, "cmd:later", 1);
    specific.leave(LONG).unwrap();
    until("it is absent", || general.absent().contains(&dry()));
}

#[test]
fn provider_that_names_no_instance_leaves_nothing_absent() {
    let _others = with_others();
    let general = first(server());
    echo(&general, PURGE, "general");
    let node = calm().seed(general.node().addr()).start().unwrap();
    let key = node.extension("service").unwrap();
    key.set(&json!({"addr": "127.0.0.1:1", "patterns": [DRY]})).unwrap();
    finds_offers(&general, DRY, 1);
    key.delete().unwrap();
    finds_offers(&general, DRY, 0);
    assert_eq!(outcome(general.call(DRY)), "general");
}

#[test]
#[ignore = "slow"]
fn absent_patterns_are_bounded_and_leave_room_for_others() {
    let _others = with_others();
    let host = first(server());
    // Two rounds of these patterns don't fit in one value.
    let padding = "x".repeat(40);
    for round in 0..2 {
        let worker = host.worker_inbox(1, round);
        for n in 0..1_024 {
            worker.add(format!("a:{padding},n:{n},round:{round}"), None).unwrap();
        }
    }
    until("the first round is evicted", || host.absent().len() == 1_024);
    assert!(host.absent().iter().all(|pattern| pattern.to_string().ends_with("round:1")));
}

//! A less specific action doesn't stand in for one whose provider is away.

use std::time::Duration;

use grapevine_cluster::transport::MemoryNetwork;
use grapevine_service::{ActError, Call, Inbox, Pattern, PrivateActions, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{
    Client, LONG, alert, by, calm, echo, finds_offers, first, join, server, until, with_others,
};

pub const PREFIX: &str = "grapevine/.routes/";
pub const PURGE: &str = "cmd:purge";
pub const DRY: &str = "cmd:purge,dry:true";
pub const ABSENT: &str = "cmd:purge,dry:true is absent";

/// Returns who has answered a call, or which pattern is absent.
pub fn outcome(call: Call<'_>) -> String {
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

pub fn dry() -> Pattern {
    DRY.parse().unwrap()
}

/// Starts a member with the general action, and one with the specific action.
pub fn general_and_specific() -> (Service, Service) {
    let general = first(server());
    let specific = join(&general, server());
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    finds_offers(&general, DRY, 1);
    specific.wait_joined(LONG).unwrap();
    finds_offers(&specific, PURGE, 1);
    is_recorded(&specific);
    (general, specific)
}

/// The keys of the records that a member has, without their prefix.
pub fn records(service: &Service) -> Vec<String> {
    let entries = service.node().shared().list(PREFIX).unwrap();
    entries.iter().map(|entry| entry.key[PREFIX.len()..].to_owned()).collect()
}

pub fn is_recorded(service: &Service) {
    until("it is recorded", || records(service) == [DRY] && service.retired().is_empty());
}

pub fn worker(host: &Service) -> Inbox {
    let inbox = host.worker_inbox(1, 1);
    inbox.add(DRY, None).unwrap();
    inbox
}

pub fn becomes_absent(caller: &Service) {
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
    is_recorded(&caller);
    specific.leave(LONG).unwrap();
    for from in [&general, &caller] {
        becomes_absent(from);
        assert_eq!(outcome(from.call(DRY).shard("a")), ABSENT);
        assert_eq!(outcome(from.call((PURGE, json!({"dry": true})))), ABSENT);
        assert_eq!(outcome(from.call(DRY).default(json!({"by": "default"}))), "default");
        assert_eq!(outcome(from.call(DRY).to(general.node().addr())), ABSENT);
        assert_eq!(outcome(from.call("cmd:purge,dry:false")), "general");
        assert!(from.wait_for(DRY, Duration::ZERO).is_err());
        let text = from.call(DRY).tell().unwrap_err().to_string();
        assert!([DRY, "fallback", "grapevine retire"].iter().all(|it| text.contains(it)), "{text}");
    }
    assert_eq!(outcome(caller.call("cmd:purge,dry:true,hook:1")), ABSENT);
    caller.close();

    let successor = join(&general, server());
    echo(&successor, DRY, "successor");
    general.wait_for(DRY, LONG).unwrap();
    assert_eq!((outcome(general.call(DRY)), general.absent()), ("successor".to_owned(), vec![]));
}

#[test]
fn no_withdrawal_ends_the_protection() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let inbox = || {
        let inbox = specific.inbox(1);
        inbox.add(DRY, None).unwrap();
        inbox
    };
    let withdrawals: [&dyn Fn(); 3] =
        [&|| assert!(specific.remove(DRY).unwrap()), &|| drop(inbox()), &|| {
            inbox().withdraw(Some(&dry()), Duration::ZERO)
        }];
    for withdraw in withdrawals {
        withdraw();
        assert_eq!(outcome(specific.call(DRY)), ABSENT);
        assert_eq!(outcome(general.call(DRY)), ABSENT);
    }
    assert!(!specific.remove(DRY).unwrap());
    until("only the general action is listed", || general.services().len() == 1);
}

#[test]
fn worker_that_stops_is_absent_for_every_kind_of_caller() {
    let _others = with_others();
    let host = first(server());
    echo(&host, PURGE, "general");
    let caller = join(&host, Service::builder());
    let stops: [fn(&Inbox); 3] = [
        |worker| worker.close(),
        |worker| worker.withdraw(None, Duration::ZERO),
        |worker| worker.withdraw(None, ms(50)),
    ];
    for stop in stops {
        let worker = worker(&host);
        is_recorded(&caller);
        finds_offers(&caller, DRY, 1);
        stop(&worker);
        let newcomer = join(&host, Service::builder());
        for from in [&newcomer, &host, &caller] {
            assert_eq!(outcome(from.call(DRY)), ABSENT);
            assert_eq!(outcome(from.call(DRY).to(host.node().addr())), ABSENT);
        }
        let mut outsider = Client::of(&host);
        let answer = outsider.act("a/b", &json!({"cmd": "purge", "dry": true}));
        assert_eq!(answer["error"]["details"]["absent"], DRY);
    }
}

#[test]
fn call_to_one_member_fails_if_only_another_has_the_better_pattern() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    for from in [&general, &specific] {
        assert_eq!(outcome(from.call(DRY).to(general.node().addr())), ABSENT);
        assert_eq!(outcome(from.call(DRY).to(specific.node().addr())), "specific");
    }
}

#[test]
fn general_action_does_not_take_over_the_pin_of_an_absent_one() {
    let _others = with_others();
    for pin in ["all:true,cmd:purge,dry:true", DRY] {
        let host = first(server().pin(pin));
        let caller = join(&host, Service::builder());
        let worker = worker(&host);
        echo(&host, PURGE, "general");
        finds_offers(&caller, pin, 1);
        drop(worker);
        finds_offers(&caller, pin, 0);
        until("the pin is absent", || {
            let outcome = outcome(caller.call(pin));
            assert_ne!(outcome, "general");
            outcome == format!("{pin} is absent")
        });
        host.retire(DRY).unwrap();
        until("the pin is offered again", || outcome(caller.call(pin)) == "general");
    }
}

#[test]
fn forgetting_the_provider_changes_nothing() {
    let _others = with_others();
    let general = server().gossip(alert()).start().unwrap();
    let node = alert().name("dry").seed(general.node().addr());
    let specific = server().gossip(node).start().unwrap();
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    is_recorded(&general);
    specific.node().stop();
    until("it is forgotten", || general.node().forget("dry").is_ok());
    becomes_absent(&general);
}

#[test]
fn saved_record_counts_before_the_join() {
    let _others = with_others();
    let folder = tempfile::tempdir().unwrap();
    // On a real network, the restarted node or another test's could get the seed's port.
    let network = MemoryNetwork::new();
    let on_network = || calm().transport(network.bind(([127, 0, 0, 1], 0).into()).unwrap());
    let specific = server().gossip(on_network()).start().unwrap();
    let node = || on_network().data_dir(folder.path()).seed(specific.node().addr());
    let general = server().gossip(node()).start().unwrap();
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    is_recorded(&general);
    general.node().stop();
    specific.node().stop();
    let restarted = server().gossip(node()).start().unwrap();
    echo(&restarted, PURGE, "general");
    assert_eq!(outcome(restarted.call(DRY)), ABSENT);
    assert_eq!(outcome(restarted.call(PURGE)), "general");
    assert!(!restarted.node().health().is_ready());
}

#[test]
fn private_pattern_is_absent_only_for_its_member_and_outlasts_a_restart() {
    let _others = with_others();
    let general = first(server());
    echo(&general, PURGE, "general");
    let node = || calm().name("web").seed(general.node().addr());
    let host = Service::builder().gossip(node()).start().unwrap();
    let worker = worker(&host);
    until("it is recorded", || records(&general) == [format!("{DRY} on web")]);
    drop(worker);
    assert_eq!(outcome(host.call(DRY)), ABSENT);
    assert_eq!(outcome(host.call(DRY).shard("key")), ABSENT);
    assert_eq!(outcome(host.call(DRY).to(general.node().addr())), ABSENT);
    let answers = host.call(DRY).act_all::<Value>().unwrap();
    assert!(answers.len() == 1 && answers[0].result.as_ref().is_err_and(ActError::is_not_run));
    assert_eq!(outcome(general.call(DRY)), "general");
    host.leave(LONG).unwrap();

    let restarted = Service::builder().gossip(node()).start().unwrap();
    assert_eq!(outcome(restarted.call(DRY)), ABSENT);
    general.retire(DRY).unwrap();
    until("it is retired", || outcome(restarted.call(DRY)) == "general");
    assert_eq!(records(&general), [DRY]);
}

#[test]
fn pattern_that_hides_a_private_action_or_a_prior_is_recorded() {
    let _others = with_others();
    let declarations: [fn(&mut PrivateActions); 2] = [
        |private| assert!(!private.add(&PURGE.parse().unwrap()).unwrap()),
        |private| private.add_prior(&dry()).unwrap(),
    ];
    for declare in declarations {
        let host = first(Service::builder());
        let specific = join(&host, server());
        let mut private = PrivateActions::new(&host);
        declare(&mut private);
        echo(&specific, DRY, "specific");
        is_recorded(&specific);
    }
}

#[test]
fn pattern_that_has_merely_gone_is_named_but_decides_nothing() {
    let _others = with_others();
    let service = first(server());
    echo(&service, "audit:true", "audit");
    service.remove("audit:true").unwrap();
    let message = "audit:true,cmd:purge";
    let error = service.act::<Value>(message).unwrap_err();
    assert_eq!(error.details(), Some(&json!({"absent": "audit:true", "recorded": false})));
    assert_eq!(service.absent(), []);
    echo(&service, PURGE, "general");
    assert_eq!(outcome(service.call(message)), "general");
    service.retire("audit:true").unwrap();
    assert_eq!(service.act::<Value>("audit:true").unwrap_err().details(), None);
}

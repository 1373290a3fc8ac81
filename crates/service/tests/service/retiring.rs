//! An operator lets less specific actions take the calls of a pattern.

use std::thread;

use grapevine_cluster::Error;
use grapevine_service::Service;

use crate::absences::*;
use crate::common::secs;
use crate::harness::{LONG, alert, echo, finds_offers, first, join, server, until, with_others};

#[test]
fn any_member_can_retire_an_absent_pattern_for_all() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    specific.remove(DRY).unwrap();
    let operator = join(&general, Service::builder());
    for _ in 0..2 {
        operator.retire(DRY).unwrap();
    }
    finds_offers(&operator, DRY, 0);
    assert_eq!(outcome(operator.call(DRY)), "general");
    for from in [&general, &specific] {
        until("it is retired", || outcome(from.call(DRY)) == "general");
        assert_eq!((from.absent(), from.retired()), (vec![], vec![dry()]));
    }
}

#[test]
fn misspelled_pattern_is_refused_with_a_suggestion() {
    let _others = with_others();
    let (general, _specific) = general_and_specific();
    let Err(Error::UnknownPattern { similar, .. }) = general.retire("cmd:purge,dyr:true") else {
        panic!("it is retired");
    };
    assert_eq!(similar[0], DRY);
    assert_eq!(records(&general), [DRY]);
}

#[test]
fn early_retirement_only_covers_the_current_providers() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    specific.retire(DRY).unwrap();
    assert_eq!(outcome(general.call(DRY)), "specific");
    specific.leave(LONG).unwrap();
    until("it stands in", || outcome(general.call(DRY)) == "general");

    let rolled_back = join(&general, server());
    echo(&rolled_back, DRY, "specific");
    is_recorded(&general);
    rolled_back.leave(LONG).unwrap();
    becomes_absent(&general);
}

#[test]
fn new_provider_is_protected_even_if_the_general_action_is_away() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    general.remove(PURGE).unwrap();
    specific.retire(DRY).unwrap();
    echo(&specific, DRY, "restarted");
    specific.leave(LONG).unwrap();
    becomes_absent(&general);
}

#[test]
fn retirement_lasts_until_the_general_action_arrives() {
    let _others = with_others();
    let service = first(server());
    echo(&service, DRY, "specific");
    service.retire(DRY).unwrap();
    echo(&service, PURGE, "general");
    service.remove(DRY).unwrap();
    assert_eq!(outcome(service.call(DRY)), "general");
}

#[test]
fn no_call_waits_for_the_worker_of_a_retired_pattern() {
    let _others = with_others();
    for is_early in [true, false] {
        let general = first(server());
        echo(&general, PURGE, "general");
        let host = join(&general, server());
        host.wait_joined(LONG).unwrap();
        let worker = worker(&host);
        is_recorded(&host);
        if is_early {
            host.retire(DRY).unwrap();
            until("all know", || general.retired() == [dry()]);
        }
        worker.withdraw(None, secs(60));
        thread::scope(|scope| {
            let waiting = scope.spawn(|| outcome(general.call(DRY).timeout(secs(30))));
            if !is_early {
                general.retire(DRY).unwrap();
            }
            assert_eq!(waiting.join().unwrap(), "general");
        });
    }
}

#[test]
fn last_survivor_can_retire() {
    let _others = with_others();
    let general = server().gossip(alert()).start().unwrap();
    let specific = server().gossip(alert().seed(general.node().addr())).start().unwrap();
    echo(&general, PURGE, "general");
    echo(&specific, DRY, "specific");
    is_recorded(&general);
    specific.node().stop();
    becomes_absent(&general);
    general.retire(DRY).unwrap();
    assert_eq!(outcome(general.call(DRY)), "general");
    general.leave(LONG).unwrap();
}

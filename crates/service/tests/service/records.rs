//! Which patterns get a record, and how the records stay out of the way of shared keys.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use grapevine_cluster::Limits;
use grapevine_service::Service;

use crate::absences::*;
use crate::harness::{LONG, calm, echo, finds_offers, first, join, server, until, with_others};

#[test]
fn only_a_pattern_that_hides_a_related_action_is_recorded() {
    let _others = with_others();
    let host = first(server());
    let long = format!("cmd:purge,x:{},y:{}", "x".repeat(200), "y".repeat(200));
    for pattern in ["audit:true", PURGE, "cmd:other", "role:a*", "role:b*", "role:ab", &long] {
        echo(&host, pattern, "");
    }
    until("both are recorded", || records(&host).len() == 2);
    assert!(records(&host)[0].starts_with('#'));
    assert_eq!(records(&host)[1], "role:ab");
    host.remove(&long).unwrap();
    assert_eq!(host.absent(), [long.parse().unwrap()]);
    echo(&host, "{}", "catch-all");
    until("all are recorded", || records(&host).len() == 7);
}

#[test]
fn unnamed_program_leaves_no_record_of_its_private_patterns() {
    let _others = with_others();
    let program = first(Service::builder());
    echo(&program, PURGE, "general");
    echo(&program, DRY, "specific");
    program.remove(DRY).unwrap();
    assert_eq!(outcome(program.call(DRY)), ABSENT);
    program.close();
    assert_eq!((records(&program).len(), program.stats().unrecorded_patterns), (0, 0));
}

#[test]
fn pod_whose_pin_is_its_pattern_leaves_no_record_under_its_name() {
    let _others = with_others();
    let general = first(server());
    echo(&general, PURGE, "general");
    let node = calm().name("pod-1").seed(general.node().addr());
    let pod = server().pin(DRY).gossip(node).start().unwrap();
    echo(&pod, DRY, "specific");
    finds_offers(&pod, PURGE, 1);
    until("nothing is pending", || pod.stats().unrecorded_patterns == 0);
    is_recorded(&pod);

    pod.remove(DRY).unwrap();
    echo(&pod, PURGE, "rolled back");
    assert_eq!(outcome(general.call(DRY)), ABSENT);
    assert!(pod.services().iter().all(|it| !it.patterns.contains(&dry())));
}

#[test]
fn duplicate_records_its_patterns() {
    let _others = with_others();
    let holder = server().gossip(calm().name("web")).start().unwrap();
    holder.wait_joined(LONG).unwrap();
    let node = calm().name("web").seed(holder.node().addr());
    let duplicate = server().gossip(node).start().unwrap();
    duplicate.wait_joined(LONG).unwrap();
    assert_eq!(duplicate.node().health().as_str(), "duplicate");

    echo(&duplicate, PURGE, "general");
    echo(&duplicate, DRY, "specific");
    is_recorded(&holder);
}

#[test]
fn records_stay_out_of_lists_watches_and_imports() {
    let _others = with_others();
    let (general, _specific) = general_and_specific();
    let shared = general.node().shared();
    let watch = shared.watch("grapevine/");
    let backup = shared.list(PREFIX).unwrap();
    general.retire(DRY).unwrap();
    shared.set("grapevine/mine", 1).unwrap();
    shared.import(backup.into_iter().map(|it| (it.key, it.value, it.ttl))).unwrap();
    assert_eq!(general.retired(), [dry()]);
    assert_eq!([shared.list("").unwrap().len(), watch.try_iter().count()], [1, 1]);
    assert_eq!(general.node().stats().shared_keys, 1);
}

#[test]
fn records_and_settings_have_separate_room() {
    let _others = with_others();
    let mut limits = Limits::default();
    limits.keys = 8;
    let host = server().gossip(calm().limits(limits)).start().unwrap();
    let shared = host.node().shared();
    echo(&host, PURGE, "general");
    for number in 0..4 {
        echo(&host, &format!("cmd:purge,n:{number}"), "");
        until("it is recorded", || records(&host).len() == number + 1);
        assert_eq!(shared.set(&number.to_string(), 1).is_ok(), number < 2);
    }
}

#[test]
fn deleted_record_only_returns_while_its_pattern_has_a_provider() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let delete = || general.node().shared().delete(&format!("{PREFIX}{DRY}")).unwrap();
    delete();
    is_recorded(&general);
    specific.leave(LONG).unwrap();
    becomes_absent(&general);
    delete();
    until("it stands in", || outcome(general.call(DRY)) == "general");
}

#[test]
fn lone_seed_protects_a_pattern_until_it_can_record_it() {
    let _others = with_others();
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut seed = None;
    until("a port is free", || {
        let own: SocketAddr = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let node = calm().bind(own).seed(own).seed(silent.local_addr().unwrap());
        seed = server().gossip(node).start().ok();
        seed.is_some()
    });
    let seed = seed.unwrap();
    seed.wait_joined(LONG).unwrap();
    echo(&seed, PURGE, "general");
    drop(worker(&seed));
    assert_eq!(outcome(seed.call(DRY)), ABSENT);
    assert!(seed.metrics().contains("grapevine_service_unrecorded_patterns 1"));
    is_recorded(&join(&seed, Service::builder()));
    until("nothing is pending", || seed.stats().unrecorded_patterns == 0);
}

#[test]
#[ignore = "slow"]
fn jobs_beside_one_action_leave_room_and_are_refused_without_a_record() {
    let _others = with_others();
    let host = first(server());
    let caller = join(&host, Service::builder());
    echo(&host, "role:job", "general");
    let job = |number: usize| format!("id:{number},role:job");
    for number in 0..1_030 {
        echo(&host, &job(number), "");
        host.remove(job(number)).unwrap();
        until("it is recorded", || {
            host.stats().unrecorded_patterns <= number.saturating_sub(1_023)
        });
    }
    echo(&host, PURGE, "general");
    drop(worker(&host));
    until("the other one is recorded", || records(&caller).len() == 1_025);
    finds_offers(&caller, DRY, 0);
    assert_eq!(outcome(caller.call(job(1_029))), format!("{} is absent", job(1_029)));
    assert_eq!(host.stats().unrecorded_patterns, 6);
    crate::fallbacks::fall_back(&host, "role:job", "fallback");
    until("nothing is pending", || host.stats().unrecorded_patterns == 0);
}

//! Records, retirements and drains each have their own room, and only services write them.

use std::ops::Range;
use std::time::Instant;

use grapevine_cluster::Error;
use grapevine_cluster::transport::MemoryNetwork;
use grapevine_service::{Drained, Record, Service};
use serde_json::{Value, json};

use crate::absences::*;
use crate::harness::{LONG, alone, calm, echo, first, server, until, with_others};

/// Writes among the routes without any check, as an older member can.
fn plant(service: &Service, name: &str, value: &Value) {
    service.node().shared().edit_route(&format!("{PREFIX}{name}")).set(value).unwrap();
}

fn job(number: usize) -> String {
    format!("cmd:purge,id:{number:04}x")
}

fn plant_retirements(service: &Service, numbers: Range<usize>) {
    for pattern in numbers.map(job) {
        plant(service, &pattern, &json!({"pattern": pattern, "retired": true}));
    }
}

fn plant_records(service: &Service, key: &str, count: usize) {
    for number in 0..count {
        let pattern = format!("cmd:purge,{key}:{number}");
        plant(service, &pattern, &json!({"pattern": pattern, "hides": PURGE}));
    }
}

fn has(service: &Service, name: &str) -> bool {
    service.node().shared().entry(&format!("{PREFIX}{name}")).unwrap().is_some()
}

fn is_full(service: &Service, room: &str) -> bool {
    service.metrics().contains(&format!("route_room_used_ratio{{room=\"{room}\"}} 1\n"))
}

fn general() -> Service {
    let host = first(server());
    echo(&host, PURGE, "general");
    host
}

fn retire_new_pattern(host: &Service) -> Result<(), Error> {
    drop(worker(host));
    host.retire(DRY)
}

/// Starts two members, of which each has what `prepare` has written, and separates them.
fn separated(prepare: impl FnOnce(&Service) -> String) -> (MemoryNetwork, Service, Service) {
    let network = MemoryNetwork::new();
    let node = || calm().transport(network.bind_any().unwrap());
    let one = server().gossip(node()).start().unwrap();
    let last = prepare(&one);
    let other = server().gossip(node().seed(one.node().addr())).start().unwrap();
    until("both have it", || has(&other, &last));
    other.wait_joined(LONG).unwrap();
    network.cut(one.node().addr().into(), other.node().addr().into());
    (network, one, other)
}

#[test]
fn application_can_delete_a_route_but_not_set_it() {
    let _others = with_others();
    let shared = general().node().shared();
    let key = format!("{PREFIX}{DRY}");
    for refused in [shared.set(&key, 1), shared.edit(&key).if_absent().set(1)] {
        assert!(matches!(refused, Err(Error::ReservedKey { prefix: PREFIX, .. })));
    }
    shared.delete(&key).unwrap();
}

#[test]
fn overwritten_drain_ends() {
    let _others = with_others();
    let host = general();
    let name = host.drain_member(host.node().name(), Drained::default()).unwrap();
    plant(&host, &format!("#drain/{name}"), &json!(false));
    until("it ends", || host.metrics().contains("service_drained 0"));
}

#[test]
fn overwritten_record_only_returns_while_its_pattern_has_a_provider() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let shared = general.node().shared();
    plant(&general, DRY, &json!(false));
    until("it returns", || {
        shared.get::<Value>(&format!("{PREFIX}{DRY}")).unwrap() != Some(json!(false))
    });
    specific.leave(LONG).unwrap();
    becomes_absent(&general);
    plant(&general, DRY, &json!(false));
    assert_eq!(general.absent(), []);
}

#[test]
fn leftovers_with_other_keys_leave_room_for_a_record() {
    let _others = with_others();
    let host = general();
    plant_records(&host, "host", 1_024);
    echo(&host, "cmd:purge,host:new", "");
    echo(&host, DRY, "");
    until("it is recorded", || has(&host, DRY) && host.stats().unrecorded_patterns == 1);
    assert!(!has(&host, "cmd:purge,host:new"));
    host.retire("cmd:purge,host:0").unwrap();
    until("the retirement has made room", || has(&host, "cmd:purge,host:new"));
}

#[test]
fn table_full_of_retirements_blocks_neither_a_drain_nor_a_record() {
    let _others = with_others();
    let host = general();
    plant_retirements(&host, 0..8_192);
    host.drain_member(host.node().name(), Drained { note: None, ttl: Some(LONG) }).unwrap();
    echo(&host, DRY, "");
    until("it is recorded", || has(&host, DRY));
    host.retire(DRY).unwrap();
}

#[test]
fn oldest_retirement_without_a_provider_is_evicted_with_the_records_that_it_overrides() {
    let _others = with_others();
    let host = general();
    echo(&host, &job(0), "");
    until("it is recorded", || has(&host, &job(0)));
    plant_retirements(&host, 0..1_024);
    let name = host.node().name().to_string();
    let own = format!("{} on {name}", job(1));
    plant(&host, &own, &json!({"pattern": job(1), "member": name}));
    until("the gauge shows it", || is_full(&host, "retirements"));
    retire_new_pattern(&host).unwrap();
    assert_eq!([job(0), job(1), own, job(2)].map(|it| has(&host, &it)), [true, false, false, true]);
    assert_eq!(outcome(host.call(job(1))), "general");
    assert!(is_full(&host, "retirements"));
}

#[test]
fn eviction_loses_to_a_write_that_it_has_not_seen() {
    let _others = with_others();
    let (network, one, other) = separated(|one| {
        plant_retirements(one, 0..1_025);
        job(1_024)
    });
    plant(&other, &job(0), &json!({"pattern": job(0), "hides": PURGE}));
    plant(&one, DRY, &json!({"pattern": DRY}));
    std::thread::scope(|scope| {
        // This waits for a confirmation from the other member.
        scope.spawn(|| one.retire(DRY));
        until("the table is back within its room", || !has(&one, &job(0)) && !has(&one, &job(1)));
        network.heal();
    });
    until("the record wins", || one.absent() == [job(0).parse().unwrap()]);
}

#[test]
fn imported_record_loses_to_a_retirement_that_it_has_not_seen() {
    let _others = with_others();
    let (network, one, other) = separated(|one| {
        plant_retirements(one, 0..1);
        job(0)
    });
    plant_retirements(&other, 1..2);
    let records: Vec<Record> =
        serde_json::from_value(json!([{"pattern": job(1)}, {"pattern": DRY}])).unwrap();
    assert_eq!(one.import_records(&records, "").unwrap().0.added.len(), 2);
    network.heal();
    for member in [&one, &other] {
        until("the retirement wins", || member.retired().len() == 2 && member.absent() == [dry()]);
    }
}

#[test]
fn retirement_fails_while_all_others_have_a_provider() {
    let _others = with_others();
    let host = first(Service::builder());
    for number in 0..1_024 {
        echo(&host, &job(number), "");
    }
    plant_retirements(&host, 0..1_024);
    plant(&host, DRY, &json!({"pattern": DRY}));
    let error = host.retire(DRY).unwrap_err();
    assert!(error.code() == "map_full" && error.to_string().contains("providers"), "{error}");
    host.retire(job(0)).unwrap();
    host.remove(job(7)).unwrap();
    host.retire(DRY).unwrap();
    assert!(!has(&host, &job(7)));
}

#[test]
fn drains_are_never_evicted_and_leave_room_for_the_rest() {
    let _others = with_others();
    let host = general();
    for number in 0..1_024 {
        plant(&host, &format!("#drain/m{number}"), &json!({"drained": format!("m{number}")}));
    }
    let drain = || host.drain_member(host.node().name(), Drained::default());
    let error = drain().unwrap_err();
    assert!(error.code() == "map_full" && error.to_string().contains("undrain"), "{error}");
    assert!(is_full(&host, "drains"));
    retire_new_pattern(&host).unwrap();
    host.undrain_member("m0".into()).unwrap();
    drain().unwrap();
    drain().unwrap();
}

#[test]
fn work_for_a_record_and_a_retirement_does_not_grow_with_the_leftovers() {
    let _alone = alone();
    let host = general();
    let life = |pattern: String| {
        let start = Instant::now();
        echo(&host, &pattern, "");
        while !has(&host, &pattern) {
            assert!(start.elapsed() < LONG, "{pattern} is not recorded");
            std::thread::yield_now();
        }
        host.remove(&pattern).unwrap();
        host.retire(&pattern).unwrap();
        start.elapsed()
    };
    let before = (0..50).map(job).map(life).min().unwrap();
    for key in ["a", "b"] {
        plant_records(&host, key, 1_024);
    }
    plant_retirements(&host, 1_000..1_900);
    for number in 0..1_000 {
        let pending = format!("a:new{number},cmd:purge");
        echo(&host, &pending, "");
        host.remove(&pending).unwrap();
    }
    // On busy cores, only some of the lives run without interruption.
    let mut lives = (2_000..).map(job).map(life);
    until("a life is about as short as before", || lives.next().unwrap() < 5 * before);
}

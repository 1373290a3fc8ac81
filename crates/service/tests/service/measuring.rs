//! Statistics and metrics by pattern.

use std::thread;

use grapevine_service::{Failure, PatternStats, Service};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};

use crate::absences::{DRY, PURGE, becomes_absent, general_and_specific, outcome};
use crate::common::ms;
use crate::harness::{
    LONG, caller_and_provider, calm, echo, finds, finds_offers, first, server, until, with_others,
};

pub fn stats_of(service: &Service, pattern: &str) -> Option<PatternStats> {
    service.stats().patterns.into_iter().find(|it| it.pattern.to_string() == pattern)
}

pub fn counts(service: &Service, pattern: &str) -> [u64; 4] {
    let stats = stats_of(service, pattern);
    stats.map_or([0; 4], |it| [it.calls, it.call_errors, it.requests, it.request_errors])
}

pub fn has_series(service: &Service, name: &str, pattern: &str, value: u64) -> bool {
    let wanted = format!("grapevine_service_pattern_{name}{{pattern={pattern:?}}} {value}");
    service.metrics().lines().any(|line| line == wanted)
}

#[test]
fn both_sides_count_by_the_pattern_of_the_action() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let render = |message: Value| {
        thread::sleep(ms(20));
        if message["user"] == "eve" { Err(Failure::new("denied", "no")) } else { Ok(json!({})) }
    };
    provider.add("cmd:render,user:*", render).unwrap();
    echo(&provider, "cmd:quick", "quick");
    finds(&caller, "cmd:quick");
    caller.act::<Value>("cmd:quick,secret:1").unwrap();
    caller.act::<Value>("cmd:render,user:ann").unwrap();
    caller.act::<Value>("cmd:render,user:eve").unwrap_err();
    caller.act::<Value>("cmd:unknown").unwrap_err();
    assert_eq!(counts(&caller, "cmd:render,user:*"), [2, 1, 0, 0]);
    assert_eq!(counts(&provider, "cmd:render,user:*"), [0, 0, 2, 1]);
    assert!(stats_of(&caller, "cmd:render,user:*").unwrap().call_time >= ms(40));
    assert!(stats_of(&provider, "cmd:render,user:*").unwrap().request_time >= ms(40));
    for (service, side) in [(&caller, "call"), (&provider, "request")] {
        assert_eq!(service.stats().patterns.len(), 2);
        assert!(has_series(service, &format!("{side}_duration_seconds_count"), "cmd:quick", 1));
        assert!(has_series(service, &format!("{side}_errors_total"), "cmd:render,user:*", 1));
    }

    // A message fails after its sender has gone, so only its provider counts that.
    caller.call("cmd:render,user:eve").tell().unwrap();
    caller.call("cmd:render,user:ann").act_all::<Value>().unwrap();
    until("both have ended", || counts(&provider, "cmd:render,user:*") == [0, 0, 4, 2]);
    assert_eq!(counts(&caller, "cmd:render,user:*"), [4, 1, 0, 0]);
    provider.act::<Value>("cmd:quick").unwrap();
    assert_eq!(counts(&provider, "cmd:quick"), [1, 0, 1, 0]);
}

#[test]
fn recorded_pattern_has_a_series_as_long_as_it_is_absent() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let name = specific.node().name();
    specific.leave(LONG).unwrap();
    until("it has a series", || has_series(&general, "absent", DRY, 1));
    assert!(has_series(&general, "absent_calls_total", DRY, 0));
    becomes_absent(&general);
    assert!(has_series(&general, "absent_calls_total", DRY, 1));
    assert_eq!(stats_of(&general, DRY).unwrap().last_provider, Some(name));
    assert_eq!(counts(&general, PURGE), [0; 4]);
    general.retire(DRY).unwrap();
    assert!(!stats_of(&general, DRY).unwrap().absent);
}

#[test]
fn unrecorded_pattern_is_absent_from_its_first_failed_call_until_it_is_back() {
    let _others = with_others();
    let service = server().gossip(calm().name("web")).start().unwrap();
    echo(&service, "cmd:mail", "mail");
    service.act::<Value>("cmd:mail").unwrap();
    service.remove("cmd:mail").unwrap();
    assert!(!has_series(&service, "absent", "cmd:mail", 1));
    service.call("cmd:mail,to:ann").tell().unwrap_err();
    let stats = stats_of(&service, "cmd:mail").unwrap();
    assert_eq!(
        (stats.absent, stats.absent_calls, stats.last_provider),
        (true, 1, Some("web".into()))
    );
    echo(&service, "cmd:mail", "mail");
    let stats = stats_of(&service, "cmd:mail").unwrap();
    assert_eq!((stats.absent, stats.absent_calls, stats.last_provider), (false, 1, None));
}

#[test]
fn canary_that_stops_beside_a_fallback_is_not_absent() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    provider.add_fallback(PURGE, |_: Value| Ok(json!({"by": "general"}))).unwrap();
    echo(&provider, DRY, "canary");
    finds_offers(&caller, DRY, 1);
    assert_eq!(outcome(caller.call(DRY)), "canary");
    provider.remove(DRY).unwrap();
    assert_eq!(outcome(caller.call(DRY)), "general");
    assert_eq!([counts(&caller, DRY), counts(&caller, PURGE)], [[1, 0, 0, 0]; 2]);
    assert!(!caller.metrics().contains("_absent{"));
}

#[test]
fn jobs_leave_room_for_a_lasting_pattern() {
    let _others = with_others();
    let service = first(Service::builder());
    let call = |pattern: &str| {
        echo(&service, pattern, "it");
        service.act::<Value>(pattern).unwrap();
    };
    call("cmd:early");
    for number in 0..2_000 {
        let job = format!("job:{number}");
        call(&job);
        service.remove(&*job).unwrap();
    }
    call("cmd:late");
    assert_eq!(service.stats().patterns.len(), 1_500);
    assert_eq!([counts(&service, "cmd:early"), counts(&service, "cmd:late")], [[1, 0, 0, 0]; 2]);
}

#[test]
fn metrics_of_a_thousand_patterns_stay_under_a_megabyte() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let inbox = provider.inbox(8);
    let patterns =
        Vec::from_iter((0..1_000).map(|n| format!("cmd:render-invoice-{n},role:billing-service")));
    for pattern in &patterns {
        inbox.add(&**pattern, None).unwrap();
    }
    finds(&caller, &patterns[999]);
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..2 * patterns.len() {
                let call = inbox.recv_timeout(LONG).unwrap();
                inbox.answer(call.context.id(), Ok(to_raw_value(&json!({})).unwrap()));
            }
        });
        for pattern in &patterns {
            caller.act::<Value>(&**pattern).unwrap();
            provider.act::<Value>(&**pattern).unwrap();
        }
    });
    let metrics = provider.metrics();
    assert_eq!(metrics.lines().filter(|line| line.contains("billing")).count(), 7_000);
    assert!(metrics.len() < 1_000_000, "{} bytes", metrics.len());
}

#[test]
fn pattern_that_only_the_called_member_lacks_is_not_counted_as_absent() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    for caller in [&general, &specific] {
        let error = caller.call(DRY).to(general.node().addr()).send::<Value>().unwrap_err();
        assert_eq!(error.details(), Some(&json!({ "absent": DRY })));
        assert!(error.is_not_run() && !error.to_string().contains("retire"), "{error}");
        let stats = stats_of(caller, DRY).unwrap();
        assert_eq!((stats.absent, stats.absent_calls, stats.call_errors), (false, 0, 1));
    }
}

#[test]
fn error_for_an_absent_pattern_names_its_last_provider() {
    let _others = with_others();
    let (general, specific) = general_and_specific();
    let name = specific.node().name();
    specific.leave(LONG).unwrap();
    becomes_absent(&general);
    let error = general.act::<Value>(DRY).unwrap_err();
    assert!(error.to_string().contains(&format!("({name} offered it last)")), "{error}");
}

#[test]
fn catch_all_has_a_label() {
    let _others = with_others();
    let service = first(Service::builder());
    echo(&service, "{}", "it");
    service.act::<Value>("cmd:any").unwrap();
    assert!(has_series(&service, "call_duration_seconds_count", "{}", 1));
}

#[test]
fn absent_patterns_count_toward_the_limit_on_series() {
    let _others = with_others();
    let service = first(server());
    let hiding = |number: usize| format!("cmd:c{},job:{number}", number % 2);
    echo(&service, "cmd:c0", "general");
    echo(&service, "cmd:c1", "general");
    for batch in [0..800, 800..1_600] {
        for number in batch.clone() {
            echo(&service, &hiding(number), "job");
        }
        until("all are recorded", || service.stats().unrecorded_patterns == 0);
        for number in batch {
            service.remove(&*hiding(number)).unwrap();
        }
    }
    until("all are absent", || service.absent().len() == 1_600);
    let last = hiding(999);
    service.act::<Value>(&*last).unwrap_err();
    assert_eq!(service.metrics().lines().filter(|it| it.contains("_absent{")).count(), 1_500);
    assert!(has_series(&service, "absent", &last, 1));
}

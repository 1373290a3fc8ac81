//! The counters and latencies in `stats()`.

use std::thread;
use std::time::Instant;

use grapevine_service::{Failure, ServiceStats};
use serde_json::{Value, json};

use crate::harness::{
    Client, Gate, caller_and_provider, echo, finds, refused, server, until, with_others,
};

fn counts(stats: &ServiceStats) -> [u64; 5] {
    [stats.calls, stats.call_errors, stats.requests, stats.request_errors, stats.requests_expired]
}

#[test]
fn calls_errors_and_providers_are_counted() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "it");
    let fails = |_: Value| -> Result<(), Failure> { Err(Failure::new("own", "mine")) };
    provider.add("fail:1", fails).unwrap();
    finds(&caller, "fail:1");
    assert_eq!(counts(&caller.stats()), [0; 5]);
    (0..3).for_each(|_| drop(caller.act::<Value>("a:1").unwrap()));
    (0..2).for_each(|_| drop(caller.act::<Value>("fail:1").unwrap_err()));
    caller.act::<Value>("none:1").unwrap_err();
    caller.act::<Value>("no:message:1").unwrap_err();
    assert_eq!(counts(&caller.stats()), [7, 4, 0, 0, 0]);
    assert_eq!(counts(&provider.stats()), [0, 0, 5, 2, 0]);
    assert_eq!(caller.stats().unmatched_calls, 1);
    caller.call("a:1").tell().unwrap();
    until("it came", || provider.stats().requests == 6);
    assert_eq!(caller.stats().calls, 8);
    // Local calls are not requests.
    provider.act::<Value>("a:1").unwrap();
    assert_eq!(counts(&provider.stats()), [1, 0, 6, 2, 0]);
    let stats = caller.stats();
    let [listed] = stats.providers.as_slice() else { panic!("{:?}", stats.providers) };
    assert_eq!(listed.addr, provider.local_addr().unwrap().to_string());
    assert_eq!(
        (listed.calls, listed.unanswered, listed.in_flight, listed.connections),
        (6, 0, 0, 1)
    );
    assert_eq!((provider.stats().connections, provider.stats().queue), (1, 0));
    assert!(stats.refused.is_empty() && provider.stats().refused.is_empty());
}

#[test]
fn latencies_match_the_measured_times() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    assert_eq!(caller.stats().call_time, Default::default());
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let timed = |_| {
        let started = Instant::now();
        caller.act::<Value>("a:1").unwrap();
        started.elapsed()
    };
    let longest = (0..190).map(timed).max().unwrap();
    // Even a fast call can take a while on a busy machine, so base the delay on the slowest so far.
    let is_slow = move |_: Value| -> Result<Value, Failure> {
        thread::sleep(2 * longest);
        Ok(json!({}))
    };
    provider.add("slow:1", is_slow).unwrap();
    finds(&caller, "slow:1");
    (0..10).for_each(|_| drop(caller.act::<Value>("slow:1").unwrap()));
    for latency in [caller.stats().call_time, provider.stats().request_time] {
        assert!(
            latency.p50 < latency.p99 && latency.p50 <= latency.p90 && latency.p99 <= latency.max,
            "{latency}"
        );
        // One call in twenty was slow.
        assert!(
            latency.p99 > longest && latency.p50 <= longest,
            "{latency}, fast calls up to {longest:?}"
        );
    }
}

#[test]
fn pending_calls_are_counted() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        let calls: Vec<_> =
            (0..3).map(|_| scope.spawn(|| caller.act::<Value>("a:1").unwrap())).collect();
        gate.begun();
        until("two wait", || provider.stats().queue == 2);
        assert_eq!(caller.stats().providers[0].in_flight, 3);
        gate.open();
        calls.into_iter().for_each(|call| drop(call.join().unwrap()));
    });
    assert_eq!((caller.stats().providers[0].in_flight, provider.stats().queue), (0, 0));
}

/// A second connection is opened when the first one has 32 pending calls.
#[test]
fn many_calls_share_few_connections() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(100));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        for n in 0..80 {
            scope.spawn(|| caller.act::<Value>("a:1").unwrap());
            gate.begun();
            let connections = || caller.stats().providers[0].connections;
            if n == 32 {
                until("one more is opened", || connections() == 2);
            }
            assert_eq!(connections(), if n < 32 { 1 } else { 2 }, "call {n}");
        }
        gate.open();
    });
    assert_eq!(provider.stats().connections, 2);
    let mut client = Client::of(&provider);
    client.send_bytes(b"junk\n");
    client.ends();
    until("it is closed", || provider.stats().connections == 2);
    assert_eq!(refused(&provider.stats(), "invalid_json"), 1);
}

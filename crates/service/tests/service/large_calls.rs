//! Small calls beside large ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use grapevine_cluster::keyring::Keyring;
use serde_json::{Value, json};

use crate::harness::*;

const LARGE: usize = 2_000_000;

/// Each large call would take four seconds to cross the relay, which only speeds up once the small
/// calls have returned.
fn small_calls_pass(slow_way: Way, keyring: Option<Keyring>) {
    let _others = with_others();
    let is_fast = Arc::new(AtomicBool::new(false));
    let relay = Relay::changing({
        let is_fast = is_fast.clone();
        move |way, _, bytes| {
            if way == slow_way && !is_fast.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_micros(2 * bytes.len() as u64));
            }
            true
        }
    });
    let node = || match &keyring {
        Some(keyring) => without_keys().keyring(keyring.clone()),
        None => without_keys(),
    };
    let provider = server().advertise(relay.addr()).gossip(node()).start().unwrap();
    relay.lead_to(provider.local_addr().unwrap());
    let gate = Gate::new(&provider, "cmd:early");
    echo(&provider, "cmd:late", "it");
    let text = "x".repeat(LARGE);
    let (request, result) = match slow_way {
        Way::There => (json!({"cmd": "large", "text": text}), json!({})),
        Way::Back => (json!({"cmd": "large"}), json!({"text": text})),
    };
    provider
        .add("cmd:large", {
            let request = request.clone();
            let result = result.clone();
            move |message: Value| Ok(if message == request { result.clone() } else { Value::Null })
        })
        .unwrap();
    let caller = patient().gossip(node().seed(provider.node().addr())).start().unwrap();
    finds(&caller, "cmd:large");

    let crossed = || relay.recorded()[0][slow_way as usize].len();
    thread::scope(|scope| {
        let speed_up = SetOnDrop(&is_fast);
        let early = scope.spawn(|| caller.act::<Value>("cmd:early"));
        gate.begun();
        // Unoptimized, encrypting these takes seconds of CPU time.
        let call_large = || caller.call(&request).timeout(LONG).send::<Value>();
        let large = [(); 2].map(|()| scope.spawn(call_large));
        until("a large call is on its way", || crossed() > 50_000);
        gate.open();
        early.join().unwrap().unwrap();
        caller.act::<Value>("cmd:late").unwrap();
        assert!(crossed() < LARGE, "the small calls have waited");
        drop(speed_up);
        for call in large {
            assert!(call.join().unwrap().unwrap() == result);
        }
    });
    assert_eq!(relay.recorded().len(), 1, "one connection is enough");
}

#[test]
fn small_calls_pass_large_encrypted_requests() {
    small_calls_pass(Way::There, Some(Keyring::new(key(1))));
}

#[test]
fn small_calls_pass_large_plain_results() {
    small_calls_pass(Way::Back, None);
}

//! Encryption keys that change under load. No call fails, and connections that are no longer
//! allowed are closed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use grapevine_cluster::Node;
use grapevine_cluster::keyring::{Encryption, Keyring};
use grapevine_service::Service;
use serde_json::{Value, json};

use crate::common::{ms, secs};
use crate::harness::{
    Client, Gate, Relay, SetOnDrop, by, change_keyring, echo, finds, finds_offers, key, patient,
    refused, request, set_encryption, until, with_others, without_keys,
};

/// Calls from several threads while each step is applied to all nodes. After each step, it waits
/// for `between` more calls.
fn under_calls(services: &[Service], between: u64, steps: &[&dyn Fn(&Node)]) {
    let (caller, ended, calls) = (&services[0], AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let calling = SetOnDrop(&ended);
        let callers: Vec<_> = (0..6)
            .map(|n| {
                let (ended, calls) = (&ended, &calls);
                scope.spawn(move || {
                    // One thread makes slower calls.
                    let message = json!({"a": 1, "for": if n == 0 { 60 } else { 0 }});
                    while !ended.load(Ordering::SeqCst) {
                        let result = caller.act::<Value>(message.clone());
                        if let Err(error) = result {
                            ended.store(true, Ordering::SeqCst);
                            panic!("{error}");
                        }
                        calls.fetch_add(1, Ordering::SeqCst);
                    }
                })
            })
            .collect();
        let more = |number: u64| {
            let before = calls.load(Ordering::SeqCst);
            until("calls go on", || {
                calls.load(Ordering::SeqCst) >= before + number || ended.load(Ordering::SeqCst)
            });
        };
        more(20);
        for step in steps {
            services.iter().for_each(|service| step(service.node()));
            more(between);
        }
        more(20);
        drop(calling);
        callers.into_iter().for_each(|caller| caller.join().unwrap());
    });
    assert_eq!(caller.stats().call_errors, 0);
}

/// A caller and two providers.
fn cluster(keyring: Option<Keyring>) -> Vec<Service> {
    let node = || match &keyring {
        Some(keyring) => without_keys().keyring(keyring.clone()),
        None => without_keys(),
    };
    let caller = patient().gossip(node()).start().unwrap();
    let seed = caller.node().addr().to_string();
    let mut services = vec![caller];
    for _ in 0..2 {
        let provider =
            Service::builder().listen("127.0.0.1:0").gossip(node().seed(&*seed)).start().unwrap();
        let handler = |message: Value| {
            thread::sleep(ms(message["for"].as_u64().unwrap()));
            Ok(json!({}))
        };
        provider.add("a:1", handler).unwrap();
        services.push(provider);
    }
    finds_offers(&services[0], "a:1", 2);
    services
}

#[test]
fn encryption_comes_and_goes_without_a_lost_call() {
    let _others = with_others();
    let set = |encryption: Encryption| move |node: &Node| set_encryption(node, encryption);
    let (accept, send, require) =
        (set(Encryption::Accept), set(Encryption::Send), set(Encryption::Require));
    let begin = |node: &Node| {
        node.security()
            .set_keyring(Some(Keyring::new(key(7)).with_encryption(Encryption::Accept)))
            .unwrap();
    };
    let end = |node: &Node| node.security().set_keyring(None).unwrap();
    // With calls between the steps, and without a pause.
    for between in [40, 0] {
        let services = cluster(None);
        under_calls(&services, between, &[&begin, &send, &require, &send, &accept, &end]);
        under_calls(&services, between, &[&begin, &send, &require]);
        // No plain connection is left.
        until("plain connections are gone", || {
            services[1..].iter().all(|service| service.stats().connections <= 2)
        });
    }
}

#[test]
fn a_key_is_replaced_without_a_lost_call() {
    let _others = with_others();
    for between in [40, 0] {
        let services = cluster(Some(Keyring::new(key(1))));
        for byte in 1..3 {
            let (old, new) = (key(byte), key(byte + 1));
            let add =
                |node: &Node| change_keyring(node, |ring| assert!(ring.add(new.clone()).unwrap()));
            let switch =
                |node: &Node| change_keyring(node, |ring| assert!(ring.use_key(new.id()).unwrap()));
            let remove = |node: &Node| change_keyring(node, |ring| ring.remove(old.id()).unwrap());
            under_calls(&services, between, &[&add, &switch, &remove]);
        }
    }
}

/// Only the first byte of a key's ID is sent. Two keys that share it must work, too.
#[test]
fn keys_with_the_same_id_on_the_wire_work_together() {
    let _others = with_others();
    let id = |byte: u8| key(byte).id().to_string()[..2].to_owned();
    let pairs = (0..=255).flat_map(|one| (0..one).map(move |other| (one, other)));
    let (one, other) = pairs.into_iter().find(|(one, other)| id(*one) == id(*other)).unwrap();
    let mut ring = Keyring::new(key(one));
    ring.add(key(other)).unwrap();
    let provider = Service::builder()
        .listen("127.0.0.1:0")
        .gossip(without_keys().keyring(ring))
        .start()
        .unwrap();
    echo(&provider, "a:1", "it");
    let seed = provider.node().addr().to_string();
    let mut ring = Keyring::new(key(other));
    ring.add(key(one)).unwrap();
    let caller = patient().gossip(without_keys().keyring(ring).seed(seed)).start().unwrap();
    finds(&caller, "a:1");
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
}

/// A plain connection is open when encryption becomes required. Running calls are answered, new
/// ones are refused, and the connection is closed.
#[test]
#[ignore = "slow"]
fn plain_connections_are_closed_when_encryption_is_required() {
    let _others = with_others();
    let keyring = Keyring::new(key(7)).with_encryption(Encryption::Send);
    let service = Service::builder()
        .listen("127.0.0.1:0")
        .gossip(without_keys().keyring(keyring))
        .start()
        .unwrap();
    let gate = Gate::new(&service, "slow:1");
    echo(&service, "a:1", "it");
    let (mut busy, mut unused) = (Client::of(&service), Client::of(&service));
    let mut idle = Client::of(&service);
    assert_eq!(by(&idle.act("i", &json!({"a": 1}))["res"]), "it");
    until("all connections are accepted", || service.stats().connections == 3);
    busy.send(&request("1", &json!({"slow": 1})));
    gate.begun();
    set_encryption(service.node(), Encryption::Require);
    let requests = service.stats().requests;
    let begun = Instant::now();
    // The service sends the notice within a second, or before the next answer.
    busy.send(&request("2", &json!({"a": 1})));
    let (notice, answered) = (busy.line().unwrap(), busy.line().unwrap());
    assert_eq!((&notice["id"], &notice["error"]["code"]), (&Value::Null, &json!("reconnect")));
    let refusal = (&answered["id"], &answered["error"]["code"], &answered["not_run"]);
    assert_eq!(refusal, (&json!("2"), &json!("reconnect"), &json!(true)));
    // An unused connection gets the notice, too, because a call may be on its way.
    unused.send(&request("3", &json!({"a": 1})));
    assert_eq!(unused.line().unwrap()["error"]["code"], "reconnect");
    assert_eq!(unused.line().unwrap()["id"], "3");
    assert_eq!(idle.line().unwrap()["error"]["code"], "reconnect");
    gate.let_one_end();
    let result = busy.line().unwrap();
    assert_eq!((&result["id"], &result["res"]["message"]["slow"]), (&json!("1"), &json!(1)));
    assert_eq!((idle.ends(), busy.ends(), unused.ends()), (0, 0, 0));
    assert!(begun.elapsed() < secs(30), "{:?}", begun.elapsed());
    assert_eq!(service.stats().requests, requests, "no call was run");
    assert_eq!(refused(&service.stats(), "keys_changed"), 2);
    gate.open();
}

#[test]
fn an_idle_caller_closes_its_connection_after_a_key_change() {
    let _others = with_others();
    let relay = Relay::start();
    let keyring = || Keyring::new(key(1));
    let caller = patient().gossip(without_keys().keyring(keyring())).start().unwrap();
    let seed = caller.node().addr().to_string();
    let provider = Service::builder().listen("127.0.0.1:0").advertise(relay.addr());
    let provider = provider.gossip(without_keys().keyring(keyring()).seed(seed)).start().unwrap();
    relay.lead_to(provider.local_addr().unwrap());
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
    for service in [&caller, &provider] {
        change_keyring(service.node(), |ring| assert!(ring.add(key(2)).unwrap()));
    }
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
    assert_eq!(relay.recorded().len(), 1, "adding a key does not close the connection");
    change_keyring(caller.node(), |ring| assert!(ring.use_key(key(2).id()).unwrap()));
    until("it is closed", || provider.stats().connections == 0);
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "it");
    assert_eq!(relay.recorded().len(), 2);
    assert_eq!(caller.stats().providers[0].unanswered, 0);
}

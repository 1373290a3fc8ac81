//! A request that reaches the wrong member, or arrives too late, doesn't run.

use crossbeam_channel::bounded;
use grapevine_service::{ActError, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{
    Client, Relay, Way, by, calm, echo, finds, finds_offers, first, join, plain_addr, refused,
    request, server, with_others,
};
use crate::measuring::counts;

#[test]
fn a_member_does_not_run_the_calls_of_another_that_claims_its_port() {
    let _others = with_others();
    let caller = first(Service::builder());
    let owner = join(&caller, server());
    let other = join(&caller, server().advertise(owner.local_addr().unwrap()));
    echo(&owner, "a:1", "owner");
    echo(&other, "a:1", "other");
    finds_offers(&caller, "a:1", 2);
    // These fail over, although both providers have the same address.
    for _ in 0..20 {
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "owner");
    }
    let error = caller.call("a:1").to(other.node().name()).send::<Value>().unwrap_err();
    assert!(error.is_not_run(), "{error}");
    assert_eq!(owner.stats().requests, 20);
    assert!(refused(&owner.stats(), "wrong_receiver") > 0);
}

#[test]
fn cluster_name_and_address_must_all_match() {
    let _others = with_others();
    let provider = server().gossip(calm().cluster("shop").name("db")).start().unwrap();
    echo(&provider, "a:1", "it");
    let addr = provider.node().addr().to_string();
    let mut client = Client::of(&provider);
    let mut ask = |receiver: [&str; 3]| {
        let mut line = request("a/1", &json!({"a": 1}));
        line["receiver"] = json!(receiver);
        client.ask(&line)
    };
    for wrong in [["test", "db", &addr], ["shop", "web", &addr], ["shop", "db", "127.0.0.1:1"]] {
        assert_eq!(ask(wrong)["error"]["code"], "wrong_receiver");
    }
    assert_eq!(by(&ask(["shop", "db", &addr])["res"]), "it");
}

#[test]
fn the_first_request_on_a_connection_does_not_run_late() {
    let _others = with_others();
    for is_member in [true, false] {
        let (release, released) = bounded::<()>(0);
        let relay = Relay::changing(move |way, before, bytes| {
            let is_past_handshake = before + bytes.len() > 100;
            if way == Way::There && is_past_handshake {
                let _ = released.recv();
            }
            true
        });
        let provider = first(server().advertise(relay.addr()));
        echo(&provider, "a:1", "it");
        let caller = if is_member {
            relay.lead_to(provider.local_addr().unwrap());
            join(&provider, Service::builder())
        } else {
            relay.lead_to(plain_addr(&provider));
            first(Service::builder().client(relay.addr(), "a:1"))
        };
        finds(&caller, "a:1");
        let error = caller.call("a:1").timeout(ms(300)).send::<Value>().unwrap_err();
        assert!(matches!(error, ActError::TimedOut { .. }), "{error}");
        drop(release);
        // This request follows the late one on the same connection.
        caller.act::<Value>("a:1").unwrap();
        assert_eq!(counts(&provider, "a:1"), [0, 0, 1, 0]);
        let stats = provider.stats();
        assert_eq!(stats.request_errors, stats.requests - 1, "a late request has failed");
    }
}

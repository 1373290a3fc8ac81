//! This version calls the members of the previous release, and answers their calls.
//!
//! The recorded lines went between a caller that ran `make_calls` and a provider that ran
//! `add_actions`. `record_this_version` wrote them, and they must never be edited.

use std::fs;
use std::mem::discriminant;
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use grapevine_cluster::{Builder, Node};
use grapevine_service::{Context, Failure, Service};
use serde_json::{Value, json};

use crate::common::secs;
use crate::harness::{Client, Fake, LONG, Relay, finds, patient, until, with_others, without_keys};

const ADVERTISEMENT: &[u8] = include_bytes!("../recorded/264d17e3/advertisement.msgpack");
const REQUESTS: &str = include_str!("../recorded/264d17e3/requests.jsonl");
const RESPONSES: &str = include_str!("../recorded/264d17e3/responses.jsonl");

#[test]
fn provider_answers_the_recorded_requests() {
    let _others = with_others();
    let provider = Service::builder().listen("127.0.0.1:0").gossip(provider()).start().unwrap();
    provider.node().wait_joined(LONG).unwrap();
    let handled = add_actions(&provider);
    let mut client = Client::of(&provider);
    let mut responses = parse(RESPONSES).into_iter();
    for mut request in parse(REQUESTS) {
        request["receiver"][2] = json!(provider.node().addr());
        let response = client.ask(&request);
        assert_has_fields(&response, &responses.next().unwrap(), &["accept", "time"]);
        assert_eq!(handled.recv_timeout(LONG).unwrap(), request["act"]["n"]);
    }
    assert_eq!(responses.next(), None);
}

#[test]
fn caller_understands_the_recorded_advertisement_and_responses() {
    let _others = with_others();
    let fake = Fake::start(|line| {
        let number = line.request["act"]["n"].as_u64().unwrap();
        let mut response = parse(RESPONSES).swap_remove(number as usize);
        for copied in ["id", "origin", "track"] {
            response[copied] = line.request[copied].clone();
        }
        line.send(&response)
    });
    let (node, caller) = provider_and_caller(&fake.addr());
    let [service] = &caller.services()[..] else { panic!("{:?}", caller.services()) };
    let patterns: Vec<String> = service.patterns.iter().map(ToString::to_string).collect();
    assert_eq!(patterns, ["cmd:echo", "cmd:fail", "cmd:vacant", "id:42,name:a*,on:true"]);
    assert_eq!(service.fallbacks, service.patterns[3..]);
    assert_eq!(service.addr, fake.addr());

    make_calls(&caller);
    let recorded = parse(REQUESTS);
    until("all requests have arrived", || fake.requests().len() == recorded.len());
    for (request, mut recorded) in fake.requests().iter().zip(recorded) {
        recorded["receiver"][2] = json!(node.addr());
        let varying = ["id", "origin", "track", "time", "deadline", "timeout"];
        assert_has_fields(request, &recorded, &varying);
    }
}

#[test]
#[ignore = "run it once for each release"]
fn record_this_version() {
    let _others = with_others();
    let relay = Relay::start();
    let builder = Service::builder().listen("127.0.0.1:0").advertise(relay.addr());
    let provider = builder.gossip(provider()).start().unwrap();
    relay.lead_to(provider.local_addr().unwrap());
    let _handled = add_actions(&provider);
    provider.add_fallback("id:42,name:a*,on:true", |message: Value| Ok(message)).unwrap();
    let worker = provider.inbox(1);
    worker.add("cmd:vacant", None).unwrap();
    worker.withdraw(None, Duration::MAX);
    let caller = patient().gossip(without_keys().seed(provider.node().addr())).start().unwrap();
    until("the caller has seen every pattern", || {
        caller.services().iter().any(|service| service.patterns.len() == 4)
    });
    make_calls(&caller);

    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded");
    let release = recorded.join(env!("CARGO_PKG_VERSION"));
    fs::create_dir(&release).expect("a recording must never be replaced");
    let [[requests, responses]] = &relay.recorded()[..] else { panic!("not one connection") };
    fs::write(release.join("requests.jsonl"), requests).unwrap();
    fs::write(release.join("responses.jsonl"), responses).unwrap();
    let advertisement = caller.node().value(provider.node().addr(), "grapevine/service").unwrap();
    fs::write(release.join("advertisement.msgpack"), advertisement.as_msgpack()).unwrap();
}

/// Starts a node that publishes the recorded advertisement, and a caller that has read it.
fn provider_and_caller(addr: &str) -> (Node, Service) {
    let node = provider().start().unwrap();
    node.extension("service").unwrap().set(advertisement_at(addr)).unwrap();
    let caller = patient().gossip(without_keys().seed(node.addr())).start().unwrap();
    finds(&caller, "cmd:echo");
    (node, caller)
}

fn provider() -> Builder {
    without_keys().name("provider")
}

/// Returns the numbers of the messages whose handlers have run.
fn add_actions(provider: &Service) -> Receiver<Value> {
    let (echoed, handled) = mpsc::channel();
    let failed = echoed.clone();
    let echo = move |message: Value| {
        echoed.send(message["n"].clone()).unwrap();
        let custom = Context::current().unwrap().custom();
        Ok(json!({"message": message, "custom": custom}))
    };
    let fail = move |message: Value| -> Result<Value, Failure> {
        failed.send(message["n"].clone()).unwrap();
        Err(Failure::new("sold_out", "none are left").with_details(json!({"sku": 7})))
    };
    provider.add("cmd:echo", echo).unwrap();
    provider.add("cmd:fail", fail).unwrap();
    handled
}

/// Makes a call of each kind, and checks its outcome. `n` numbers them.
fn make_calls(caller: &Service) {
    let call = |cmd, n: u8| caller.call(json!({"cmd": cmd, "n": n})).timeout(secs(3_600));
    let data = json!({"n": 0, "text": "é\"\n", "big": u64::MAX, "list": [-1.5, null, {"a": true}]});
    let first = caller.call(("cmd:echo", &data)).custom(json!({"user": "ann"}));
    let result: Value = first.timeout(secs(3_600)).send().unwrap();
    let mut message = data;
    message["cmd"] = json!("echo");
    assert_eq!(result, json!({"message": message, "custom": {"user": "ann"}}));

    let is_sold_out = |error: &grapevine_service::ActError| {
        assert_eq!((error.code(), error.details()), ("sold_out", Some(&json!({"sku": 7}))));
        assert!(error.to_string().contains("none are left") && !error.is_not_run(), "{error}");
    };
    is_sold_out(&call("fail", 1).send::<Value>().unwrap_err());
    call("echo", 2).tell().unwrap();

    let [answer] = &call("echo", 3).act_all::<Value>().unwrap()[..] else { panic!("not one") };
    assert_eq!(answer.name.to_string(), "provider");
    assert_eq!(answer.result, Ok(json!({"message": {"cmd": "echo", "n": 3}, "custom": {}})));
    let [answer] = &call("fail", 4).act_all::<Value>().unwrap()[..] else { panic!("not one") };
    is_sold_out(answer.result.as_ref().unwrap_err());
    assert_eq!(call("echo", 5).tell_all(), Ok(1));
}

fn parse(lines: &str) -> Vec<Value> {
    let filled = lines.lines().filter(|line| !line.is_empty());
    filled.map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The recorded advertisement, with another address in place of its first value.
fn advertisement_at(addr: &str) -> grapevine_cluster::Value {
    const SHORT_STRING: u8 = 0xa0;
    let (head, rest) = ADVERTISEMENT.split_at(b"\x85\xa4addr".len());
    let tail = &rest[1 + usize::from(rest[0] - SHORT_STRING)..];
    let marker = [SHORT_STRING + addr.len() as u8];
    grapevine_cluster::Value::from_msgpack([head, &marker, addr.as_bytes(), tail].concat())
}

/// Checks that a line still has every recorded field. It may have new ones. The fields in `varying`
/// differ from run to run, so they only have to keep their type and their own fields.
fn assert_has_fields(line: &Value, recorded: &Value, varying: &[&str]) {
    for (name, expected) in recorded.as_object().unwrap() {
        let actual = line.get(name).unwrap_or_else(|| panic!("no {name} in {line}"));
        if !varying.contains(&name.as_str()) {
            assert_eq!(actual, expected, "{name} in {line}");
        } else if let Some(fields) = expected.as_object() {
            let names: Vec<&str> = fields.keys().map(String::as_str).collect();
            assert_has_fields(actual, expected, &names);
        } else {
            assert_eq!(discriminant(actual), discriminant(expected), "{name} in {line}");
        }
    }
}

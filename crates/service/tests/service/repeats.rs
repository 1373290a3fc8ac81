//! Repeated requests with the same ID. They run once, and are answered each time. The memory for
//! answers is limited.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use grapevine_service::{Failure, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{Client, Gate, first, request, server, until, with_others};

/// Adds an action that counts its runs.
fn counter(service: &Service) -> Arc<AtomicUsize> {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = runs.clone();
    service
        .add("count:1", move |_: Value| Ok(json!({"run": counted.fetch_add(1, Ordering::SeqCst)})))
        .unwrap();
    runs
}

/// A Seneca 0.9 client resends its first call with the same ID on each new connection.
#[test]
fn repeated_requests_are_answered_but_not_run_again() {
    let _others = with_others();
    let service = first(server());
    let runs = counter(&service);
    let fails = |_: Value| -> Result<(), Failure> { Err(Failure::new("shelf_empty", "empty")) };
    service.add("fail:1", fails).unwrap();
    let mut client = Client::of(&service);
    let answer = client.act("x/1", &json!({"count": 1}));
    assert_eq!(answer["res"], json!({"run": 0}));
    assert_eq!(client.act("x/1", &json!({"count": 1})), answer);
    // On another connection, and even with another message.
    let mut other = Client::of(&service);
    assert_eq!(other.act("x/1", &json!({"count": 1})), answer);
    assert_eq!(other.act("x/1", &json!({"fail": 1})), answer);
    // Errors are repeated, too.
    let error = client.act("x/2", &json!({"fail": 1}));
    assert_eq!(error["error"]["orig"]["code"], "shelf_empty");
    assert_eq!(other.act("x/2", &json!({"count": 1})), error);
    // Requests with another ID, an ID of another type, or another origin are new ones.
    assert_eq!(client.act("x/3", &json!({"count": 1}))["res"]["run"], 1);
    let mut number = request("", &json!({"count": 1}));
    for (id, run) in [(json!(1), 2), (json!("1"), 3), (json!(1), 2)] {
        number["id"] = id;
        assert_eq!(client.ask(&number)["res"]["run"], run);
    }
    let mut elsewhere = request("x/1", &json!({"count": 1}));
    elsewhere["origin"] = json!("somebody/else");
    assert_eq!(client.ask(&elsewhere)["res"]["run"], 4);
    // Unknown actions are not remembered, because they may be added later.
    assert_eq!(client.act("x/9", &json!({"later": 1}))["error"]["code"], "act_not_found");
    service.add("later:1", |_: Value| Ok(json!({"now": true}))).unwrap();
    assert_eq!(client.act("x/9", &json!({"later": 1}))["res"], json!({"now": true}));
    assert_eq!(runs.load(Ordering::SeqCst), 5);
}

/// Hand-written clients count from one and name no origin.
#[test]
fn ids_without_an_origin_belong_to_their_connection() {
    let _others = with_others();
    let service = first(server());
    counter(&service);
    let line = json!({"id": "1", "kind": "act", "act": {"count": 1}});
    let (mut one, mut other) = (Client::of(&service), Client::of(&service));
    assert_eq!(one.ask(&line)["res"]["run"], 0);
    assert_eq!(other.ask(&line)["res"]["run"], 1, "not the answer to another client");
    assert_eq!(one.ask(&line)["res"]["run"], 0);
}

/// Returns once the service has read what the client has sent so far.
fn wait_until_read(client: &mut Client) {
    assert_eq!(client.act("x/after", &json!({"none": 1}))["error"]["code"], "act_not_found");
}

#[test]
fn requests_repeated_during_the_run_get_the_same_answer() {
    let _others = with_others();
    let service = first(server());
    let gate = Gate::new(&service, "slow:1");
    let mut clients = [Client::of(&service), Client::of(&service), Client::of(&service)];
    let line = request("x/1", &json!({"slow": 1}));
    clients[0].send(&line);
    gate.begun();
    clients[0].send(&line);
    clients[1].send(&line);
    clients[2].send(&line);
    for client in &mut clients {
        wait_until_read(client);
    }
    assert_eq!(gate.more_begun(), 0);
    gate.open();
    let answer = clients[0].line().unwrap();
    assert_eq!(clients[0].line().unwrap(), answer);
    assert_eq!(clients[1].line().unwrap(), answer);
    assert_eq!(clients[2].line().unwrap(), answer);
    assert_eq!(service.stats().requests, 1 + 3, "the call, and those that matched nothing");
}

/// When a waiting request expires, all connections that sent it get the error. It may run if it is
/// sent again.
#[test]
fn expired_requests_may_run_when_they_are_repeated() {
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "a:1");
    let (mut one, mut other) = (Client::of(&service), Client::of(&service));
    one.send(&request("x/0", &json!({"a": 1})));
    gate.begun();
    let mut line = request("x/1", &json!({"a": 1}));
    line["timeout"] = json!(1_000);
    one.send(&line);
    until("it waits", || service.stats().queue == 1);
    other.send(&line);
    wait_until_read(&mut other);
    thread::sleep(ms(1_000)); // The timeout of the request.
    gate.let_one_end();
    assert!(one.line().unwrap()["res"].is_object());
    assert_eq!(one.line().unwrap()["error"]["code"], "action_timeout");
    assert_eq!(other.line().unwrap()["error"]["code"], "action_timeout");
    assert_eq!(gate.more_begun(), 0);
    gate.open();
    line["timeout"] = json!(60_000);
    assert!(other.ask(&line)["res"].is_object());
}

/// A client that reconnects often waits on its latest connection, so that one must get the answer.
#[test]
fn the_latest_connections_are_answered() {
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "slow:1");
    let line = request("x/1", &json!({"slow": 1}));
    let mut clients: Vec<Client> = (0..40).map(|_| Client::of(&service)).collect();
    for client in &mut clients {
        client.send(&line);
        wait_until_read(client);
    }
    gate.begun();
    gate.open();
    for client in clients.iter_mut().rev().take(16) {
        assert_eq!(client.line().unwrap()["id"], "x/1");
    }
}

/// The service keeps up to 4,096 answers and 16 MiB.
#[test]
#[ignore = "slow"]
fn kept_answers_are_limited_in_number_and_size() {
    let _others = with_others();
    // A single worker runs the requests in order.
    let service = first(server().workers(1));
    let runs = counter(&service);
    service.add("large:1", |_: Value| Ok(json!({"text": "x".repeat(1_000_000)}))).unwrap();
    let mut client = Client::of(&service);
    let line = |n: usize| request(&format!("x/{n}"), &json!({"count": 1}));
    for begin in (0..4_097).step_by(241) {
        let lines: String = (begin..begin + 241).map(|n| format!("{}\n", line(n))).collect();
        client.send_bytes(lines.as_bytes());
        (begin..begin + 241).for_each(|n| assert_eq!(client.line().unwrap()["res"]["run"], n));
    }
    let mut ask = |n: usize| client.ask(&line(n))["res"]["run"].as_u64().unwrap();
    assert_eq!((ask(4_096), ask(1)), (4_096, 1), "the latest are kept");
    assert_eq!(ask(0), 4_097, "the first is forgotten and run again");
    assert_eq!(runs.load(Ordering::SeqCst), 4_098);
    // These answers add up to 17 MB.
    let mut other = Client::of(&service);
    for n in 0..17 {
        other.act(&format!("large/{n}"), &json!({"large": 1}));
    }
    assert_eq!(ask(4_096), 4_098, "large answers replace the earlier ones");
}

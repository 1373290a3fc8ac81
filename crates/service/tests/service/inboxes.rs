//! Inboxes and handlers in the same service.

use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use grapevine_service::{Context, Inbox, Service};
use serde_json::{Value, json};

use crate::harness::{LONG, caller_and_provider, finds, server, with_others};

#[test]
fn dropped_inbox_leaves_the_handler_that_replaced_it() {
    let _others = with_others();
    let service = Service::builder().start().unwrap();
    let inbox = service.inbox(1);
    inbox.add("cmd:echo", None).unwrap();
    service.add("cmd:echo", |message: Value| Ok(message)).unwrap();
    drop(inbox);
    service.act::<Value>("cmd:echo").unwrap();
}

#[test]
fn inbox_can_serve_a_removed_pattern_again() {
    let _others = with_others();
    let service = Service::builder().start().unwrap();
    let inbox = service.inbox(1);
    inbox.add("cmd:echo", None).unwrap();
    assert!(service.remove("cmd:echo").unwrap());
    inbox.add("cmd:echo", None).unwrap();
    assert_eq!(service.patterns().len(), 1);
}

#[test]
fn idle_inbox_gets_time_to_read_a_nested_call_late_in_a_drain() {
    let _others = with_others();
    let service = Service::builder().start().unwrap();
    thread::scope(|scope| {
        let busy = service.inbox(1);
        busy.add("cmd:outer", None).unwrap();
        let idle = service.inbox(1);
        idle.add("cmd:inner", None).unwrap();
        service.call("cmd:outer").tell().unwrap();
        let outer = busy.recv_timeout(LONG).unwrap().context;
        scope.spawn(|| service.drain(LONG));
        // After a second, the drain starts looking for inboxes that nobody reads.
        thread::sleep(Duration::from_millis(1_100));
        service.call("cmd:inner").context(&outer).tell().unwrap();
        thread::sleep(Duration::from_millis(50));
        idle.recv_timeout(LONG).unwrap();
    });
}

#[test]
fn handler_with_parallel_nested_calls_frees_only_one_worker() {
    let _others = with_others();
    let service = Service::builder().workers(1).start().unwrap();
    let (begin, begun) = mpsc::channel();
    let (may_end, end) = mpsc::channel::<()>();
    let end = Mutex::new(end);
    let hang = move |_: Value| {
        begin.send(Context::current().unwrap())?;
        let _ = end.lock().unwrap().recv();
        Ok(())
    };
    service.add("cmd:outer", hang).unwrap();
    service.call("cmd:outer").tell().unwrap();
    let outer = begun.recv_timeout(LONG).unwrap();
    thread::scope(|scope| {
        let inbox = service.inbox(2);
        inbox.add("cmd:inner", None).unwrap();
        for _ in 0..2 {
            scope.spawn(|| service.call("cmd:inner").context(&outer).send::<Value>());
            inbox.recv_timeout(LONG).unwrap();
        }
        service.call("cmd:outer").tell().unwrap();
        let third = service.call("cmd:outer").timeout(Duration::from_millis(200)).tell();
        assert_eq!(third.unwrap_err().code(), "action_timeout");
    });
    drop(may_end);
}

/// The pattern of the next call, and what keeps it from more specific ones.
fn route_of_next(inbox: &Inbox) -> Value {
    let mut call = serde_json::to_value(inbox.recv_timeout(LONG).unwrap()).unwrap();
    let fields = ["pattern", "passed", "pattern_keys", "pins"];
    call.as_object_mut().unwrap().retain(|key, _| fields.contains(&key.as_str()));
    call
}

#[test]
fn call_names_its_pattern_keys_and_the_pins_that_its_action_lacks() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().pin("role:api,v:1").pin("role:api,v:2"));
    let inbox = provider.inbox(8);
    for pattern in ["role:api", "cmd:add,role:api,v:1"] {
        inbox.add(pattern, None).unwrap();
    }
    finds(&caller, "cmd:add,role:api,v:1");
    caller.call(("role:api,v:1", json!({"n": 1}))).tell().unwrap();
    let general =
        json!({"pattern": "role:api", "pattern_keys": ["role", "v"], "pins": ["role:api,v:1"]});
    assert_eq!(route_of_next(&inbox), general);
    caller.call(("cmd:add,role:api,v:1", json!({"n": 1}))).tell().unwrap();
    let specific = json!({"pattern": "cmd:add,role:api,v:1", "pattern_keys": ["cmd", "role", "v"]});
    assert_eq!(route_of_next(&inbox), specific);
}

#[test]
fn call_names_the_patterns_that_have_passed_it_on() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().pin("cmd:read,path:secret"));
    let inbox = provider.inbox(8);
    for pattern in ["cmd:read", "cmd:read,path:secret"] {
        inbox.add(pattern, None).unwrap();
    }
    finds(&caller, "cmd:read,path:secret");
    caller.call("cmd:read,path:secret").tell().unwrap();
    let guard = inbox.recv_timeout(LONG).unwrap().context;
    provider.call("cmd:read,path:secret").context(&guard).prior().tell().unwrap();
    // Pins don't restrict a handler's own calls.
    let prior = json!({"pattern": "cmd:read", "passed": ["cmd:read,path:secret"]});
    assert_eq!(route_of_next(&inbox), prior);
}

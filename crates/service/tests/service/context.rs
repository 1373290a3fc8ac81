//! The context of a call: custom data, the transaction ID, and the actions that passed it on.

use std::thread;
use std::time::Duration;

use grapevine_service::{ActError, CallOptions, Context, Failure, Service};
use serde_json::{Value, json};

use crate::harness::{
    Client, Fake, by, caller_and_provider, echo, finds, finds_offers, first, join, server, until,
    with_others,
};

fn seen() -> Value {
    let context = Context::current().unwrap();
    json!({"user": context.custom().get("user"), "transaction": context.transaction()})
}

#[test]
fn custom_data_and_transaction_reach_the_calls_of_a_handler() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let second = join(&caller, server());
    second.add("step:2", |_: Value| Ok(seen())).unwrap();
    finds(&provider, "step:2");
    let inner = provider.clone();
    let handler = move |_: Value| {
        let (context, other) = (Context::current().unwrap(), inner.clone());
        let on_a_thread =
            thread::spawn(move || other.call("step:2").context(&context).send::<Value>());
        let changed: Value = inner.call("step:2,custom$:{user:bert}").send()?;
        Ok(json!([seen(), inner.act::<Value>("step:2")?, on_a_thread.join().unwrap()?, changed]))
    };
    provider.add("step:1", handler).unwrap();
    finds(&caller, "step:1");
    let mut transactions = Vec::new();
    for service in [&caller, &provider] {
        let call = service.call("step:1").custom(json!({"user": "anna"}));
        let result: Value = call.send().unwrap();
        assert_eq!([0, 1, 2, 3].map(|n| &result[n]["user"]), ["anna", "anna", "anna", "bert"]);
        let transaction = result[0]["transaction"].as_str().unwrap().to_owned();
        assert!((1..4).all(|n| result[n]["transaction"] == *transaction), "{result}");
        transactions.push(transaction);
    }
    assert_ne!(transactions[0], transactions[1]);
    // Seneca writes the transaction into the second half of the ID.
    second.add("seen:1", |message: Value| Ok(json!({"seen": seen(), "message": message}))).unwrap();
    let answer = Client::of(&second).act("x/tx1", &json!({"seen": 1, "custom$": {"user": "carl"}}));
    let expected = json!({"seen": {"user": "carl", "transaction": "tx1"}, "message": {"seen": 1}});
    assert_eq!(answer["res"], expected);
    provider.close();
}

/// Adds an action that calls the next best one, and puts a name before its result.
fn wraps(service: &Service, pattern: &str, name: &str) {
    let (inner, name) = (service.clone(), name.to_owned());
    let handler = move |message: Value| {
        let result: Value = inner.call(message).prior().send()?;
        Ok(json!({"by": format!("{name} {}", by(&result))}))
    };
    service.add(pattern, handler).unwrap();
}

/// Other members cannot call these actions, so there is nothing about them in the call.
#[test]
fn local_actions_pass_a_call_on_once_each() {
    let _others = with_others();
    let service = first(Service::builder());
    wraps(&service, "a:1,b:1,c:1", "third");
    wraps(&service, "a:1,b:1", "second");
    wraps(&service, "a:1", "first");
    let call = service.call("a:1,b:1,c:1").timeout(std::time::Duration::from_secs(5));
    match call.send::<Value>() {
        // The last one has no next action.
        Err(ActError::Failed(failure)) => assert_eq!(failure.code(), "act_not_found"),
        other => panic!("{other:?}"),
    }
    echo(&service, "b:1", "zeroth");
    assert_eq!(by(&service.act("a:1,b:1,c:1").unwrap()), "third second first zeroth");
    // Its handlers hold handles that would keep it open.
    service.close();
}

#[test]
fn a_handler_passes_a_call_on_to_the_next_best_action() {
    let _others = with_others();
    let (caller, one) = caller_and_provider(server());
    let two = join(&caller, server().pin("a:1"));
    for service in [&one, &two] {
        wraps(service, "a:1,b:1,c:1", "third");
        wraps(service, "a:1,b:1", "second");
    }
    echo(&two, "a:1", "first");
    finds(&one, "a:1");
    finds_offers(&caller, "a:1,b:1,c:1", 2);
    for _ in 0..10 {
        for service in [&caller, &one, &two] {
            // Each action runs once, although two members have it.
            assert_eq!(by(&service.act::<Value>("a:1,b:1,c:1").unwrap()), "third second first");
            assert_eq!(by(&service.act::<Value>("a:1,b:1").unwrap()), "second first");
        }
    }
    let last = two.remove("a:1").unwrap();
    assert!(last);
    until("no action is left to pass the call on to", || {
        matches!(caller.act::<Value>("a:1,b:1"), Err(ActError::Failed(failure))
            if failure.code() == "act_not_found")
    });
    let error = caller.call("a:1").prior().send::<Value>().unwrap_err();
    assert!(
        matches!(&error, ActError::InvalidMessage { problem, .. } if problem.contains("prior")),
        "{error}"
    );
    [one, two].iter().for_each(Service::close);
}

#[test]
fn a_program_without_a_listener_can_wrap_a_remote_action() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "price:1", "shop");
    finds(&caller, "price:1");
    wraps(&caller, "price:1", "cache");
    assert_eq!(by(&caller.act::<Value>("price:1").unwrap()), "cache shop");
    caller.close();
}

#[test]
fn a_nested_call_inherits_the_deadline_unless_it_is_detached() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let time_left = |_: Value| Ok([Context::current().unwrap().time_left().as_secs()]);
    provider.add("inner:1", time_left).unwrap();
    finds(&caller, "inner:1");
    let inner = caller.clone();
    let outer = move |_: Value| {
        let call = || inner.call("inner:1").timeout(Duration::from_secs(600));
        let [inherited]: [u64; 1] = call().send()?;
        let [detached]: [u64; 1] = call().detached().send()?;
        Ok([inherited, detached])
    };
    caller.add("outer:1", outer).unwrap();
    let [inherited, detached]: [u64; 2] =
        caller.call("outer:1").timeout(Duration::from_secs(60)).send().unwrap();
    assert!(inherited < 60 && detached > 500, "{inherited} s, {detached} s");

    let call = caller.call("inner:1").timeout(Duration::from_secs(600));
    let [kept]: [u64; 1] = call.options(CallOptions::default()).send().unwrap();
    assert!(kept > 500, "`options` has discarded the timeout, and left {kept} s");

    let mut options = CallOptions::default();
    options.for_call = Some(7);
    let ended = caller.call("inner:1").options(options.clone()).send::<Value>().unwrap_err();
    assert_eq!((ended.code(), ended.is_not_run()), ("action_timeout", true));
    caller.call("inner:1").options(options).detached().send::<Value>().unwrap();
    caller.close();
}

#[test]
fn custom_data_adds_up() {
    let service = first(server());
    service.add("a:1", |_: Value| Ok(Context::current().unwrap().custom())).unwrap();
    let call = service.call("a:1").custom(json!({"user": "anna"})).custom(json!({"tenant": 7}));
    assert_eq!(call.send::<Value>().unwrap(), json!({"user": "anna", "tenant": 7}));
}

#[test]
fn tell_all_reaches_every_provider_of_an_action() {
    let _others = with_others();
    let caller = first(server());
    let others = [(); 3].map(|()| join(&caller, server()));
    let (sender, messages) = crossbeam_channel::unbounded();
    for (n, service) in others.iter().chain([&caller]).enumerate() {
        let sender = sender.clone();
        let handler = move |message: Value| {
            sender.send((n, message["key"].clone())).unwrap();
            Ok(())
        };
        // Half of the patterns are more specific.
        service.add_fallback(["cache:clear", "cache:clear,key:a*"][n % 2], handler).unwrap();
    }
    finds_offers(&caller, "cache:clear", 2);
    finds_offers(&caller, "cache:clear,key:a*", 2);
    assert_eq!(caller.call("cache:clear,key:abc").tell_all(), Ok(4));
    let mut seen: Vec<_> =
        (0..4).map(|_| messages.recv_timeout(crate::harness::LONG).unwrap()).collect();
    seen.sort_by_key(|(n, _)| *n);
    assert_eq!(seen, [0, 1, 2, 3].map(|n| (n, json!("abc"))));
    assert_eq!(caller.call("cache:clear,key:b").tell_all(), Ok(2));
    assert!(matches!(caller.call("cache:other").tell_all(), Err(ActError::NotFound { .. })));
}

/// In Node.js, a handler's error can have fields such as `status`.
#[test]
fn the_fields_of_an_error_arrive() {
    let _others = with_others();
    let own = json!({"status": 404, "data": {"fields": ["title"]}});
    let mut error = json!({
        "code": "act_execute", "message": "seneca: Action a:1 failed: no page.",
        "name": "Error", "seneca": true,
        "orig": own, "details": {"message": "no page", "orig$": own, "pattern": "a:1"},
    });
    error.as_object_mut().unwrap().extend(own.as_object().unwrap().clone());
    let seneca = Fake::start(move |line| {
        line.send(&json!({"id": line.request["id"], "kind": "res", "error": error}))
    });
    let service = first(server());
    service.client(&seneca.addr(), "a:1").unwrap();
    let failure = match service.act::<Value>("a:1") {
        Err(ActError::Failed(failure)) => failure,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        (failure.code(), failure.message(), failure.details()),
        ("act_execute", "no page", Some(&own))
    );
    service.add("b:1", move |_: Value| Err::<(), Failure>(failure.clone())).unwrap();
    let answer = Client::of(&service).act("x/1", &json!({"b": 1}));
    assert_eq!(
        (&answer["error"]["status"], &answer["error"]["data"]),
        (&own["status"], &own["data"])
    );
}

#[test]
fn deserialized_options_cannot_route_around_an_action() {
    let hidden =
        json!({"skip": ["a:1"], "at_least": "a:1", "for_call": 1, "worker": 1, "transaction": "t"});
    for (name, value) in hidden.as_object().unwrap() {
        let error = serde_json::from_value::<CallOptions>(json!({name: value})).unwrap_err();
        assert!(error.to_string().contains("unknown field"), "{error}");
    }
}

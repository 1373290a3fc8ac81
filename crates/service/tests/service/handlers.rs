//! Handlers: how many run at once, limits, nested calls, replacement and removal.

use std::thread;

use grapevine_cluster::Error;
use grapevine_service::{ActError, Context, Failure, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{
    Client, Gate, LONG, by, caller_and_provider, echo, finds, finds_offers, first, join, server,
    until, with_others,
};

#[test]
fn as_many_handlers_run_at_once_as_there_are_workers() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(3));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        let calls: Vec<_> = (0..5)
            .map(|n| (n, if n % 2 == 0 { &caller } else { &provider }))
            .map(|(n, service)| scope.spawn(move || service.act::<Value>(("a:1", json!({"n": n})))))
            .collect();
        (0..3).for_each(|_| drop(gate.begun()));
        until("two wait", || provider.stats().queue == 2);
        assert_eq!(gate.more_begun(), 0, "only three threads run handlers");
        gate.open();
        for (n, call) in calls.into_iter().enumerate() {
            assert_eq!(call.join().unwrap().unwrap()["message"]["n"], n);
        }
    });
}

#[test]
fn calls_fail_when_the_queue_is_full() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1).queue(2));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        let running = scope.spawn(|| caller.act::<Value>("a:1"));
        gate.begun();
        let waiting: Vec<_> =
            [&caller, &provider].map(|service| scope.spawn(|| service.act::<Value>("a:1"))).into();
        until("two wait", || provider.stats().queue == 2);
        for service in [&caller, &provider] {
            let error = service.act::<Value>("a:1").unwrap_err();
            assert!(matches!(error, ActError::Overloaded { .. }), "{error}");
            assert_eq!(error.code(), "overloaded");
        }
        assert!(matches!(provider.call("a:1").tell(), Err(ActError::Overloaded { .. })));
        gate.open();
        assert!(running.join().unwrap().is_ok());
        assert!(waiting.into_iter().all(|call| call.join().unwrap().is_ok()));
    });
    assert!(caller.act::<Value>("a:1").is_ok(), "there is room again");
}

/// If each nested call needed another worker, handlers could occupy every worker and deadlock.
#[test]
fn local_calls_of_a_handler_need_no_free_worker() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let weak = provider.clone();
    echo(&provider, "step:3", "third");
    let inner = provider.clone();
    provider.add("step:2", move |_: Value| Ok(inner.act::<Value>("step:3")?)).unwrap();
    provider.add("step:1", move |_: Value| Ok(weak.act::<Value>("step:2")?)).unwrap();
    finds(&caller, "step:1");
    for service in [&caller, &provider] {
        assert_eq!(by(&service.act::<Value>("step:1").unwrap()), "third");
    }
    provider.close();
}

#[test]
fn handlers_can_call_remote_actions() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let second = join(&caller, server().workers(1));
    echo(&second, "step:2", "second");
    finds(&provider, "step:2");
    let inner = provider.clone();
    provider.add("step:1", move |_: Value| Ok(inner.act::<Value>("step:2,from:first")?)).unwrap();
    let inner = provider.clone();
    provider.add("step:lost", move |_: Value| Ok(inner.act::<Value>("step:none")?)).unwrap();
    finds(&caller, "step:lost");
    let result = caller.act::<Value>("step:1").unwrap();
    assert_eq!(result, json!({"by": "second", "message": {"step": 2, "from": "first"}}));
    let error = caller.act::<Value>("step:lost").unwrap_err();
    assert!(
        matches!(&error, ActError::Failed(failure)
            if failure.message().contains("no action found")),
        "{error:?}"
    );
    provider.close();
}

/// The call times out or fails, but the process keeps running.
#[test]
fn endless_recursion_of_a_handler_fails_only_its_call() {
    let _others = with_others();
    let service = first(server().workers(2).queue(2));
    let inner = service.clone();
    let handler = move |_: Value| -> Result<Value, Failure> {
        Ok(inner.act::<Value>("again:1,timeout$:500")?)
    };
    service.add("again:1", handler).unwrap();
    echo(&service, "fine:1", "fine");
    assert!(service.act::<Value>("again:1,timeout$:1000").is_err());
    until("a thread is free again", || service.act::<Value>("fine:1").is_ok());
    service.close();
}

#[test]
fn actions_can_be_replaced_and_removed() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    echo(&provider, "a:1", "first");
    finds(&caller, "a:1");
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "first");
    echo(&provider, "a:1", "second");
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "second");
    echo(&provider, "b:1", "other");
    assert_eq!(provider.remove("a:1").ok(), Some(true));
    assert_eq!(provider.remove("a:1").ok(), Some(false));
    assert!(matches!(provider.act::<Value>("a:1"), Err(ActError::NotFound { .. })));
    finds_offers(&caller, "a:1", 0);
    assert!(matches!(caller.act::<Value>("a:1"), Err(ActError::NotFound { .. })));
    assert_eq!(by(&caller.act::<Value>("b:1").unwrap()), "other");
    assert_eq!(provider.remove("b:1").ok(), Some(true));
    until("it offers nothing", || caller.services().is_empty());
}

/// This is slow, because each new action advertises all earlier ones again.
#[test]
#[ignore = "slow"]
fn a_service_has_1024_actions_at_most() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    for n in 0..1_024 {
        provider.add(json!({"n": n}), move |_: Value| Ok(json!({"by": "first", "n": n}))).unwrap();
    }
    assert!(matches!(provider.add("n:1024", |_: Value| Ok(())), Err(Error::TooManyActions { .. })));
    assert!(matches!(provider.act::<Value>("n:1024"), Err(ActError::NotFound { .. })));
    finds_offers(&caller, "n:1023", 1);
    assert_eq!(caller.act::<Value>("n:1023").unwrap()["n"], 1_023);
    // An existing action can still be replaced.
    echo(&provider, "n:7", "second");
    assert_eq!(by(&caller.act::<Value>("n:7").unwrap()), "second");
}

/// Other nodes ignore advertisements that exceed the limits, so adding the action fails.
#[test]
fn an_action_that_exceeds_the_limits_of_advertisements_is_refused() {
    let _others = with_others();
    let by_n = |_: Value| Ok(json!({"by": "n"}));
    // Each action is advertised once for each of its 128 pins, and the limit is 1,024 patterns.
    let pinned = |key: &str, text: &str| {
        let pins = (0..9 * 128).map(|n| format!("{key}:{},x:{}{text}", n / 128, n % 128));
        pins.fold(server(), |settings, pin| settings.pin(pin))
    };
    let (caller, provider) = caller_and_provider(pinned("n", ""));
    let added = (0..100).take_while(|n| provider.add(json!({"n": n}), by_n).is_ok());
    assert_eq!(added.count(), 8);
    assert!(matches!(provider.add("n:8", by_n), Err(Error::TooManyActions { .. })));
    assert!(
        matches!(provider.act::<Value>("n:8,x:1"), Err(ActError::NotFound { .. })),
        "it was not registered"
    );
    finds_offers(&caller, "n:7,x:127", 1);
    assert!(caller.act::<Value>("n:7,x:1").is_ok());
    // An existing action can still be replaced.
    echo(&provider, "n:7", "second");
    assert_eq!(by(&caller.act::<Value>("n:7,x:1").unwrap()), "second");

    // The byte limit is the same as for any value in the node's map.
    let long = "y".repeat(150);
    let provider = join(&caller, pinned("m", &long));
    let added = (0..100).take_while(|n| provider.add(json!({"m": n}), by_n).is_ok()).count();
    assert!((1..8).contains(&added), "{added}");
    let refused = provider.add(json!({"m": added}), by_n);
    assert!(matches!(refused, Err(Error::ValueTooLarge { .. })), "{refused:?}");
    let last = json!({"m": added - 1, "x": format!("1{long}")});
    assert!(caller.wait_for(&last, LONG).is_ok(), "the last action within the limit is found");
    assert!(caller.act::<Value>(&last).is_ok());
}

/// A call isn't run if its caller has given up by the time a worker is free.
#[test]
fn expired_remote_calls_are_not_run() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    caller.call("a:1,n:1").tell().unwrap();
    gate.begun();
    let late = caller.act::<Value>("a:1,n:2,timeout$:200");
    assert!(matches!(late, Err(ActError::TimedOut { .. })), "{late:?}");
    until("it waits", || provider.stats().queue == 1);
    thread::sleep(ms(201)); // The provider counts from the arrival.
    gate.let_one_end();
    until("it was dropped", || provider.stats().requests_expired == 1);
    assert_eq!(gate.more_begun(), 0);
}

/// A handler's destructor is user code, so it must not run while the service holds a lock.
#[test]
fn a_handler_that_is_dropped_may_use_the_service() {
    let _others = with_others();
    let service = first(server());
    struct Uses(Service);
    impl Drop for Uses {
        fn drop(&mut self) {
            let _ = self.0.remove("other:1");
            echo(&self.0, "dropped:1", "dropped");
        }
    }
    let uses = Uses(service.clone());
    service.add("a:1", move |_: Value| Ok(json!({"by": uses.0.services().len()}))).unwrap();
    echo(&service, "a:1", "second");
    assert_eq!(by(&service.act::<Value>("dropped:1").unwrap()), "dropped");
    let uses = Uses(service.clone());
    service.add("b:1", move |_: Value| Ok(json!({"by": uses.0.services().len()}))).unwrap();
    service.remove("dropped:1").unwrap();
    service.remove("b:1").unwrap();
    assert_eq!(by(&service.act::<Value>("dropped:1").unwrap()), "dropped");
}

#[test]
fn expired_local_calls_are_not_run() {
    let _others = with_others();
    let service = first(Service::builder().workers(1));
    let gate = Gate::new(&service, "a:1");
    service.call("a:1,n:1").tell().unwrap();
    gate.begun();
    let late = service.act::<Value>("a:1,n:2,timeout$:20");
    assert!(matches!(late, Err(ActError::TimedOut { after, .. }) if after == ms(20)), "{late:?}");
    gate.let_one_end();
    service.call("a:1,n:3").tell().unwrap();
    assert_eq!(gate.begun()["n"], 3);
}

/// Handlers can see how much longer their caller will wait, for local, remote and nested calls.
#[test]
fn a_handler_knows_the_remaining_time_of_its_call() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server().workers(1));
    let left = || Context::current().map(|context| context.time_left().as_millis() as u64);
    provider.add("left:1", move |_: Value| Ok(json!({"left": left()}))).unwrap();
    let inner = provider.clone();
    let outer = move |_: Value| {
        let before = left();
        // This call has a timeout of its own.
        let inner: Value = inner.act("left:1,timeout$:5000")?;
        Ok(json!({"before": before, "inner": inner["left"], "after": left()}))
    };
    provider.add("outer:1", outer).unwrap();
    finds(&caller, "outer:1");
    assert!(Context::current().is_none());
    for service in [&caller, &provider] {
        let result: Value = service.act("left:1,timeout$:30000").unwrap();
        assert!((20_000..=30_000).contains(&result["left"].as_u64().unwrap()), "{result}");
        let result: Value = service.act("outer:1,timeout$:30000").unwrap();
        let times = ["before", "inner", "after"].map(|key| result[key].as_u64().unwrap());
        assert!(
            times[0] <= 30_000 && times[1] <= 5_000 && (5_000..=times[0]).contains(&times[2]),
            "{result}"
        );
    }
    assert!(Context::current().is_none());
    provider.close();
}

/// A handler can report that it did nothing. The call then moves to another provider, even if it is
/// not idempotent.
#[test]
fn calls_that_a_handler_did_not_begin_move() {
    let _others = with_others();
    let (caller, busy) = caller_and_provider(server());
    let failure =
        Failure::new("printer_busy", "the printer is busy").with_details(json!({"pages": 3}));
    let not_run = failure.clone().not_run();
    busy.add("print:1", move |_: Value| Err::<(), _>(not_run.clone())).unwrap();
    finds(&caller, "print:1");
    // Without another provider, the caller gets the error.
    let Err(ActError::Failed(only)) = caller.act::<Value>("print:1") else { panic!("it fails") };
    assert_eq!(
        (only.code(), only.message(), only.details()),
        ("printer_busy", "the printer is busy", failure.details())
    );
    // A call that has started doesn't fail over.
    busy.add("begun:1", move |_: Value| Err::<(), _>(failure.clone())).unwrap();
    let free = join(&caller, server());
    ["print:1", "begun:1"].iter().for_each(|pattern| echo(&free, pattern, "free"));
    finds_offers(&caller, "begun:1", 2);
    // Calls fail over from a local handler too.
    finds_offers(&busy, "begun:1", 2);
    for service in [&caller, &busy] {
        for _ in 0..20 {
            assert_eq!(by(&service.act::<Value>("print:1").unwrap()), "free");
        }
    }
    until("it is tried", || {
        caller.act::<Value>("begun:1").is_err_and(|error| error.code() == "printer_busy")
    });
}

/// serde_json parses objects with this key recursively, until the stack overflows.
#[test]
fn the_reserved_key_of_serde_json_is_refused() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let name = "$serde_json::private::RawValue";
    echo(&provider, "a:1", "it");
    echo(&caller, "here:1", "here");
    provider.add("give:1", move |_: Value| Ok(json!([{ name: "1" }]))).unwrap();
    finds(&caller, "give:1");
    for pattern in ["a:1", "here:1"] {
        let error = caller.act::<Value>((pattern, json!({"b": [{ name: "[1]" }]}))).unwrap_err();
        assert!(
            matches!(&error, ActError::InvalidMessage { problem, .. } if problem.contains(name)),
            "{error}"
        );
    }
    let error = caller.act::<Value>("give:1").unwrap_err();
    assert!(
        matches!(&error, ActError::InvalidResult { problem, .. } if problem.contains(name)),
        "{error}"
    );
    // Each level doubles the length, which gives about twenty levels.
    let mut text = "1".to_owned();
    while text.len() < 512 << 10 {
        text =
            format!("{}{{\"{name}\":{}}}{}", "[".repeat(125), Value::from(text), "]".repeat(125));
    }
    let mut client = Client::of(&provider);
    client.send_bytes(
        format!("{{\"id\":\"x\",\"kind\":\"act\",\"act\":{{\"a\":1,\"b\":{text}}}}}\n").as_bytes(),
    );
    assert_eq!(client.line().unwrap()["error"]["code"], "invalid_message");
    assert_eq!(by(&client.act("y", &json!({"a": 1}))["res"]), "it");
}

/// Each handler needs the other service, whose workers are all busy with calls to this one.
#[test]
fn services_that_call_each_other_do_not_deadlock() {
    let _others = with_others();
    let orders = first(server().workers(2));
    let stock = join(&orders, server().workers(2));
    let (to_stock, to_orders) = (orders.clone(), stock.clone());
    orders.add("cmd:order", move |_: Value| Ok(to_stock.act::<Value>("cmd:stock")?)).unwrap();
    stock.add("cmd:stock", move |_: Value| Ok(to_orders.act::<Value>("cmd:reserved")?)).unwrap();
    echo(&orders, "cmd:reserved", "orders");
    finds(&orders, "cmd:stock");
    finds(&stock, "cmd:reserved");
    std::thread::scope(|scope| {
        let calls = [(); 50].map(|()| scope.spawn(|| stock.act::<Value>("cmd:order").unwrap()));
        calls.into_iter().for_each(|call| assert_eq!(by(&call.join().unwrap()), "orders"));
    });
    // Each service has a handler that owns a handle to it.
    [orders, stock].iter().for_each(Service::close);
}

#[test]
fn a_handler_can_fail_with_a_string() {
    let service = grapevine_service::Service::builder().start().unwrap();
    service.add("a:1", |message: Value| Ok([message["id"].as_u64().ok_or("no id")?])).unwrap();
    assert_eq!(service.act::<Value>("a:1").unwrap_err().to_string(), "no id (act_execute)");
}

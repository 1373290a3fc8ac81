//! A service stops cleanly although its application and its callers keep working.

use std::thread;
use std::time::Instant;

use grapevine_cluster::{Error, Health};
use grapevine_service::{ActError, Context, Service};
use serde_json::{Value, json};

use crate::common::ms;
use crate::harness::{
    Client, Gate, LONG, by, caller_and_provider, echo, finds, finds_offers, first, join, request,
    server, until, with_others,
};

/// Adds an action that takes long enough for its calls to overlap.
fn add_work(service: &Service, pattern: &str) {
    let work = |_: Value| {
        thread::sleep(ms(20));
        Ok(json!({}))
    };
    service.add(pattern, work).unwrap();
}

/// Repeats an operation until it fails.
fn first_error<T, E>(operation: impl Fn(usize) -> Result<T, E>) -> E {
    let attempt = |number| {
        thread::sleep(ms(2));
        operation(number).err()
    };
    (0..1_000_000).find_map(attempt).unwrap()
}

#[test]
fn leave_ends_although_calls_keep_coming_in_both_directions() {
    let _others = with_others();
    let staying = first(server());
    let leaving = &join(&staying, server());
    add_work(&staying, "at:peer");
    add_work(leaving, "at:home");
    finds(leaving, "at:peer");
    let outsider = &first(Service::builder());
    outsider.client(&crate::harness::plain_addr(leaving).to_string(), "at:home").unwrap();
    let node = leaving.node();
    let topic = node.topic("news").unwrap();
    let shared = node.shared();
    thread::scope(|scope| {
        for message in ["at:peer", "at:peer", "at:home", "at:home"] {
            let act = move |_| leaving.act::<Value>(message);
            scope.spawn(move || assert_eq!(first_error(act), ActError::Stopped));
            scope.spawn(|| assert!(first_error(|_| outsider.act::<Value>("at:home")).is_not_run()));
        }
        let writers = [
            scope.spawn(|| first_error(|number| topic.publish(number))),
            scope.spawn(|| first_error(|number| node.set("own", number))),
            scope.spawn(|| first_error(|it| shared.set("shared", it)?.wait_replicated(LONG))),
        ];
        until("they work", || leaving.stats().requests > 8 && node.stats().messages_published > 0);
        let begun = Instant::now();
        leaving.leave(LONG).unwrap();
        assert!(begun.elapsed() < LONG / 4);
        for writer in writers {
            assert!(matches!(writer.join().unwrap(), Error::Stopped));
        }
    });
    assert_eq!(staying.node().value(node.addr(), "own"), node.value(node.addr(), "own"));
}

#[test]
fn handler_can_use_a_node_that_is_no_longer_ready() {
    let _others = with_others();
    let peer = first(server());
    let leaving = join(&peer, server());
    let gate = Gate::new(&peer, "step:wait");
    echo(&leaving, "step:home", "home");
    let handle = peer.clone();
    peer.add("step:back", move |_: Value| Ok(handle.act::<Value>("step:home")?)).unwrap();
    let handle = leaving.clone();
    let order = move |_: Value| {
        handle.act::<Value>("step:wait")?;
        handle.node().set("own", 1)?;
        handle.node().shared().set("shared", 1)?;
        handle.node().topic("news")?.publish(1)?;
        let context = Context::current().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| handle.act::<Value>("step:home").unwrap());
            scope.spawn(|| handle.call("step:home").context(&context).tell().unwrap());
        });
        assert_eq!(handle.act::<Value>("step:back").unwrap_err().code(), "act_not_found");
        Ok(handle.act::<Value>("step:home")?)
    };
    leaving.add("cmd:order", order).unwrap();
    finds(&peer, "cmd:order");
    finds(&leaving, "step:back");
    thread::scope(|scope| {
        let call = scope.spawn(|| peer.act::<Value>("cmd:order"));
        gate.begun();
        scope.spawn(|| leaving.node().leave(LONG).unwrap());
        finds_offers(&peer, "step:home", 0);
        assert_eq!(leaving.node().health(), Health::Leaving);
        gate.open();
        assert_eq!(by(&call.join().unwrap().unwrap()), "home");
    });
    peer.close();
}

#[test]
fn queued_calls_fail_over_while_a_handler_finishes() {
    let _others = with_others();
    let (caller, draining) = caller_and_provider(server().workers(1));
    let gate = Gate::named(&draining, "a:1", "draining");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        let running = scope.spawn(|| caller.act::<Value>("a:1"));
        gate.begun();
        let queued = [&caller, &draining].map(|from| scope.spawn(|| from.act::<Value>("a:1")));
        until("they wait", || draining.stats().queue == 2);
        let other = join(&caller, server());
        echo(&other, "a:1", "other");
        finds_offers(&caller, "a:1", 2);
        until("both know the other", || draining.services().len() == 2);
        scope.spawn(|| assert!(draining.drain(LONG)));
        for call in queued {
            assert_eq!(by(&call.join().unwrap().unwrap()), "other");
        }
        assert!(draining.node().health().is_ready());
        gate.open();
        assert_eq!(by(&running.join().unwrap().unwrap()), "draining");
    });
}

#[test]
fn unread_calls_fail_over_but_accepted_messages_stay() {
    let _others = with_others();
    let service = first(server());
    let inbox = service.inbox(8);
    inbox.add("a:1", None).unwrap();
    let mut client = Client::of(&service);
    client.send(&request("running", &json!({"a": 1})));
    let running = inbox.recv_timeout(LONG).unwrap();
    client.send(&request("unread", &json!({"a": 1})));
    service.call("a:1,kind:message").tell().unwrap();
    until("they wait", || inbox.waiting() == 3);
    thread::scope(|scope| {
        scope.spawn(|| assert!(service.drain(LONG)));
        let refusal = client.line().unwrap();
        assert!(refusal["id"] == "unread" && refusal["not_run"] == true, "{refusal}");
        let message = inbox.recv_timeout(LONG).unwrap();
        assert!(message.message.get().contains("message"));
        for call in [running, message] {
            assert!(inbox.answer(call.context.id(), Ok(call.message)));
        }
        drop(client);
    });
}

#[test]
fn handler_that_keeps_sending_itself_messages_does_not_hold_up_a_drain() {
    let _others = with_others();
    let service = first(server());
    let handle = service.clone();
    service.add("cmd:tick", move |_: Value| Ok(handle.call("cmd:tick").tell()?)).unwrap();
    service.call("cmd:tick").tell().unwrap();
    assert!(service.drain(LONG));
}

#[test]
fn dropped_service_lets_its_handlers_finish() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let gate = Gate::new(&provider, "a:1");
    finds(&caller, "a:1");
    thread::scope(|scope| {
        let call = scope.spawn(|| caller.act::<Value>("a:1"));
        gate.begun();
        scope.spawn(move || drop(provider));
        // Even a service that closes at once sends the answers of the next moment.
        thread::sleep(ms(1_000));
        gate.open();
        call.join().unwrap().unwrap();
    });
}

#[test]
fn handler_may_make_its_own_node_leave() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let node = provider.node().clone();
    provider.add("cmd:quit", move |_: Value| Ok(node.leave(LONG)?)).unwrap();
    finds(&caller, "cmd:quit");
    caller.call("cmd:quit").timeout(LONG / 2).send::<Value>().unwrap();
}

#[test]
fn handler_of_a_call_to_all_drains_the_other_calls_but_not_its_own() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let other = Gate::new(&provider, "cmd:other");
    provider.call("cmd:other").tell().unwrap();
    let handle = provider.clone();
    let quit = move |_: Value| {
        let is_drained_early = handle.drain(ms(50));
        other.let_one_end();
        Ok([is_drained_early, handle.drain(LONG / 2)])
    };
    provider.add("cmd:quit", quit).unwrap();
    finds(&caller, "cmd:quit");
    let answers = caller.call("cmd:quit").timeout(LONG).act_all::<Value>().unwrap();
    provider.close();
    assert_eq!(answers[0].result, Ok(json!([false, true])));
}

#[test]
fn message_that_outlives_its_sender_can_send_another() {
    let _others = with_others();
    let service = first(server());
    let inbox = service.inbox(8);
    inbox.add("a:1", None).unwrap();
    service.call("a:1").tell().unwrap();
    service.node().begin_leaving();
    for _ in 0..2 {
        let call = inbox.recv_timeout(LONG).unwrap();
        service.call("a:1").context(&call.context).tell().unwrap();
        inbox.answer(call.context.id(), Ok(call.message));
        // Gives the call's thread time to end.
        thread::sleep(ms(50));
    }
}

#[test]
fn queued_call_to_all_stays_while_others_are_given_back() {
    let _others = with_others();
    let service = first(server().workers(1));
    let gate = Gate::new(&service, "a:1");
    service.call("a:1").tell().unwrap();
    thread::scope(|scope| {
        let to_all = scope.spawn(|| service.call("a:1").act_all::<Value>());
        let ordinary = scope.spawn(|| service.act::<Value>("a:1"));
        until("they wait", || service.stats().queue == 2);
        scope.spawn(|| assert!(service.drain(LONG)));
        assert_eq!(ordinary.join().unwrap(), Err(ActError::Stopped));
        drop(gate);
        assert!(to_all.join().unwrap().unwrap()[0].result.is_ok());
    });
}

#[test]
fn calls_without_a_context_stay_queued_until_the_earlier_handlers_end() {
    let _others = with_others();
    let service = first(server().workers(1));
    let [outer, inner] = ["step:outer", "step:inner"].map(|it| Gate::new(&service, it));
    service.call("step:outer").tell().unwrap();
    service.call("step:inner").tell().unwrap();
    inner.begun();
    thread::scope(|scope| {
        let calls = [(); 2].map(|()| scope.spawn(|| service.act::<Value>("step:inner")));
        let mut client = Client::of(&service);
        client.send(&request("new", &json!({"step": "inner"})));
        until("three wait", || service.stats().queue == 3);
        scope.spawn(|| assert!(service.drain(LONG)));
        assert_eq!(client.line().unwrap()["not_run"], true);
        until("two wait", || service.stats().queue == 2);
        inner.let_one_end();
        inner.begun();
        outer.open();
        until("none waits", || service.stats().queue == 0);
        inner.open();
        let errors: Vec<_> = calls.into_iter().filter_map(|it| it.join().unwrap().err()).collect();
        assert_eq!(errors, [ActError::Stopped]);
    });
}

#[test]
fn handler_that_starts_early_in_a_drain_can_call_without_a_context() {
    let _others = with_others();
    let service = first(server());
    let [before, during] = ["step:before", "step:during"].map(|it| Gate::new(&service, it));
    add_work(&service, "step:inner");
    thread::scope(|scope| {
        let earlier = scope.spawn(|| service.act::<Value>("step:before"));
        before.begun();
        service.node().begin_leaving();
        service.call("step:during").tell().unwrap();
        before.open();
        earlier.join().unwrap().unwrap();
    });
    for _ in 0..2 {
        service.act::<Value>("step:inner").unwrap();
    }
    during.open();
}

#[test]
#[ignore = "slow"]
fn dropped_service_waits_longer_than_a_call_can_take_but_not_forever() {
    let _others = with_others();
    let service = first(server());
    let _hung = Gate::new(&service, "a:1");
    service.call("a:1").tell().unwrap();
    let begun = Instant::now();
    drop(service);
    assert!((ms(25_000)..ms(50_000)).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

//! Inboxes and the events of a service in an `epoll` loop, both edge-triggered and level-triggered.

use std::thread;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::{RecvTimeoutError, TryRecvError};
use grapevine_service::{Service, ServiceEvent};

use crate::common::event_loop::{EDGE, EventLoop, LEVEL, ROUNDS, drain, for_each_seed};
use crate::harness::{LONG, with_others};

#[test]
fn inbox_delivers_every_call_and_its_end() {
    let _others = with_others();
    for_each_seed(|rng, trigger, what| {
        let service = Service::builder().start().unwrap();
        let inbox = service.inbox(rng.usize(1..4)).pollable().unwrap();
        inbox.add("cmd:echo", None).unwrap();
        let event_loop = EventLoop::new(&inbox, trigger);
        let answer_all = || loop {
            match inbox.recv_timeout(Duration::ZERO) {
                Ok(call) => _ = inbox.answer(call.context.id(), Ok(call.message)),
                Err(error) => return error,
            }
        };
        event_loop.settle(what, || _ = answer_all());

        let make_calls = |mut rng: Rng| {
            for _ in 0..ROUNDS {
                // Some calls expire before they are read, which empties the queue from outside.
                let is_impatient = rng.bool();
                let timeout = if is_impatient { Duration::from_micros(50) } else { LONG };
                let outcome = service.call("cmd:echo").timeout(timeout).send::<serde_json::Value>();
                if let Err(error) = outcome {
                    assert!(is_impatient || error.code() == "overloaded", "{what}: {error}");
                }
            }
        };
        let callers = [rng.fork(), rng.fork(), rng.fork()];
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::scope(|scope| {
                    for rng in callers {
                        scope.spawn(|| make_calls(rng));
                    }
                });
                service.close();
            });
            event_loop.run(what, || answer_all() == RecvTimeoutError::Disconnected);
        });
    });
}

#[test]
fn service_events_deliver_every_offer_and_their_end() {
    let _others = with_others();
    for trigger in [EDGE, LEVEL] {
        let provider = Service::builder().listen("127.0.0.1:0").start().unwrap();
        let observer = Service::builder().start().unwrap();
        observer.node().join([provider.node().addr()], LONG).unwrap();
        let events = observer.subscribe().pollable().unwrap();
        let event_loop = EventLoop::new(&events, trigger);
        let mut reader = Rng::with_seed(0);
        for count in 1..=5 {
            provider.add(format!("cmd:{count}"), |message: serde_json::Value| Ok(message)).unwrap();
            let is_latest = |event: &ServiceEvent| {
                matches!(event, ServiceEvent::Offered(info) | ServiceEvent::Changed(info)
                    if info.patterns.len() == count)
            };
            event_loop.run("an offer", || drain!(events, reader).iter().any(is_latest));
            event_loop.settle("after an offer", || _ = drain!(events, reader));
        }

        observer.close();
        event_loop.run("the end", || {
            drain!(events, reader);
            matches!(events.try_recv(), Err(TryRecvError::Disconnected))
        });
    }
}

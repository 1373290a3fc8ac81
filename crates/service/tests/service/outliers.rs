//! Providers and workers that fail or hang, among others that work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use grapevine_service::{Failure, Service};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::common::ms;
use crate::harness::{Gate, LONG, echo, finds_offers, first, join, server, until, with_others};

/// A handler that counts its calls, and fails while it is broken.
#[derive(Default)]
struct Handler {
    calls: AtomicUsize,
    is_broken: AtomicBool,
}

impl Handler {
    fn add(service: &Service, pattern: &str, is_broken: bool) -> Arc<Handler> {
        let handler = Arc::new(Handler { is_broken: is_broken.into(), ..Handler::default() });
        let own = handler.clone();
        service.add(pattern, move |_: Value| own.run()).unwrap();
        handler
    }

    fn run(&self) -> Result<(), Failure> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        if self.is_broken.load(Ordering::SeqCst) {
            return Err(Failure::new("down", "the database is down"));
        }
        Ok(())
    }

    fn take_calls(&self) -> usize {
        self.calls.swap(0, Ordering::SeqCst)
    }
}

fn failures(caller: &Service, message: &str, calls: usize) -> usize {
    (0..calls).filter(|_| caller.act::<Value>(message).is_err()).count()
}

#[test]
fn a_provider_that_fails_is_ejected_for_that_pattern_until_it_recovers() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers = [(); 3].map(|()| join(&caller, server()));
    let other = providers.each_ref().map(|provider| Handler::add(provider, "b:1", false));
    let broken = Handler::add(&providers[0], "a:1", true);
    echo(&providers[1], "a:1", "");
    echo(&providers[2], "a:1", "");
    finds_offers(&caller, "a:1", 3);

    assert!(failures(&caller, "a:1", 600) < 40);
    let stats = caller.stats();
    let ejected: Vec<_> = stats.providers.iter().flat_map(|it| &it.ejected).collect();
    assert_eq!((stats.ejections, ejected), (1, vec![&"a:1".parse().unwrap()]));
    assert_eq!(failures(&caller, "b:1", 150), 0);
    assert!(other[0].take_calls() > 15);

    broken.is_broken.store(false, Ordering::SeqCst);
    broken.take_calls();
    until("it gets its share again", || {
        assert_eq!(failures(&caller, "a:1", 60), 0);
        broken.take_calls() > 5
    });
}

#[test]
fn errors_of_all_providers_eject_nobody() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers = [(); 2].map(|()| join(&caller, server()));
    let handlers = providers.each_ref().map(|provider| Handler::add(provider, "a:1", true));
    finds_offers(&caller, "a:1", 2);
    assert_eq!(failures(&caller, "a:1", 200), 200);
    assert_eq!(caller.stats().ejections, 0);
    assert!(handlers.iter().all(|handler| handler.take_calls() > 50));
}

#[test]
fn a_broken_action_of_the_caller_itself_loses_its_preference() {
    let _others = with_others();
    let caller = first(server());
    let provider = join(&caller, server());
    let own = Handler::add(&caller, "a:1", false);
    echo(&provider, "a:1", "");
    finds_offers(&caller, "a:1", 2);
    assert_eq!((failures(&caller, "a:1", 100), own.take_calls()), (0, 100));
    own.is_broken.store(true, Ordering::SeqCst);
    assert!(failures(&caller, "a:1", 400) < 60);
}

#[test]
fn shards_leave_a_provider_that_hangs() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers = [(); 2].map(|()| join(&caller, server()));
    let _hung = Gate::new(&providers[0], "a:1");
    echo(&providers[1], "a:1", "");
    // Answers to another pattern keep the connection from counting as silent.
    echo(&providers[0], "b:1", "");
    finds_offers(&caller, "a:1", 2);
    finds_offers(&caller, "b:1", 1);
    let fails = |key: &u32| {
        caller.act::<Value>("b:1").unwrap();
        caller.call("a:1").shard(key.to_string()).timeout(ms(100)).send::<Value>().is_err()
    };
    assert!((0..200).filter(fails).count() < 50);
}

#[test]
fn a_worker_that_fails_is_ejected() {
    let _others = with_others();
    let service = first(Service::builder());
    let handlers = [true, false, false]
        .map(|is_broken| Handler { is_broken: is_broken.into(), ..Handler::default() });
    let inboxes = [(); 3].map(|()| service.inbox(8));
    let failed = thread::scope(|scope| {
        for (inbox, handler) in inboxes.iter().zip(&handlers) {
            inbox.add("a:1", None).unwrap();
            scope.spawn(|| {
                while let Ok(call) = inbox.recv_timeout(LONG) {
                    let answer = handler.run().map(|()| RawValue::NULL.to_owned());
                    inbox.answer(call.context.id(), answer);
                }
            });
        }
        let failed = failures(&service, "a:1", 300);
        service.close();
        failed
    });
    assert!(failed < 30, "{failed}");
}

#[test]
fn a_handler_that_hangs_takes_no_threads_from_other_actions() {
    let _others = with_others();
    let caller = first(Service::builder());
    let provider = join(&caller, server().workers(1));
    let hung = Gate::new(&provider, "a:1");
    echo(&provider, "b:1", "");
    finds_offers(&caller, "b:1", 1);
    caller.call("a:1").tell().unwrap();
    hung.begun();
    caller.act::<Value>("b:1").unwrap();
    provider.act::<Value>("b:1").unwrap();
}

#[test]
fn errors_of_sharded_calls_eject_nobody() {
    let _others = with_others();
    let caller = first(Service::builder());
    let providers = [(); 2].map(|()| join(&caller, server()));
    for provider in &providers {
        let handler = |message: Value| match message.get("bad") {
            Some(_) => Err(Failure::new("bad", "this key is bad")),
            None => Ok(()),
        };
        provider.add("a:1", handler).unwrap();
    }
    finds_offers(&caller, "a:1", 2);
    for _ in 0..100 {
        caller.act::<Value>("a:1").unwrap();
        caller.call("a:1,bad:1").shard("key").send::<Value>().unwrap_err();
    }
    assert_eq!(caller.stats().ejections, 0);
}

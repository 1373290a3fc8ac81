//! Failover to other providers, and backoff from providers that fail.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use grapevine_service::{ActError, ProviderStats, Service};
use serde_json::{Value, json};

use crate::common::{ms, secs};
use crate::harness::{
    Fake, Gate, LONG, SetOnDrop, Unresponsive, alert, by, echo, finds, finds_offers, first, join,
    plain_addr, refusing, server, until, with_others,
};

/// Starts a caller without other members.
fn caller() -> Service {
    first(Service::builder())
}

/// A provider that answers.
fn good() -> Fake {
    Fake::start(|line| line.answer(&json!({"by": "good"})))
}

/// A provider that closes the connection instead.
fn broken() -> Fake {
    Fake::start(|_| false)
}

fn provider(caller: &Service, addr: &str) -> ProviderStats {
    caller.stats().providers.into_iter().find(|provider| provider.addr == addr).unwrap()
}

fn lost(result: &Result<Value, ActError>) {
    assert!(matches!(result, Err(ActError::ConnectionLost { .. })), "{result:?}");
}

#[test]
fn calls_move_from_an_unreachable_provider_which_gets_a_backoff() {
    let _others = with_others();
    let caller = caller();
    let ((_socket, gone), good) = (refusing(), good());
    caller.client(&gone, "a:1").unwrap();
    caller.client(&good.addr(), "a:1").unwrap();
    let (mut calls, mut begun) = (0, Instant::now());
    until("it was tried", || {
        calls += 1;
        begun = Instant::now();
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "good");
        provider(&caller, &gone).unanswered == 1
    });
    let stats = provider(&caller, &gone);
    // The backoff is one second, of which some has passed.
    assert!(stats.backoff <= secs(1) && stats.backoff + begun.elapsed() >= secs(1), "{stats:?}");
    assert_eq!((stats.calls, stats.connections, stats.in_flight), (0, 0, 0));
    assert_eq!((caller.stats().failovers, caller.stats().call_errors), (1, 0));
    assert_eq!(good.requests().len(), calls);
    // Calls that expect no answer behave the same.
    until("it was tried again", || {
        caller.call("a:1").tell().unwrap();
        provider(&caller, &gone).unanswered == 2
    });
    // The second backoff is one second, too. The third one is two.
    until("it was tried once more", || {
        begun = Instant::now();
        caller.act::<Value>("a:1").unwrap();
        provider(&caller, &gone).unanswered == 3
    });
    let backoff = provider(&caller, &gone).backoff;
    assert!(backoff <= secs(2) && backoff + begun.elapsed() >= secs(2), "{backoff:?}");
}

#[test]
fn errors_list_all_providers_that_were_tried() {
    let _others = with_others();
    let caller = caller();
    let sockets = [refusing(), refusing()];
    for (_, addr) in &sockets {
        caller.client(addr, "a:1").unwrap();
    }
    for _ in 0..3 {
        let error = caller.act::<Value>("a:1").unwrap_err();
        let ActError::Unreachable { problems, .. } = &error else { panic!("{error}") };
        assert_eq!(
            problems.len(),
            2,
            "without other providers, the backoff does not apply: {error}"
        );
        assert!(sockets.iter().all(|(_, addr)| error.to_string().contains(addr)), "{error}");
    }
    assert!(matches!(caller.call("a:1").tell(), Err(ActError::Unreachable { .. })));
    assert!(matches!(
        caller.call("a:1").shard("k").send::<Value>(),
        Err(ActError::Unreachable { .. })
    ));
    caller.client("name.invalid:1", "b:1").unwrap();
    assert!(matches!(caller.act::<Value>("b:1"), Err(ActError::Unreachable { .. })));
    assert_eq!(caller.stats().failovers, 5, "once for each call with a second provider");
}

#[test]
fn a_connection_that_broke_before_a_call_is_opened_again() {
    let _others = with_others();
    let caller = caller();
    let fake = good();
    caller.client(&fake.addr(), "a:1").unwrap();
    for n in 1..=3 {
        assert!(caller.act::<Value>("a:1").is_ok());
        assert_eq!(fake.connections(), n);
        fake.hang_up();
        until("it is noticed", || provider(&caller, &fake.addr()).connections == 0);
    }
    assert_eq!(provider(&caller, &fake.addr()).unanswered, 0);
}

#[test]
fn only_idempotent_calls_are_repeated() {
    let _others = with_others();
    let caller = caller();
    let (broken, good) = (broken(), good());
    caller.client(&broken.addr(), "a:1").unwrap();
    lost(&caller.act("a:1"));
    assert_eq!(broken.requests().len(), 1);
    assert_eq!(caller.stats().failovers, 0);
    // The call is retried once on the same provider, which may have restarted.
    lost(&caller.call("a:1").idempotent().send());
    assert_eq!(broken.requests().len(), 3);
    assert_eq!(caller.stats().failovers, 1);
    caller.client(&good.addr(), "a:1").unwrap();
    until("it is tried", || {
        assert_eq!(by(&caller.call("a:1").idempotent().send::<Value>().unwrap()), "good");
        broken.requests().len() > 3
    });
    let ids: Vec<String> =
        broken.requests().iter().map(|request| request["id"].to_string()).collect();
    assert!(ids.iter().all(|id| ids.iter().filter(|other| *other == id).count() == 1), "{ids:?}");
}

#[test]
fn a_provider_that_was_restarted_gets_the_repeated_call() {
    let _others = with_others();
    let caller = caller();
    let times = AtomicUsize::new(0);
    let once_broken = Fake::start(move |line| {
        times.fetch_add(1, Ordering::SeqCst) > 0 && line.answer(&json!({"by": "it"}))
    });
    caller.client(&once_broken.addr(), "a:1").unwrap();
    assert_eq!(by(&caller.call("a:1").idempotent().send::<Value>().unwrap()), "it");
    assert_eq!((once_broken.requests().len(), once_broken.connections()), (2, 2));
    assert_eq!(provider(&caller, &once_broken.addr()).backoff, Duration::ZERO, "it answered");
}

#[test]
fn a_failing_provider_is_tried_again_after_its_backoff() {
    let _others = with_others();
    let caller = caller();
    let (broken, good) = (broken(), good());
    caller.client(&broken.addr(), "a:1").unwrap();
    caller.client(&good.addr(), "a:1").unwrap();
    let call = || caller.call("a:1").idempotent().send::<Value>();
    let mut begun = Instant::now();
    until("it fails", || {
        begun = Instant::now();
        call().is_ok() && broken.requests().len() == 1
    });
    // Without a backoff, half of the calls would go there.
    until("it is tried again", || call().is_ok() && broken.requests().len() > 1);
    assert!(begun.elapsed() >= secs(1), "{:?}", begun.elapsed());
    drop(good);
    // Without another provider, the backoff does not apply.
    let before = broken.requests().len();
    lost(&call());
    assert!(broken.requests().len() > before);
}

#[test]
fn a_provider_that_does_not_answer_three_times_gets_a_backoff() {
    let _others = with_others();
    let caller = caller();
    let (silent, good) = (Fake::start(|_| true), good());
    caller.client(&silent.addr(), "a:1").unwrap();
    let mut begun = Instant::now();
    // Calls that time out while connecting do not count.
    until("three calls are not answered", || {
        assert_eq!(provider(&caller, &silent.addr()).backoff, Duration::ZERO);
        begun = Instant::now();
        let result = caller.act::<Value>("a:1,timeout$:20");
        assert!(
            matches!(result, Err(ActError::TimedOut { .. })),
            "a call that was sent is not moved: {result:?}"
        );
        provider(&caller, &silent.addr()).unanswered == 3
    });
    let backoff = provider(&caller, &silent.addr()).backoff;
    assert!(backoff > Duration::ZERO || begun.elapsed() > secs(1));
    caller.client(&good.addr(), "a:1").unwrap();
    for _ in 0..20 {
        let sent = begun.elapsed();
        let result = caller.act::<Value>("a:1,timeout$:5000");
        // The provider is tried again after a second.
        assert!(result.is_ok() || sent > secs(1) / 2, "{result:?}");
    }
}

/// The refusal says that nothing was run, so the call may move.
#[test]
fn calls_move_from_providers_that_refuse_to_run_them() {
    let _others = with_others();
    let service = caller();
    for (code, cmd) in [("act_not_found", "x:1"), ("overloaded", "y:1")] {
        let (refusing, good) = (Fake::start(move |line| line.refuse_unrun(code)), good());
        service.client(&refusing.addr(), cmd).unwrap();
        let error = service.act::<Value>(cmd).unwrap_err();
        assert_eq!(error.code(), code, "{error}");
        let with_default = service.call(cmd).default(json!({"by": "default"})).send::<Value>();
        assert_eq!(with_default.is_ok(), code == "act_not_found", "{with_default:?}");
        service.client(&good.addr(), cmd).unwrap();
        let before = refusing.requests().len();
        until("it is passed over", || {
            assert_eq!(by(&service.act::<Value>(cmd).unwrap()), "good");
            refusing.requests().len() > before + 3
        });
        // The provider answers, so it gets no backoff.
        assert_eq!(provider(&service, &refusing.addr()).backoff, Duration::ZERO);
        assert_eq!(provider(&service, &refusing.addr()).unanswered, 0);
    }
    // Seneca servers don't report that nothing was run, and their handlers may pass on another
    // service's error.
    for (code, cmd) in [("act_not_found", "v:1"), ("overloaded", "w:1")] {
        let (refusing, good) = (Fake::start(move |line| line.refuse(code)), good());
        service.client(&refusing.addr(), cmd).unwrap();
        for idempotent in [false, true] {
            let call =
                || if idempotent { service.call(cmd).idempotent() } else { service.call(cmd) };
            assert_eq!(call().send::<Value>().unwrap_err().code(), code);
            let with_default = call().default(json!({"by": "default"})).send::<Value>();
            assert!(
                matches!(with_default, Err(ActError::Failed(_))),
                "it may have been run: {with_default:?}"
            );
        }
        service.client(&good.addr(), cmd).unwrap();
        let mut refused = false;
        until("it is not passed over", || {
            assert_eq!(by(&service.call(cmd).idempotent().send::<Value>().unwrap()), "good");
            refused = refused || service.act::<Value>(cmd).is_err_and(|error| error.code() == code);
            refused
        });
    }
    // If one provider doesn't know the action, the other provider's error is returned.
    let busy = Fake::start(|line| line.refuse_unrun("overloaded"));
    let ignorant = Fake::start(|line| line.refuse_unrun("act_not_found"));
    [&busy, &ignorant].iter().for_each(|fake| service.client(&fake.addr(), "z:1").unwrap());
    for _ in 0..10 {
        let error = service.call("z:1").default(json!({})).send::<Value>().unwrap_err();
        assert!(matches!(error, ActError::Overloaded { addr, .. } if addr == busy.addr()));
    }
    // Any other error comes from the action itself.
    let service = caller();
    let failing = [(); 2].map(|()| Fake::start(|line| line.refuse("shelf_empty")));
    failing.iter().for_each(|fake| service.client(&fake.addr(), "a:1").unwrap());
    let error = service.call("a:1").idempotent().send::<Value>().unwrap_err();
    assert_eq!(error.code(), "shelf_empty");
    assert_eq!(failing.iter().map(|fake| fake.requests().len()).sum::<usize>(), 1);
}

#[test]
fn moving_does_not_extend_the_timeout_of_a_call() {
    let _others = with_others();
    let caller = first(Service::builder().connect_timeout(secs(30)));
    let Some(unresponsive) = Unresponsive::start() else { return };
    let good = good();
    caller.client(&unresponsive.addr(), "a:1").unwrap();
    caller.client(&good.addr(), "b:1").unwrap();
    let begun = Instant::now();
    let error = caller.call("a:1").idempotent().timeout(ms(200)).send::<Value>().unwrap_err();
    assert!(matches!(error, ActError::TimedOut { .. }), "{error}");
    assert!(begun.elapsed() < secs(10), "{:?}", begun.elapsed());
}

/// Of two pending calls to a failed node, the idempotent one fails over and the other keeps
/// waiting.
#[test]
fn when_a_node_fails_its_calls_move() {
    let _others = with_others();
    let caller = Service::builder().gossip(alert()).start().unwrap();
    let start = || server().gossip(alert().seed(caller.node().addr())).start().unwrap();
    let (failing, lasting) = (start(), start());
    let gate = Gate::named(&failing, "a:1", "failing");
    finds_offers(&caller, "a:1", 1);
    thread::scope(|scope| {
        let once = scope.spawn(|| caller.act::<Value>("a:1,n:1").unwrap());
        gate.begun();
        let repeated = scope.spawn(|| caller.call("a:1,n:2").idempotent().send::<Value>().unwrap());
        gate.begun();
        echo(&lasting, "a:1", "lasting");
        finds_offers(&caller, "a:1", 2);
        failing.node().stop();
        assert_eq!(by(&repeated.join().unwrap()), "lasting");
        assert!(!once.is_finished());
        gate.open();
        assert_eq!(by(&once.join().unwrap()), "failing");
    });
    // The failed provider is removed afterwards.
    until("it is gone", || caller.stats().providers.len() == 1);
}

#[test]
fn idempotent_calls_move_when_a_node_fails_after_withdrawing() {
    let _others = with_others();
    let caller = Service::builder().gossip(alert()).start().unwrap();
    let failing = server().gossip(alert().seed(caller.node().addr())).start().unwrap();
    let gate = Gate::new(&failing, "a:1");
    finds_offers(&caller, "a:1", 1);
    thread::scope(|scope| {
        let call = scope.spawn(|| caller.call("a:1").idempotent().send::<Value>());
        gate.begun();
        echo(&caller, "a:1", "caller");
        failing.remove("a:1").unwrap();
        until("it has withdrawn", || caller.stats().providers.is_empty());
        failing.node().stop();
        assert_eq!(by(&call.join().unwrap().unwrap()), "caller");
    });
}

/// Providers are replaced during a stream of idempotent calls, and none of the calls fails.
#[test]
fn a_stream_of_calls_survives_restarts() {
    let _others = with_others();
    let caller = first(Service::builder());
    let mut providers: Vec<Service> = (0..3).map(|_| join(&caller, server())).collect();
    providers.iter().for_each(|provider| echo(provider, "a:1", "one"));
    finds_offers(&caller, "a:1", 3);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let calling = SetOnDrop(&ended);
        let callers: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let mut calls = 0;
                    while !ended.load(Ordering::SeqCst) {
                        caller.call("a:1").idempotent().send::<Value>().unwrap();
                        calls += 1;
                    }
                    calls
                })
            })
            .collect();
        for _ in 0..6 {
            let before = caller.stats().calls;
            until("calls are made", || caller.stats().calls > before + 100);
            // The provider does not leave the cluster first. Its listener closes.
            drop(providers.remove(0));
            let provider = join(&caller, server());
            echo(&provider, "a:1", "one");
            let addr = provider.local_addr().unwrap().to_string();
            until("the next one is found", || {
                caller.services().iter().any(|info| info.addr == addr)
            });
            providers.push(provider);
        }
        drop(calling);
        let calls: usize = callers.into_iter().map(|caller| caller.join().unwrap()).sum();
        assert!(calls > 600, "{calls}");
    });
    assert_eq!(caller.stats().call_errors, 0);
}

/// The former address of a restarted program may lead back to itself.
#[test]
fn a_call_that_returns_to_its_sender_moves() {
    let _others = with_others();
    let service = first(server());
    let good = good();
    service.client(&plain_addr(&service).to_string(), "a:1").unwrap();
    let error = service.act::<Value>("a:1").unwrap_err();
    assert_eq!(error.code(), "own_message", "{error}");
    service.client(&good.addr(), "a:1").unwrap();
    for _ in 0..10 {
        assert_eq!(by(&service.act::<Value>("a:1").unwrap()), "good");
    }
}

/// An unreachable member must not use up the other members' time.
#[test]
fn message_to_all_is_valid_at_each_provider() {
    let _others = with_others();
    let caller = first(Service::builder());
    let Some(unresponsive) = Unresponsive::start() else { return };
    let later = Fake::start(|_| true);
    // Providers are listed in the order of their addresses, and letters follow digits.
    let later_addr = later.addr().replace("127.0.0.1", "localhost");
    for addr in [unresponsive.addr(), later_addr] {
        caller.client(&addr, "a:1").unwrap();
    }
    let error = caller.call("a:1").timeout(ms(5_000)).tell_all().unwrap_err();
    assert_eq!((error.code(), &error.details().unwrap()["sent"]), ("incomplete", &json!(1)));
    until("it arrives", || !later.requests().is_empty());
    assert_eq!(later.requests()[0]["timeout"], 5_000);
}

#[test]
fn keys_of_a_provider_in_backoff_go_to_the_next_one() {
    let _others = with_others();
    let caller = first(Service::builder());
    let Some(unresponsive) = Unresponsive::start() else { return };
    let good = Fake::start(|line| line.answer(&json!({})));
    for addr in [unresponsive.addr(), good.addr()] {
        caller.client(&addr, "a:1").unwrap();
    }
    for key in 0..200 {
        caller.call("a:1").shard(key.to_string()).send::<Value>().unwrap();
    }
    // About 100 keys belong to it. Each would wait for a connection.
    let stats = caller.stats();
    let gone =
        stats.providers.iter().find(|provider| provider.addr == unresponsive.addr()).unwrap();
    assert!((1..20).contains(&gone.unanswered), "{gone:?}");
}

#[test]
fn an_idempotent_call_that_may_have_run_never_claims_otherwise() {
    let _others = with_others();
    let caller = first(Service::builder());
    let provider = join(&caller, server());
    let inbox = provider.inbox(1);
    inbox.add("a:1", None).unwrap();
    finds(&caller, "a:1");
    let refuse = |_: Value| Err::<(), _>(grapevine_service::Failure::new("busy", "busy").not_run());
    caller.add("a:1", refuse).unwrap();
    let error = thread::scope(|scope| {
        // The worker dies after it has read the call.
        scope.spawn(move || inbox.recv_timeout(LONG).unwrap());
        caller.call("a:1").idempotent().send::<Value>().unwrap_err()
    });
    assert_eq!((error.code(), error.is_not_run()), ("connection_lost", false));
}

//! Service discovery. Services are found by gossip, and removed when their node fails, leaves,
//! closes, or restarts with other patterns. Changes are reported in order.

use std::net::{TcpListener, UdpSocket};
use std::time::Instant;

use grapevine_cluster::{Builder, Error, MemberFilter, MemberState, Subscription};
use grapevine_service::{ActError, Pattern, Service, ServiceEvent, ServiceInfo};
use serde_json::Value;

use crate::common::{ms, secs, skip};
use crate::harness::{
    LONG, alert, by, caller_and_provider, calm, echo, finds, finds_offers, first, join, server,
    until, with_others,
};

/// Returns the next event as a word, with the address and the patterns of the service.
fn next(events: &Subscription<ServiceEvent>) -> (&'static str, String, String) {
    let (word, info) = match events.recv_timeout(LONG).expect("an event") {
        ServiceEvent::Offered(info) => ("offered", info),
        ServiceEvent::Changed(info) => ("changed", info),
        ServiceEvent::Withdrawn(info) => ("withdrawn", info),
        other => panic!("{other:?}"),
    };
    let patterns: Vec<String> = info.patterns.iter().map(Pattern::to_string).collect();
    (word, info.addr, patterns.join(" "))
}

fn addr(service: &Service) -> String {
    service.local_addr().unwrap().to_string()
}

#[test]
fn every_change_is_reported_in_order() {
    let _others = with_others();
    let caller = first(Service::builder());
    let events = caller.subscribe();
    let provider = join(&caller, server());
    let addr = addr(&provider);
    let event = |word, patterns: &str| (word, addr.clone(), patterns.to_owned());
    echo(&provider, "b:1", "b");
    assert_eq!(next(&events), event("offered", "b:1"));
    echo(&provider, "a:*", "a");
    assert_eq!(next(&events), event("changed", "a:* b:1"));
    let peer = Some(provider.node().addr());
    let patterns: Vec<Pattern> = ["a:*", "b:1"].map(|pattern| pattern.parse().unwrap()).into();
    let listed = |service: &Service| -> Vec<(Option<_>, String, Vec<Pattern>)> {
        service
            .services()
            .into_iter()
            .map(|info: ServiceInfo| (info.peer, info.addr, info.patterns))
            .collect()
    };
    for service in [&caller, &provider] {
        assert_eq!(listed(service), [(peer, addr.clone(), patterns.clone())]);
    }
    caller.client("example.org:10201", "outside:1").unwrap();
    caller.client("example.org:10201", "inside:0").unwrap();
    caller.client("example.org:10201", "inside:0").unwrap();
    let outside: Vec<Pattern> =
        ["inside:0", "outside:1"].map(|pattern| pattern.parse().unwrap()).into();
    assert_eq!(listed(&caller)[0], (None, "example.org:10201".to_owned(), outside));
    for wrong in ["example.org", "example.org:0", "example.org:x", ":"] {
        assert!(matches!(caller.client(wrong, "a:1"), Err(Error::Config { .. })), "{wrong}");
    }
    provider.remove("a:*").unwrap();
    assert_eq!(next(&events), event("changed", "b:1"));
    provider.remove("b:1").unwrap();
    assert_eq!(next(&events), event("withdrawn", "b:1"));
    echo(&provider, "c:1", "c");
    assert_eq!(next(&events), event("offered", "c:1"));
    // Closing a service withdraws its actions. The node keeps running.
    provider.close();
    assert_eq!(next(&events), event("withdrawn", "c:1"));
    assert!(provider.node().ensure_running().is_ok() && provider.services().is_empty());
    caller.close();
    assert_eq!(events.recv_timeout(LONG).ok(), Some(ServiceEvent::Stopped));
    assert_eq!(events.recv_timeout(LONG).ok(), None);
}

#[test]
fn a_slow_subscriber_learns_how_many_events_it_missed() {
    let _others = with_others();
    let mut config = grapevine_service::ServiceConfig::default();
    config.events = 2;
    let caller = first(config.into());
    let (events, all) = (caller.subscribe(), caller.subscribe());
    let provider = join(&caller, server());
    for n in 0..6 {
        echo(&provider, &format!("n:{n}"), "n");
        next(&all);
    }
    assert!(matches!(events.recv_timeout(LONG), Ok(ServiceEvent::Missed { count: 4, .. })));
    assert_eq!(next(&events).0, "changed");
    assert_eq!(next(&events).2, "n:0 n:1 n:2 n:3 n:4 n:5");
}

#[test]
fn leaving_withdraws_the_actions_of_a_node() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    let events = caller.subscribe();
    echo(&provider, "a:1", "a");
    assert_eq!(next(&events).0, "offered");
    provider.node().leave(LONG).unwrap();
    assert_eq!(next(&events).0, "withdrawn");
    assert!(matches!(caller.act::<Value>("a:1"), Err(ActError::NotFound { .. })));
    assert!(matches!(provider.add("b:1", |_: Value| Ok(())), Err(Error::Stopped)));
}

#[test]
fn calls_avoid_a_failed_provider() {
    let _others = with_others();
    let caller = Service::builder().gossip(alert()).start().unwrap();
    let seed = caller.node().addr().to_string();
    let start = || server().gossip(alert().seed(seed.clone())).start().unwrap();
    let (lasting, failing) = (start(), start());
    echo(&lasting, "a:1", "lasting");
    echo(&failing, "a:1", "failing");
    finds_offers(&caller, "a:1", 2);
    let events = caller.subscribe();
    // The node stops without leaving, as in a crash. Its listener still accepts connections.
    failing.node().stop();
    let gone = addr(&failing);
    until("it is dropped", || !caller.services().iter().any(|info| info.addr == gone));
    assert_eq!(next(&events), ("withdrawn", gone, "a:1".to_owned()));
    for _ in 0..25 {
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "lasting");
    }
    assert!(caller.stats().providers.len() == 1, "{:?}", caller.stats().providers);
}

/// New members learn nothing about failed members and their actions.
#[test]
fn new_members_do_not_find_failed_providers() {
    let _others = with_others();
    let caller = Service::builder().gossip(alert()).start().unwrap();
    let seed = caller.node().addr().to_string();
    let start = || server().gossip(alert().seed(seed.clone())).start().unwrap();
    let (lasting, failing) = (start(), start());
    crate::fallbacks::fall_back(&lasting, "a:1", "lasting");
    echo(&failing, "a:1,b:2", "failing");
    finds_offers(&caller, "a:1,b:2", 1);
    finds_offers(&lasting, "a:1,b:2", 1);
    let failed_peer = failing.node().addr();
    failing.node().stop();
    let failed = |service: &Service| {
        service.node().member(failed_peer).is_some_and(|info| info.state == MemberState::Failed)
    };
    until("the failure is detected", || failed(&caller) && failed(&lasting));
    let late = start();
    finds_offers(&late, "a:1", 1);
    assert!(
        !late.services().iter().any(|info| info.peer == Some(failed_peer)),
        "{:#?}",
        late.services()
    );
    assert_eq!(late.node().member(failed_peer), None);
    assert_eq!(by(&late.act::<Value>("a:1,b:2").unwrap()), "lasting");
}

/// If the service cannot listen, its node does not start either.
#[test]
fn a_service_that_cannot_listen_never_joins() {
    let _others = with_others();
    let seed = first(Service::builder());
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = taken.local_addr().unwrap();
    for _ in 0..5 {
        let gossip = calm().bind("127.0.0.1:0").seed(seed.node().addr());
        let refused = Service::builder().listen(addr).gossip(gossip).start();
        assert!(
            matches!(&refused, Err(Error::Bind { addr: named, .. }) if *named == addr),
            "{refused:?}"
        );
    }
    // After this member has joined, traces of the others would be visible.
    let last = join(&seed, Service::builder());
    until("the last one is alive", || {
        seed.node().members(MemberFilter::alive()).iter().any(|it| it.peer == last.node().addr())
    });
    assert_eq!(
        seed.node().members(MemberFilter::all().without_self()).len(),
        1,
        "{:?}",
        seed.node().members(MemberFilter::all().without_self())
    );
}

/// A process is killed and starts again with its old gossip address: with other patterns, without
/// patterns, and with the same ones.
#[test]
fn a_restarted_service_replaces_its_old_patterns() {
    let _others = with_others();
    let caller = Service::builder().gossip(alert()).start().unwrap();
    let seed = caller.node().addr().to_string();
    let events = caller.subscribe();
    let start = |gossip: Builder| server().gossip(gossip.seed(seed.clone())).start();
    let mut provider = start(alert()).unwrap();
    let (gossip, at) = (provider.node().local_addr(), provider.local_addr().unwrap());
    // The service gets a new address on every restart but the last.
    let again = |old: Service| {
        // The node stops without leaving, so its actions are not withdrawn.
        old.node().stop();
        drop(old);
        // The socket closes when the last thread exits.
        let mut started = None;
        until("its address is free", || {
            started = start(alert().bind(gossip)).ok();
            started.is_some()
        });
        started.unwrap()
    };
    echo(&provider, "a:1", "first");
    assert_eq!(next(&events), ("offered", at.to_string(), "a:1".to_owned()));
    assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), "first");

    provider = again(provider);
    let begun = Instant::now();
    echo(&provider, "b:1", "second");
    until("its new patterns are known", || caller.wait_for("b:1", ms(1)).is_ok());
    // This takes milliseconds, except on a busy machine.
    assert!(begun.elapsed() < secs(10), "{:?}", begun.elapsed());
    assert_eq!(by(&caller.act::<Value>("b:1").unwrap()), "second");
    assert!(matches!(caller.act::<Value>("a:1"), Err(ActError::NotFound { .. })));
    assert_eq!(caller.services().len(), 1);

    provider = again(provider);
    until("it offers nothing", || caller.services().is_empty());
    assert!(matches!(caller.act::<Value>("b:1"), Err(ActError::NotFound { .. })));

    echo(&provider, "c:1", "third");
    finds(&caller, "c:1");
    assert_eq!(by(&caller.act::<Value>("c:1").unwrap()), "third");
    let before = addr(&provider);
    provider.node().stop();
    drop(provider);
    let listen: std::net::SocketAddr = before.parse().unwrap();
    let mut started = None;
    until("its addresses are free", || {
        let settings =
            Service::builder().listen(listen).gossip(alert().bind(gossip).seed(seed.clone()));
        started = settings.start().ok();
        started.is_some()
    });
    let provider = started.unwrap();
    echo(&provider, "c:1", "fourth");
    until("its connection is a new one", || {
        caller.act::<Value>("c:1").is_ok_and(|result| by(&result) == "fourth")
    });
    // Until now, the old member may have been listed with this address.
    let is_known =
        |info: &ServiceInfo| info.addr == before && info.peer == Some(provider.node().addr());
    until("it is known", || caller.services().len() == 1 && caller.services().iter().all(is_known));
    // Each change was reported once: an offer was withdrawn or changed before the next one.
    caller.close();
    let mut offered: Vec<String> = Vec::new();
    for event in events.iter() {
        match event {
            ServiceEvent::Offered(_) => offered.push(String::new()),
            ServiceEvent::Withdrawn(_) => drop(offered.pop()),
            _ => {}
        }
        assert!(offered.len() <= 1);
    }
}

#[test]
fn gossip_is_one_port_above_the_service() {
    let _others = with_others();
    // Find a port whose successor is free, too.
    let service = (0..100).find_map(|_| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port().checked_add(1)?;
        UdpSocket::bind(("127.0.0.1", port)).ok()?;
        drop(listener);
        Service::builder().listen(("127.0.0.1", port - 1)).start().ok()
    });
    let service = service.expect("two free ports next to each other");
    assert_eq!(service.node().local_addr().port(), service.local_addr().unwrap().port() + 1);
    let top = Service::builder().listen("127.0.0.1:65535").start();
    assert!(matches!(top, Err(Error::Config { setting: "listen", .. })), "{top:?}");
}

/// The advertised address must be one that other members can use.
#[test]
fn a_wildcard_is_advertised_as_the_address_of_the_node() {
    let _others = with_others();
    let caller = first(Service::builder());
    let provider = Service::builder()
        .listen("0.0.0.0:0")
        .gossip(calm().allow_plaintext(true).bind("127.0.0.1:0").seed(caller.node().addr()))
        .start()
        .unwrap();
    echo(&provider, "a:1", "it");
    finds(&caller, "a:1");
    let port = provider.local_addr().unwrap().port();
    assert_eq!(caller.services()[0].addr, format!("127.0.0.1:{port}"));
    assert!(caller.act::<Value>("a:1").is_ok());
    // Another address can be advertised, for example behind NAT. Port 0 stands for the bound port.
    let provider = join(&caller, server().advertise("127.0.0.2:0"));
    echo(&provider, "b:1", "it");
    finds(&caller, "b:1");
    let port = provider.local_addr().unwrap().port();
    assert!(
        caller.services().iter().any(|info| info.addr == format!("127.0.0.2:{port}")),
        "{:?}",
        caller.services()
    );
    let nowhere = server().advertise("0.0.0.0:1").start();
    assert!(
        matches!(nowhere, Err(Error::Config { setting: "service.advertise", .. })),
        "{nowhere:?}"
    );
}

#[test]
fn members_keep_working_after_their_seeds_failed() {
    let _others = with_others();
    let seeds = [(); 2].map(|()| server().gossip(alert()).start().unwrap());
    let join = || {
        let addrs = seeds.iter().map(|seed| seed.node().addr().to_string());
        server().gossip(alert().seeds(addrs)).start().unwrap()
    };
    let (caller, provider) = (join(), join());
    for (service, pattern) in seeds.iter().zip(["a:1", "b:1"]).chain([(&provider, "c:1")]) {
        echo(service, pattern, pattern);
        finds(&caller, pattern);
    }
    finds_offers(&caller, "c:1", 1);
    seeds.iter().for_each(|seed| seed.node().stop());
    drop(seeds);
    until("they are gone", || caller.services().len() == 1);
    assert_eq!(by(&caller.act::<Value>("c:1").unwrap()), "c:1");
    echo(&provider, "d:1", "d");
    finds(&caller, "d:1");
    assert!(caller.node().ensure_running().is_ok());
}

#[test]
fn services_find_each_other_over_ipv6() {
    if skip::without_ipv6() {
        return;
    }
    let _others = with_others();
    let caller = Service::builder().gossip(calm().bind("[::1]:0")).start().unwrap();
    let seed = caller.node().addr().to_string();
    // A wildcard stands for the node's address.
    for listen in ["[::1]:0", "[::]:0"] {
        let provider = Service::builder()
            .listen(listen)
            .gossip(calm().allow_plaintext(true).bind("[::1]:0").seed(seed.as_str()))
            .start()
            .unwrap();
        echo(&provider, "a:1", listen);
        finds(&caller, "a:1");
        let port = provider.local_addr().unwrap().port();
        assert_eq!(caller.services()[0].addr, format!("[::1]:{port}"));
        assert_eq!(by(&caller.act::<Value>("a:1").unwrap()), listen);
        provider.close();
        until("it is gone", || caller.services().is_empty());
    }
}

#[test]
fn action_can_be_called_as_soon_as_a_later_key_is_seen() {
    let _others = with_others();
    let (caller, provider) = caller_and_provider(server());
    caller.wait_joined(LONG).unwrap();
    let watch = caller.node().watch("ready/");
    for number in 0..200 {
        let pattern = format!("job:{number}");
        echo(&provider, &pattern, "it");
        provider.node().set(&format!("ready/{number}"), true).unwrap();
        watch.recv_timeout(LONG).unwrap();
        caller.act::<Value>(&*pattern).unwrap();
        // A list that is too long for a datagram may arrive after later keys.
        provider.remove(&*pattern).unwrap();
    }
}

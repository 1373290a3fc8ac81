//! Delay that a node hasn't caused is neither congestion nor distance.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::Node;
use grapevine_cluster::sim::{Faults, Link, Scope, Sim};
use grapevine_testkit::nodes::{MINUTE, addr, cluster, member, round_trip, start_all};
use grapevine_testkit::{ms, secs, unchecked_sim};

/// 20 Mbit/s. None of the variants has a longer round trip than `LONG`, give or take 10 ms.
const WIFI: Link = Link::UNLIMITED.with_bytes_per_second(2_500_000).with_delay(ms(3));
const BURSTY: Link = WIFI.with_bursts(ms(16), ms(150));
const JITTERY: Link = WIFI.with_jitter(ms(150));
const LONG: Link = WIFI.with_delay(ms(150));
const LAPTOP: u8 = 3;

fn connect_laptop(sim: &Sim, link: Link) {
    sim.set_links(addr(LAPTOP).into(), link, link);
}

/// The time to join a cluster with 1,000 values of 1 kB, if the link turns into `later` meanwhile.
fn join_time(write: fn(&Node, &str, &str), first: Link, later: Link) -> Duration {
    let sim = unchecked_sim(1);
    let nodes = cluster(&sim, 1);
    for number in 0..1_000 {
        write(&nodes[0], &format!("key/{number}"), &"x".repeat(1_000));
    }
    connect_laptop(&sim, first);
    let began = sim.elapsed();
    let laptop = sim.start(member("laptop", LAPTOP)).unwrap();
    sim.run_for(ms(100));
    connect_laptop(&sim, later);
    laptop.wait_joined(3 * MINUTE).unwrap();
    sim.elapsed() - began
}

#[test]
fn join_over_an_uneven_link_is_as_quick_as_over_a_long_one() {
    let own = |node: &Node, key: &str, value: &str| _ = node.set(key, value).unwrap();
    let shared = |node: &Node, key: &str, value: &str| _ = node.shared().set(key, value).unwrap();
    for write in [own, shared] {
        let steady = join_time(write, LONG, LONG);
        for (first, later) in [(BURSTY, BURSTY), (JITTERY, JITTERY), (WIFI, LONG)] {
            let time = join_time(write, first, later);
            assert!(time < steady * 5 / 4, "{time:?} instead of {steady:?} over {later:?}");
        }
    }
}

/// The mean round trip to a laptop that is fetching 1.8 MB at 256 kbit/s, through a deep queue.
fn round_trip_during_join(seed: u64, link: Link) -> Duration {
    let sim = unchecked_sim(seed);
    connect_laptop(&sim, link.with_bytes_per_second(32_000).with_queue(secs(10)));
    let server = cluster(&sim, 1).remove(0);
    for number in 0..30 {
        server.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
    }
    let _laptop = sim.start(member("laptop", LAPTOP)).unwrap();
    sim.run_for(secs(5));
    let ping = |_| {
        sim.run_for(ms(500));
        server.ping("laptop", MINUTE).unwrap()
    };
    (0..30).map(ping).sum::<Duration>() / 30
}

#[test]
fn node_that_fills_an_uneven_link_keeps_its_queue_short() {
    for link in [BURSTY, JITTERY] {
        // The first answers can make the link look faster than it is. In about one run in a
        // thousand, the queue that follows is long enough to raise the mean above a second.
        let runs: Vec<_> = (1..=5).map(|seed| round_trip_during_join(seed, link)).collect();
        let mean = runs.iter().sum::<Duration>() / 5;
        // Without congestion control, the requested data would take over 4 s.
        assert!(mean < secs(1), "{runs:?} over {link:?}");
    }
}

/// For how long any member counts as overloaded while one publishes 10 kB/s.
fn overload_under_light_load(seed: u64, link: Link, publisher: u8) -> Duration {
    let sim = unchecked_sim(seed);
    connect_laptop(&sim, WIFI);
    let nodes = cluster(&sim, 4);
    let topic = nodes[usize::from(publisher)].topic("news").unwrap();
    let mut overloaded = Duration::ZERO;
    for round in 0..750 {
        if round == 100 {
            connect_laptop(&sim, link);
        }
        topic.publish("x".repeat(200)).unwrap();
        sim.run_for(ms(20));
        if nodes.iter().any(|it| it.stats().overloaded) {
            overloaded += ms(20);
        }
    }
    overloaded
}

#[test]
#[ignore = "slow"]
fn light_load_on_an_uneven_link_is_no_overload() {
    let mobile = WIFI.with_bytes_per_second(250_000).with_delay(ms(25)).with_jitter(ms(60));
    // Jitter beyond the target queue can pass for one, but not for long enough to bring any advice.
    for (link, allowed) in [(BURSTY, 0), (LONG, 0), (JITTERY, 4)] {
        for publisher in [0, LAPTOP] {
            let overloaded = overload_under_light_load(1, link, publisher);
            assert!(overloaded <= secs(allowed), "{overloaded:?} with {publisher} over {link:?}");
        }
    }
    assert_eq!(overload_under_light_load(1, mobile, 0), Duration::ZERO);
    // On this link, that happens to a publisher in about one run in ten.
    let runs: Vec<_> =
        (1..=12).map(|seed| overload_under_light_load(seed, mobile, LAPTOP)).collect();
    let affected = runs.iter().filter(|it| !it.is_zero()).count();
    assert!(affected <= 4 && runs.iter().all(|it| *it <= secs(4)), "{runs:?}");
}

#[test]
fn brief_backlog_brings_no_advice_to_write_less() {
    let sim = unchecked_sim(1);
    connect_laptop(&sim, WIFI.with_bytes_per_second(250_000));
    let server = cluster(&sim, 1).remove(0);
    let laptop = sim.start(member("laptop", LAPTOP)).unwrap();
    sim.run_for(secs(10));
    sim.engine().record();
    for number in 0..8 {
        server.set(&format!("large/{number}"), "x".repeat(60_000)).unwrap();
    }
    assert!(sim.run_until(secs(5), || laptop.stats().overloaded));
    sim.run_for(secs(10));
    assert!(!sim.engine().recorded().contains("write less"));
}

/// Writes a shared key ten times a second. Returns the number of datagrams that the writer sends.
fn write_for(sim: &Sim, writer: &Node, seconds: u32) -> u64 {
    let before = writer.stats().datagrams_sent;
    for round in 0..seconds * 10 {
        writer.shared().set("round", round).unwrap();
        sim.run_for(ms(100));
    }
    writer.stats().datagrams_sent - before
}

#[test]
fn moment_of_delay_does_not_make_neighbors_distant() {
    for delay in [ms(40), ms(300)] {
        let sim = unchecked_sim(1);
        let nodes = cluster(&sim, 32);
        let usual = write_for(&sim, &nodes[0], 3);
        sim.run_for(secs(10));
        sim.set_faults(round_trip(delay));
        write_for(&sim, &nodes[0], 2);
        sim.set_faults(Faults::NONE);
        write_for(&sim, &nodes[0], 1);
        sim.run_for(secs(5));
        // Direct links to eight more members would double this.
        let sent = write_for(&sim, &nodes[0], 3);
        assert!(sent < usual * 4 / 3, "{sent} datagrams instead of {usual} after {delay:?}");
    }
}

#[test]
#[ignore = "slow"]
fn busy_host_is_not_told_to_set_zones() {
    let sim = unchecked_sim(1);
    let on_loopback = |number| SocketAddr::from(([127, 0, 0, 1], 9_000 + u16::from(number)));
    let nodes =
        start_all(&sim, 22, |it| Node::builder().bind(on_loopback(it)).seed(on_loopback(0)));
    // Half of the processes get hardly any CPU time.
    for node in &nodes[12..] {
        sim.add_faults(Scope::Node(node.addr()), round_trip(ms(100)));
    }
    sim.engine().record();
    write_for(&sim, &nodes[0], 25);
    assert!(!sim.engine().recorded().contains("`zone`"));
}

//! Tests of how fast changes and newcomers spread.

use std::time::Duration;

use grapevine_cluster::internals::Faults;
use grapevine_cluster::{Config, PeerAddr};
use grapevine_testkit::{Net, config, ms, secs, sized, with};

/// Sets a key `count` times, and returns the sorted times until all members have the new value.
fn times(net: &mut Net, nodes: &[PeerAddr], count: usize) -> Vec<Duration> {
    let mut times: Vec<Duration> = (0..count)
        .map(|n| {
            net.run_for(ms(500 + 137 * n as u64 % 1_000));
            let owner = nodes[n * 13 % nodes.len()];
            net.set(owner, "k", &n);
            let value = n.to_string();
            let is_known = |net: &Net| {
                nodes.iter().all(|at| net.get(*at, owner, "k").as_deref() == Some(&value))
            };
            net.run_until(secs(30), is_known).expect("all have it within 30 s")
        })
        .collect();
    times.sort_unstable();
    times
}

/// Targets: 15 ms on a local network at any interval, and 250 ms for nine of ten changes if each
/// datagram takes 50 ms.
#[test]
#[ignore = "slow"]
fn change_reaches_a_hundred_members_at_once() {
    for interval in [ms(100), secs(1), secs(60)] {
        let mut net = Net::new(1);
        let nodes = net.cluster(100, with!(Config { interval, grace: secs(3_600), ..config() }));
        net.run_for(secs(5));
        let times = times(&mut net, &nodes, sized(5, 40));
        assert!(times[times.len() - 1] < ms(15), "{interval:?}: {times:?}");
    }
    let mut net = Net::new(2);
    let nodes = net.cluster(100, config());
    net.run_for(secs(5));
    net.faults().delay = ms(50)..ms(51);
    let times = times(&mut net, &nodes, sized(5, 40));
    assert!(times[times.len() * 9 / 10] < ms(250), "{times:?}");
}

/// A member that misses a rumor catches up with the next heartbeats.
#[test]
fn missed_rumor_is_repaired_within_three_intervals() {
    let mut net = Net::new(3);
    let nodes = net.cluster(30, config());
    net.run_for(secs(5));
    *net.faults() = Faults::NONE.with_loss(0.3);
    let times = times(&mut net, &nodes, sized(10, 100));
    assert!(times[times.len() / 2] < ms(300) && times[times.len() - 1] < secs(3), "{times:?}");
}

/// Other members may not know the newcomer yet, or only its address.
#[test]
#[ignore = "slow"]
fn first_key_of_a_newcomer_is_known_at_once() {
    for delay in [0, 1, 5, 20, 100, 300, 1_000, 2_000] {
        let mut times: Vec<Duration> =
            (0..sized(2, 20)).map(|seed| first_key(seed, delay)).collect();
        times.sort_unstable();
        assert!(times[times.len() - 1] <= ms(60), "set after {delay} ms: {times:?}");
    }
}

fn first_key(seed: u64, delay_ms: u64) -> Duration {
    let mut net = Net::new(seed);
    let peers = net.cluster(sized(25, 50), config());
    net.run_for(secs(5));
    let newcomer = net.join(config(), &peers[..1]);
    net.run_for(ms(delay_ms));
    net.set(newcomer, "k", "v");
    let is_known = |net: &Net| peers.iter().all(|peer| net.get(*peer, newcomer, "k").is_some());
    net.run_until(secs(30), is_known).expect("all have it within 30 s")
}

#[test]
#[ignore = "slow"]
fn newcomers_are_known_at_once() {
    let mut net = Net::new(5);
    let all_know = |net: &Net, nodes: &[PeerAddr]| {
        nodes.iter().all(|at| net.core(*at).members().alive().len() + 1 == nodes.len())
    };
    let mut nodes = net.cluster(sized(50, 200), config());
    let took = net.run_until(secs(10), |net| all_know(net, &nodes)).unwrap();
    assert!(took < secs(1), "all start together: {took:?}");
    net.run_for(secs(5));
    for _ in 0..5 {
        nodes.push(net.join(config(), &nodes[..1]));
        let took = net.run_until(secs(10), |net| all_know(net, &nodes)).unwrap();
        assert!(took < ms(50), "{took:?}");
        net.run_for(secs(1));
    }
}

/// A node that writes all the time sends each change a few times, and not all changes since it
/// began.
#[test]
#[ignore = "slow"]
fn steady_writer_sends_only_new_changes() {
    let mut net = Net::new(6);
    let nodes = net.cluster(20, config());
    net.run_for(secs(5));
    let sent = net.core(nodes[0]).stats().bytes_sent;
    let changes = sized(300, 1_000);
    for n in 0..changes {
        net.set(nodes[0], &format!("k{}", n % 100), &format!("{n:050}"));
        net.run_for(ms(10));
    }
    let sent = (net.core(nodes[0]).stats().bytes_sent - sent) / changes;
    assert!(sent < 400, "{sent} bytes for each change of 60 bytes");
}

/// The value is not in the rumor, so each member has to fetch it.
#[test]
#[ignore = "slow"]
fn large_value_reaches_members_that_started_together() {
    let mut net = Net::new(8);
    let nodes =
        net.cluster(60, with!(Config { interval: secs(10), grace: secs(3_600), ..config() }));
    net.run_for(secs(15));
    net.set(nodes[7], "k", &"x".repeat(60_000));
    let is_known = |net: &Net| nodes.iter().all(|at| net.get(*at, nodes[7], "k").is_some());
    let took = net.run_until(secs(30), is_known).expect("all have it within 30 s");
    assert!(took < secs(1), "{took:?}");
}

/// Members that write all the time leave room for their peers' changes, at any interval.
#[test]
#[ignore = "slow"]
fn rare_changes_are_sent_beside_many_others() {
    for interval in [secs(1), secs(60)] {
        let mut net = Net::new(9);
        let nodes = net.cluster(41, with!(Config { interval, grace: secs(3_600), ..config() }));
        net.run_for(secs(5));
        let (quiet, busy) = nodes.split_first().unwrap();
        for n in 0..sized(200, 1_000) {
            for (at, node) in busy.iter().enumerate() {
                net.set(*node, "n", &(n * 41 + at));
            }
            if n == 100 {
                net.set(*quiet, "service/web", "10.0.0.7:80");
            }
            net.run_for(ms(10));
        }
        let is_known = |at: &PeerAddr| net.get(*at, *quiet, "service/web").is_some();
        assert!(
            busy.iter().all(is_known),
            "{interval:?}: {}",
            busy.iter().filter(|at| is_known(at)).count()
        );
    }
}

/// The other members have the maps that a newcomer fetches.
#[test]
#[ignore = "slow"]
fn newcomer_spreads_no_older_maps() {
    let mut net = Net::new(7);
    let peers = net.cluster(sized(60, 100), config());
    for peer in &peers {
        net.set(*peer, "service/web", &"x".repeat(200));
    }
    net.run_for(secs(10));
    let newcomer = net.join(config(), &peers[..1]);

    net.run_for(secs(5));
    let node = net.core(newcomer);
    assert!(peers.iter().all(|peer| net.get(newcomer, *peer, "service/web").is_some()));
    assert!(node.stats().bytes_sent < 20_000, "{} bytes", node.stats().bytes_sent);
}

/// With this interval, anti-entropy comes too late to help.
#[test]
fn lost_rumor_is_sent_again() {
    let mut net = Net::new(10);
    let nodes = net.cluster(3, with!(Config { interval: secs(60), ..config() }));
    net.run_for(secs(200));
    net.isolate(nodes[0]);
    net.set(nodes[0], "k", &1);
    net.heal();
    assert!(net.run_until(ms(200), Net::agrees).is_some());
}

#[test]
#[ignore = "slow"]
fn change_reaches_a_hundred_members_within_300_ms_at_30_percent_loss() {
    let mut net = Net::new(11);
    let nodes = net.cluster(100, config());
    net.run_for(secs(5));
    net.faults().loss = 0.3;
    let times = times(&mut net, &nodes, sized(10, 300));
    println!("median {:?}, the slowest {:?}", times[times.len() / 2], &times[times.len() - 5..]);
    assert!(times[times.len() * 98 / 100] <= ms(300), "{times:?}");
}

#[test]
fn several_writes_in_a_row_wait_for_no_batch() {
    let mut net = Net::new(12);
    let nodes = net.cluster(30, config());
    net.run_for(secs(5));
    (0..10).for_each(|n| _ = net.set(nodes[0], &format!("k{n}"), &n));
    net.run_for(ms(15));
    assert_eq!(net.disagreement(), None);
}

/// Most neighbors of the four writers have crashed, and are not detected yet.
#[test]
fn members_without_neighbors_still_exchange_changes() {
    let mut net = Net::new(13);
    let nodes = net.cluster(20, with!(Config { interval: secs(300), ..config() }));
    net.run_for(secs(900));
    nodes[4..].iter().for_each(|node| net.crash(*node));
    for n in 0..100 {
        nodes[..4].iter().for_each(|node| _ = net.set(*node, "k", &n));
        net.run_for(ms(50));
    }
    for (at, owner) in (0..16).map(|n| (nodes[n / 4], nodes[n % 4])) {
        let held: Option<u32> = net.get(at, owner, "k").and_then(|value| value.parse().ok());
        assert!(held > Some(50), "{at} has {held:?} of {owner}");
    }
}

//! Nodes that bind to all addresses, and start before the network or DNS is ready.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::host::{Family, PORT, address};
use crate::network::{LONG, Network};
use crate::node::Setup;
use crate::resolver::LOOKUP_TIMEOUT;
use crate::scenarios::last;

const SEED: usize = 0;
const SEED_NAME: &str = "seed.example.org";

/// Lookups that hang don't delay startup, the other seeds, or process exit.
pub fn silent_dns(name: &str) {
    let mut network = Network::new(name, Family::V4);
    network.start(SEED);
    network.agree(&[SEED], LONG);
    network.hosts[1].add_container_bridge();
    network.hosts[1].silence_dns();

    let start = Instant::now();
    let seed = network.peer(SEED);
    start_with_seeds(&mut network, 1, &["a.example.org", "b.example.org", &seed]);
    network.agree(&[SEED, 1], LONG);
    network.hosts[1].end();
    let elapsed = start.elapsed();
    assert!(elapsed < LOOKUP_TIMEOUT, "it waited for DNS: {elapsed:?}");
    network.say(&format!("started, joined and ended in {elapsed:.2?}"));
}

/// The host has no address at first. The node is among its own seeds, but must not start a cluster
/// at its loopback address.
pub fn no_address_at_first(name: &str) {
    let mut network = Network::new(name, Family::V4);
    network.start(SEED);
    let ip = network.hosts[1].ip;
    network.hosts[1].remove_address(ip);

    let seed = network.peer(SEED);
    start_with_seeds(&mut network, 1, &["localhost", &seed]);
    assert_eq!(network.hosts[1].health(), "joining");
    last(Instant::now(), network.setup.interval * 6);
    assert_eq!(network.hosts[1].health(), "joining");

    network.hosts[1].add_address(ip);
    let joined = network.agree(&[SEED, 1], LONG);
    network.say(&format!("joined {joined:.2?} after the host got its address"));
}

/// Each host has the wrong address at first: only a container bridge, or a lease that expires
/// before the seed is up. The seed comes last, so it is probably contacted before its own next
/// attempt.
pub fn wrong_address_at_first(name: &str) {
    let mut network = Network::new(name, Family::V4);
    let with_bridge = [1, 2, SEED];
    for index in with_bridge {
        let host = &network.hosts[index];
        host.remove_address(host.ip);
        host.add_container_bridge();
    }
    let all = [SEED, 1, 2, 3];
    let seed = network.peer(SEED);
    for index in all {
        start_with_seeds(&mut network, index, &[&seed]);
        assert_eq!(network.hosts[index].health(), "joining");
    }

    let leased = &mut network.hosts[3];
    leased.remove_address(leased.ip);
    leased.ip = address(Family::V4, 104);
    leased.add_address(leased.ip);
    for index in with_bridge {
        let host = &network.hosts[index];
        host.add_address(host.ip);
    }
    let joined = network.agree(&all, LONG);
    for index in all {
        assert_eq!(network.hosts[index].dump().len(), all.len(), "{index} lists an old address");
    }
    network.say(&format!("joined {joined:.2?} after the hosts got their addresses"));
}

/// A node that is among its own seeds must not start a cluster at the address of a bridge. Debian
/// resolves the name of the host to 127.0.1.1, so that seed leads to the node even without a
/// network.
pub fn seed_with_only_a_bridge(name: &str) {
    let mut network = Network::new(name, Family::V4);
    network.start(SEED);
    network.hosts[1].silence_dns();
    let host = &network.hosts[1];
    host.remove_address(host.ip);
    host.add_container_bridge();
    host.add_hostname("me.example.org", Ipv4Addr::new(127, 0, 1, 1).into());
    start_with_seeds(&mut network, 1, &["me.example.org", SEED_NAME]);
    // Longer than a seed waits for its cluster.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(5) {
        assert_eq!(network.hosts[1].health(), "joining");
        std::thread::sleep(Duration::from_millis(100));
    }

    let host = &network.hosts[1];
    host.add_address(host.ip);
    host.add_hostname(SEED_NAME, network.hosts[SEED].ip);
    let joined = network.agree(&[SEED, 1], LONG);
    network.say(&format!("joined {joined:.2?} after the network was up"));
}

/// Only the hostname of the seed can tell which of two addresses is the right one.
pub fn late_dns(name: &str) {
    let mut network = Network::new(name, Family::V4);
    network.start(SEED);
    network.hosts[1].add_container_bridge();
    network.hosts[1].silence_dns();

    let start = Instant::now();
    start_with_seeds(&mut network, 1, &[SEED_NAME]);
    assert_eq!(network.hosts[1].health(), "joining");
    let started = start.elapsed();
    assert!(started < LOOKUP_TIMEOUT, "it waited for DNS: {started:?}");

    network.hosts[1].add_hostname(SEED_NAME, network.hosts[SEED].ip);
    let joined = network.agree(&[SEED, 1], LONG);
    network.say(&format!("started in {started:.2?}; joined {joined:.2?} after DNS was up"));
}

/// The system prefers to send from a temporary address. Two of the nodes are their own seeds.
pub fn temporary_addresses(name: &str) {
    let mut network = Network::new(name, Family::V6);
    let all = [SEED, 1, 2];
    let setup = Setup {
        bind: SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)),
        seeds: vec![network.peer(SEED), network.peer(1)],
        ..network.setup.clone()
    };
    for index in all {
        network.hosts[index].add_temporary_address();
        network.hosts[index].start(&setup);
    }
    let joined = network.agree(&all, LONG);
    network.say(&format!("joined at their stable addresses in {joined:.2?}"));
}

fn start_with_seeds(network: &mut Network, index: usize, seeds: &[&str]) {
    let setup = Setup {
        bind: SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)),
        seeds: seeds.iter().map(ToString::to_string).collect(),
        ..network.setup.clone()
    };
    let host = &mut network.hosts[index];
    host.written.insert("name".to_owned(), format!("node {index}"));
    host.start(&setup);
}

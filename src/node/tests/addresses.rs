//! Nodes whose address changes before they have met a peer.

use std::net::UdpSocket;
use std::time::Duration;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::node::{Change, Node};
use crate::protocol::{Core, Output};

/// The wall clock, in milliseconds since 1970.
const START_MS: u64 = 1_720_000_000_000;

fn peer(text: &str) -> PeerAddr {
    text.parse().unwrap()
}

fn core_at(me: &str, seeds: &[&str]) -> Core {
    let seeds = seeds.iter().map(ToString::to_string).collect();
    let config = Config { seeds, ..Config::default() };
    Core::new(config, peer(me), Instant::ZERO, START_MS, 1).unwrap()
}

/// Runs a node that receives nothing, until this many seconds after its start.
fn run_alone(core: &mut Core, seconds: u64) -> Instant {
    let end = Instant::ZERO + Duration::from_secs(seconds);
    while core.next_gossip() < end {
        core.gossip(core.next_gossip(), &mut Output::new());
    }
    end
}

/// Starts a node whose seed never answers. The socket keeps the seed's port reserved.
fn joining_node() -> (Node, UdpSocket) {
    let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = Node::builder().name("web-1").seed(seed.local_addr().unwrap()).start().unwrap();
    (node, seed)
}

fn change_address(node: &Node, new: PeerAddr) {
    let threads = node.threads().unwrap();
    threads.act(&mut Output::new(), |core, now, out| core.change_address(now, new, out));
}

#[test]
fn name_and_entries_follow_the_address() {
    let (node, _seed) = joining_node();
    node.set("role", "web").unwrap();
    let old = node.addr();
    let new = peer("127.0.0.2:9000");
    let watch = node.watch("");
    let next = || watch.recv_timeout(Duration::from_secs(10)).unwrap();
    assert!(matches!(next(), Change::Added(entry) if entry.peer == old));

    change_address(&node, new);
    assert!(matches!(next(), Change::Removed(entry) if entry.peer == old));
    assert!(matches!(next(), Change::Added(entry) if entry.peer == new));
    assert_eq!(node.addr(), new);
    assert_eq!(node.name().to_string(), "web-1");
    assert_eq!(node.entry("web-1", "role").unwrap().peer, new);
}

#[test]
fn node_that_is_ready_and_alone_can_still_correct_its_address() {
    let mut core = core_at("192.168.0.1:9000", &["192.168.0.1", "vpn.example.org"]);
    let now = run_alone(&mut core, 60);
    core.set_provisional(true);
    core.change_address(now, peer("10.0.0.2:9000"), &mut Output::new());
    assert_eq!(core.me(), peer("10.0.0.2:9000"));
    assert!(core.has_joined(None));
}

#[test]
fn node_with_a_provisional_address_starts_no_cluster() {
    let mut core = core_at("127.0.0.1:9000", &["127.0.0.1", "10.0.0.1"]);
    core.set_provisional(true);
    run_alone(&mut core, 60);
    assert!(!core.has_joined(None));
    let report = core.not_joined(None).to_string();
    assert!(report.contains("provisional") && !report.contains("set `bind`"), "{report}");
}

#[test]
fn node_with_a_provisional_address_answers_nobody() {
    let mut contact = Output::new();
    core_at("10.0.0.2:9000", &["10.0.0.1"]).gossip(Instant::ZERO, &mut contact);
    let (_, datagram) = contact.datagrams().next().unwrap();
    let mut core = core_at("172.17.0.1:9000", &["seed.example.org"]);
    for is_provisional in [true, false] {
        core.set_provisional(is_provisional);
        let mut out = Output::new();
        core.handle_datagram(
            Instant::ZERO,
            peer("10.0.0.2:9000").socket_addr(),
            datagram,
            &mut out,
        );
        assert_eq!(out.datagrams().next().is_none(), is_provisional);
    }
}

#[test]
fn seed_that_gets_its_address_late_still_waits_for_the_other_seeds() {
    let mut core = core_at("172.17.0.1:9000", &["10.0.0.1", "10.0.0.2"]);
    let now = run_alone(&mut core, 60);
    core.change_address(now, peer("10.0.0.1:9000"), &mut Output::new());
    run_alone(&mut core, 62);
    assert!(!core.has_joined(None));
    run_alone(&mut core, 65);
    assert!(core.has_joined(None));
}

#[test]
fn former_address_no_longer_makes_the_node_a_seed() {
    let mut core = core_at("10.0.0.1:9000", &["10.0.0.1"]);
    core.change_address(Instant::ZERO, peer("10.0.0.2:9000"), &mut Output::new());
    run_alone(&mut core, 60);
    assert!(!core.has_joined(None));
}

#[test]
fn own_messages_arrive_once_across_a_change_of_address() {
    let node = Node::builder().start().unwrap();
    let topic = node.topic("news").unwrap();
    let messages = topic.subscribe();
    topic.publish("before").unwrap();
    change_address(&node, peer("127.0.0.2:9000"));
    topic.publish("after").unwrap();
    let deliveries: Vec<_> = messages.try_iter().collect();
    assert_eq!(deliveries.len(), 2, "{deliveries:?}");
}

//! Small clusters of named members, for tests that use the public API.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::sim::{Faults, Sim};
use grapevine_cluster::{Builder, Event, MemberFilter, Node, PeerAddr, Subscription};

use crate::{checked_sim, ms, secs};

pub const MINUTE: Duration = Duration::from_secs(60);

/// Runs a scenario with several seeds.
pub fn each_seed(scenario: impl Fn(&Sim)) {
    for seed in 1..=crate::sized(3, 100) {
        println!("seed {seed}");
        scenario(&checked_sim(seed));
    }
}

pub fn addr(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number + 1], 9_000))
}

/// A node at `addr(number)`, without a name or seeds.
pub fn at(number: u8) -> Builder {
    Node::builder().bind(addr(number))
}

/// A named node at `addr(number)` with the key `role`. Its seed is `addr(0)`.
pub fn member(name: &str, number: u8) -> Builder {
    at(number).name(name).seed(addr(0)).initial("role", "web")
}

/// Starts the members `m0`, `m1` and so on, and lets them settle.
pub fn cluster(sim: &Sim, size: u8) -> Vec<Node> {
    start_all(sim, size, |number| member(&format!("m{number}"), number))
}

/// Starts `size` nodes, and lets them settle.
pub fn start_all(sim: &Sim, size: u8, builder: impl Fn(u8) -> Builder) -> Vec<Node> {
    let nodes: Vec<Node> = (0..size).map(|number| sim.start(builder(number)).unwrap()).collect();
    sim.run_for(secs(15));
    assert!(is_whole(&nodes));
    nodes
}

/// Whether all nodes are ready, and list exactly each other as alive.
pub fn is_whole(nodes: &[Node]) -> bool {
    nodes.iter().all(|node| {
        node.health().is_ready() && node.members(MemberFilter::alive()).len() == nodes.len()
    })
}

/// The addresses of the peers that a node lists as alive.
pub fn live_peers(node: &Node) -> Vec<PeerAddr> {
    node.members(MemberFilter::alive().without_self()).iter().map(|member| member.peer).collect()
}

/// A network with this round trip.
pub fn round_trip(time: Duration) -> Faults {
    Faults::NONE.with_delay(time / 2..time / 2 + ms(1))
}

/// The members that a node lists, as `NAME STATE`, in alphabetical order.
pub fn listed(node: &Node) -> Vec<String> {
    let mut all: Vec<String> = node
        .members(MemberFilter::all())
        .iter()
        .map(|info| format!("{} {}", info.name, info.state))
        .collect();
    all.sort();
    all
}

/// The waiting events about members, as `KIND NAME`. `new_peer` has no name, and is left out.
pub fn story(events: &Subscription) -> Vec<String> {
    let describe = |event: Event| Some(format!("{} {}", event.kind().as_str(), event.name()?));
    let waiting = std::iter::from_fn(|| events.try_recv().ok());
    waiting.filter(|event| event.key().is_none()).filter_map(describe).collect()
}

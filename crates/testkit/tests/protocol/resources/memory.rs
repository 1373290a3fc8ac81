//! The heap that a node needs for its peers and their entries.

use grapevine_cluster::internals::{Core, Instant, Members, Output, OwnMap, START_MS};
use grapevine_cluster::{Config, Value};
use grapevine_testkit::forge::peer;
use grapevine_testkit::{seeded_rng, with};

const PEERS: usize = 100;

/// Together with [`value`], it makes an entry of 29 bytes.
fn key(number: usize) -> String {
    format!("service/{number:04}")
}

fn value(port: usize) -> Value {
    Value::encode(&format!("192.0.2.100:{port:04}")).unwrap()
}

fn start(number: usize, keys: usize) -> Core {
    let config = with!(Config {
        name: Some(format!("member-{number:05}")),
        initial: (0..keys).map(|number| (key(number), value(8_080))).collect(),
        ..Config::default()
    });
    let me = peer(&format!("10.0.0.{number}:9000"));
    Core::new(config, me, Instant::ZERO, START_MS, number as u64).unwrap()
}

/// Lets a newcomer join, and passes datagrams between the two nodes until there are no more.
fn introduce(node: &mut Core, mut newcomer: Core) {
    let mut out = Output::new();
    newcomer.join(Instant::ZERO, node.me().socket_addr(), &mut out).unwrap();
    let mut sender = &mut newcomer;
    let mut receiver = node;
    while !out.is_empty() {
        let mut answers = Output::new();
        let to = receiver.me().socket_addr();
        for (_, datagram) in out.datagrams().filter(|(addr, _)| *addr == to) {
            receiver.handle_datagram(
                Instant::ZERO,
                sender.me().socket_addr(),
                datagram,
                &mut answers,
            );
        }
        out = answers;
        std::mem::swap(&mut sender, &mut receiver);
    }
}

/// The heap that a node needs for each peer with a name and this many other keys.
fn bytes_per_peer(keys: usize) -> usize {
    let mut node = start(1, 0);
    for number in 0..PEERS {
        introduce(&mut node, start(2 + number, keys));
    }
    assert!(node.members().iter().map(|(_, it)| it.map().len()).eq([keys + 1; PEERS]));
    // Count what the members keep alive, without the buffers of the other components.
    let members: Members = node.members().clone();
    drop(node);
    let freed = -allocation_counter::measure(|| drop(members)).bytes_current;
    freed as usize / PEERS
}

#[test]
fn peer_with_only_a_name_takes_900_bytes() {
    let bytes = bytes_per_peer(0);
    assert!(bytes <= 900, "{bytes} bytes");
}

#[test]
#[ignore = "slow"]
fn entry_of_29_bytes_takes_160() {
    let bytes = bytes_per_peer(100) / 100;
    assert!(bytes <= 160, "{bytes} bytes");
}

/// Its keys are shared with no other map, which adds 32 bytes to each entry.
#[test]
fn map_stays_compact_under_random_overwrites() {
    const KEYS: usize = 5_000;
    let mut rng = seeded_rng(1);
    let mut own = OwnMap::new(1);
    let counted = allocation_counter::measure(|| {
        for _ in 0..10 * KEYS {
            own.set(&key(rng.usize(..KEYS)).into(), value(rng.usize(..10_000)), None);
        }
    });
    let bytes = counted.bytes_current as usize / own.map().len();
    assert!(bytes <= 215, "{bytes} bytes");
}

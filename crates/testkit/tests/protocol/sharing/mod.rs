//! Shared keys and topics, through the public API.
//!
//! Many of these scenarios reproduce bugs in projects that built similar features on other gossip
//! libraries, and cite the bug reports.

mod backups;
mod conditions;
// The counting allocator overflows the stack on Windows with MinGW.
#[cfg(not(windows))]
mod costs;
mod deletion;
mod disk;
mod editing;
mod forgotten;
mod handover;
mod identity;
mod log;
mod links;
mod ordering;
mod repair;
mod replays;
mod survival;
mod topics;

use std::time::Duration;

use grapevine_cluster::internals::with_core;
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{
    Builder, Change, Node, PeerAddr, SharedEntry, SharedKeys, SharedWrite, Value, Watch,
};
use grapevine_testkit::nodes::{addr, at, each_seed, start_all};
use grapevine_testkit::{checked_sim, secs};

const TIMEOUT: Duration = secs(30);
/// A grace period that is short enough to simulate many times.
const GRACE: Duration = secs(120);

/// A node with a handle to the shared keys.
struct Member {
    node: Node,
    shared: SharedKeys,
}

impl Member {
    fn new(node: Node) -> Member {
        Member { shared: node.shared(), node }
    }

    fn start(sim: &Sim, builder: Builder) -> Member {
        Member::new(sim.start(builder).unwrap())
    }

    fn join(sim: &Sim, builder: Builder) -> Member {
        let member = Member::start(sim, builder);
        member.node.wait_joined(TIMEOUT).unwrap();
        member
    }

    fn get(&self, key: &str) -> Option<String> {
        self.shared.value(key).unwrap().map(|value| value.decode().unwrap())
    }
}

/// A node at `addr(number)` whose seed is `addr(0)`.
fn builder(number: u8) -> Builder {
    at(number).seed(addr(0)).grace(GRACE)
}

/// Starts a settled cluster.
fn cluster(sim: &Sim, size: u8) -> Vec<Member> {
    let members = start_all(sim, size, builder).into_iter().map(Member::new).collect();
    sim.run_for(secs(5));
    members
}

fn addrs(members: &[Member]) -> Vec<PeerAddr> {
    members.iter().map(|member| member.node.addr()).collect()
}

/// Sets the keys `key/0`, `key/1` and so on to values of about this size, all at once.
fn import(writer: &Member, keys: usize, bytes: usize) -> SharedWrite {
    let entry =
        |number| (format!("key/{number}"), Value::encode(&"x".repeat(bytes)).unwrap(), None);
    writer.shared.import((0..keys).map(entry)).unwrap()
}

/// Sets the keys `PREFIX/0`, `PREFIX/1` and so on, and deletes each one again.
fn set_and_delete(writer: &Member, prefix: &str, keys: usize, ttl: Option<Duration>) {
    for number in 0..keys {
        let key = format!("{prefix}/{number}");
        writer
            .shared
            .set_with(&key, "value", grapevine_cluster::SetOptions::new().ttl(ttl))
            .unwrap();
        writer.shared.delete(&key).unwrap();
    }
}

/// Waits until all members have the same records, of which `keys` are values.
#[track_caller]
fn settle(sim: &Sim, members: &[Member], keys: usize) {
    let sum = |member: &Member| with_core(&member.node, |core, _| core.table().sum());
    assert!(sim.run_until(3 * TIMEOUT, || members.iter().all(|it| sum(it) == sum(&members[0]))));
    assert_eq!(members[0].node.stats().shared_keys, keys);
}

/// Waits until every member reads this value.
#[track_caller]
fn converge(sim: &Sim, members: &[Member], key: &str, expected: Option<&str>) {
    sim.run_until(TIMEOUT, || members.iter().all(|member| member.get(key).as_deref() == expected));
    assert_all_read(members, key, expected);
}

#[track_caller]
fn assert_all_read(members: &[Member], key: &str, expected: Option<&str>) {
    for member in members {
        assert_eq!(member.get(key).as_deref(), expected, "{key} at {}", member.node.addr());
    }
}

/// Checks after every step of the simulation that every member reads this value.
#[track_caller]
fn assert_stays(sim: &Sim, members: &[Member], key: &str, expected: Option<&str>, time: Duration) {
    sim.run_until(time, || members.iter().any(|member| member.get(key).as_deref() != expected));
    assert_all_read(members, key, expected);
}

/// The waiting changes of a watch, as `added KEY=VALUE`, `updated KEY=VALUE` or `removed KEY`.
fn changes(watch: &Watch<SharedEntry>) -> Vec<String> {
    let text = |entry: &SharedEntry| entry.value.decode::<String>().unwrap();
    let describe = |change: Change<SharedEntry>| match change {
        Change::Added(entry) => format!("added {}={}", entry.key, text(&entry)),
        Change::Updated(entry) => format!("updated {}={}", entry.key, text(&entry)),
        Change::Removed(entry) => format!("removed {}", entry.key),
    };
    std::iter::from_fn(|| watch.try_recv().ok()).map(describe).collect()
}

/// A string whose encoding is exactly this long, from 260 bytes to just over 64 KiB.
fn value_of_size(bytes: usize) -> Value {
    let value = Value::encode(&"x".repeat(bytes - 3)).unwrap();
    assert_eq!(value.as_msgpack().len(), bytes);
    value
}

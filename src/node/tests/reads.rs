//! Large reads do little work under the lock, and still see a consistent snapshot of each map.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::instant::Instant;
use crate::node::MemberFilter;
use crate::node::backend::{Backend, Simulated};
use crate::protocol::{Core, Output};
use crate::runtime::subscription::Subscription;
use crate::sim::Engine;
use crate::{Config, EventFilter, Node, PeerAddr, Value};

/// Stands in for the lock of a simulated node, and watches what readers do while they hold it.
struct Lock {
    engine: Mutex<Engine>,
    me: PeerAddr,
    /// The most bytes that a reader has allocated in one turn. Unlike time, that is the same on
    /// every machine.
    most_bytes: Mutex<u64>,
    /// Runs whenever a reader has released the lock.
    in_between: fn(&mut Engine, PeerAddr),
}

impl Simulated for Lock {
    fn read(&self, read: &mut dyn FnMut(&Core, Instant)) {
        let mut engine = self.engine.lock();
        let now = engine.local(self.me).unwrap();
        let counted = allocation_counter::measure(|| read(engine.core(self.me).unwrap(), now));
        let mut most_bytes = self.most_bytes.lock();
        *most_bytes = counted.bytes_total.max(*most_bytes);
        (self.in_between)(&mut engine, self.me);
    }

    fn act(&self, call: &mut dyn FnMut(&mut Core, Instant, &mut Output)) {
        self.engine.lock().act(self.me, call).unwrap();
    }

    fn subscribe(&self, filter: EventFilter) -> Subscription {
        self.engine.lock().subscribe(self.me, filter).unwrap()
    }

    fn wait_until(&self, _: Duration, condition: &mut dyn FnMut() -> bool) -> bool {
        condition()
    }

    fn is_stopped(&self) -> bool {
        true
    }

    fn stop(&self) {}
}

fn node_of(
    engine: Engine,
    me: PeerAddr,
    in_between: fn(&mut Engine, PeerAddr),
) -> (Node, Arc<Lock>) {
    let lock = Arc::new(Lock { engine: engine.into(), me, most_bytes: 0.into(), in_between });
    (Node::new(Backend::Simulated(lock.clone()), me.socket_addr()), lock)
}

fn with_keys(keys: usize) -> Config {
    let entry = |number| (format!("key-{number:05}"), Value::encode(&0).unwrap());
    Config { initial: (0..keys).map(entry).collect(), ..Config::default() }
}

/// Makes each large read, and checks how much of its work it did under the lock.
fn assert_short_turns(node: &Node, lock: &Lock, limit: u64) {
    type Read = fn(&Node);
    let reads: [(&str, Read); 7] = [
        ("find", |node| drop(node.find(""))),
        ("entries", |node| drop(node.entries(node.addr()))),
        ("watch", |node| drop(node.watch(""))),
        ("subscribe_with_state", |node| {
            drop(node.subscribe(EventFilter::all().with_current_state()))
        }),
        ("members", |node| drop(node.members(MemberFilter::all()))),
        ("peers", |node| drop(node.members(MemberFilter::all().without_self()))),
        ("metrics", |node| drop(node.metrics())),
    ];
    for (name, read) in reads {
        read(node);
        let bytes = std::mem::take(&mut *lock.most_bytes.lock());
        assert!(bytes < limit, "`{name}` allocated {bytes} bytes in one turn");
    }
}

#[test]
fn reads_of_a_large_map_do_little_under_the_lock() {
    let mut engine = Engine::new(1);
    let me = engine.start(with_keys(10_000)).unwrap();
    let (node, lock) = node_of(engine, me, |_, _| ());
    assert_short_turns(&node, &lock, 10_000);
    assert_eq!(node.find("").len(), 10_000);
}

#[test]
fn reads_of_many_members_take_turns() {
    let mut engine = Engine::new(1);
    let me = engine.cluster(100, with_keys(1)).unwrap()[0];
    engine.run_for(Duration::from_secs(5)).unwrap();
    let (node, lock) = node_of(engine, me, |_, _| ());
    assert_short_turns(&node, &lock, 16_000);
    assert_eq!(node.find("").len(), 100);
    assert_eq!(node.members(MemberFilter::all()).len(), 100);
}

#[test]
fn find_sees_a_map_at_one_moment_although_it_changes_meanwhile() {
    let mut engine = Engine::new(1);
    let me = engine.start(with_keys(1_000)).unwrap();
    let (node, _) = node_of(engine, me, |engine, me| {
        let round = engine.core(me).unwrap().members().own().progress().max_version;
        for key in ["key-00000", "key-00500", "key-00999"] {
            engine.set(me, key, &round).unwrap();
        }
    });
    let found = node.find("");
    assert_eq!([&found[500].value, &found[999].value], [&found[0].value; 2]);
    assert_ne!(node.value(me, "key-00000").as_ref(), Some(&found[0].value));
}

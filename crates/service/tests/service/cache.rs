//! The promises of the sharded cache in `examples`. With `GRAPEVINE_TEST_LONG=1`, the tests run
//! longer and hold it to its one second, which a busy machine can't keep.

#[allow(dead_code)]
#[path = "../../examples/cache.rs"]
mod example;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use example::Cache;
use grapevine_service::Service;
use parking_lot::RwLock;

use crate::common::ms;
use crate::harness::{LONG, SetOnDrop, alert, calm, server, until, with_others};

const KEYS: usize = 30;
const FOREVER: Duration = Duration::from_secs(3_600);

#[derive(Default)]
struct Database {
    values: [AtomicUsize; KEYS],
    queries: AtomicUsize,
}

struct Member {
    service: Service,
    cache: Cache,
    database: Arc<Database>,
}

impl Member {
    fn start(
        node: grapevine_cluster::Builder,
        database: &Arc<Database>,
        max_age: Duration,
    ) -> Member {
        let service = server().gossip(node).start().unwrap();
        let source = database.clone();
        let load = move |key: &str| {
            source.queries.fetch_add(1, SeqCst);
            let value = source.values[key.parse::<usize>().unwrap()].load(SeqCst);
            // Leave time for an invalidation to overtake the query.
            thread::sleep(ms(1));
            Ok(Some(value.to_string()))
        };
        let cache = Cache::start(&service, max_age, load).unwrap();
        Member { service, cache, database: database.clone() }
    }

    fn stale_keys(&self) -> usize {
        let value = |key: usize| Some(self.database.values[key].load(SeqCst).to_string());
        (0..KEYS).filter(|key| self.cache.get(&key.to_string()).unwrap() != value(*key)).count()
    }

    fn write_without_invalidating(&self) {
        for value in &self.database.values {
            value.fetch_add(1, SeqCst);
        }
    }
}

fn cluster(node: fn() -> grapevine_cluster::Builder, max_age: Duration) -> [Member; 3] {
    let first = Member::start(node(), &Arc::default(), max_age);
    let join = || Member::start(node().seed(first.service.node().addr()), &first.database, max_age);
    let members = [join(), join(), first];
    until("all offers are known", || members.iter().all(|it| it.service.services().len() == 3));
    members
}

#[test]
fn no_entry_stays_stale_and_no_read_fails_in_a_rolling_restart() {
    let _others = with_others();
    let is_long = std::env::var_os("GRAPEVINE_TEST_LONG").is_some();
    let members = cluster(calm, FOREVER).map(RwLock::new);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        for member in &members {
            scope.spawn(|| {
                while !is_done.load(SeqCst) {
                    member.read().stale_keys();
                    thread::sleep(ms(1));
                }
            });
        }
        for round in 0..if is_long { 90 } else { 4 } {
            for write in 0..3 * KEYS {
                let key = write / 3;
                let writer = members[write % 3].read();
                writer.database.values[key].fetch_add(1, SeqCst);
                writer.cache.invalidate(&key.to_string()).unwrap();
                assert_eq!(
                    writer.cache.get(&key.to_string()).unwrap(),
                    Some((round * 3 + write % 3 + 1).to_string())
                );
            }
            let written = Instant::now();
            until("no entry is stale", || members.iter().all(|it| it.read().stale_keys() == 0));
            assert!(!is_long || written.elapsed() < ms(1_000));

            let seed = members[(round + 1) % 3].read().service.node().addr();
            let mut member = members[round % 3].write();
            member.service.leave(LONG).unwrap();
            *member = Member::start(calm().seed(seed), &member.database, FOREVER);
        }
    });
}

#[test]
fn copy_of_a_copy_does_not_outlive_the_maximum_age() {
    let _others = with_others();
    let [first, second, _third] = &cluster(calm, ms(600));
    first.stale_keys();
    first.write_without_invalidating();
    thread::sleep(ms(300));
    second.stale_keys();
    thread::sleep(ms(300));
    assert_eq!(second.stale_keys() + first.stale_keys(), 0);
}

#[test]
fn members_share_their_queries() {
    let _others = with_others();
    let members = cluster(calm, FOREVER);
    for member in members.iter().chain(&members) {
        member.stale_keys();
    }
    assert!(members[0].database.queries.load(SeqCst) < 2 * KEYS);
}

#[test]
fn crash_of_a_writer_invalidates_everything() {
    let _others = with_others();
    let [writer, readers @ ..] = &cluster(alert, FOREVER);
    let are_fresh = || readers.iter().all(|it| it.stale_keys() == 0);
    assert!(are_fresh());
    writer.database.values[0].store(1, SeqCst);
    writer.cache.invalidate("0").unwrap();
    until("the invalidation arrives", are_fresh);
    writer.write_without_invalidating();
    writer.service.node().stop();
    until("the readers get `Missed`", are_fresh);
}

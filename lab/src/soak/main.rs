//! Keeps a cluster in one process busy. Nodes set, overwrite and delete keys, and let them expire.
//! Some values are large. Subscriptions are opened and closed, and most are never read. Nodes
//! leave, crash, and return at the same or another address.
//!
//! Every few seconds, writes and restarts halt until all nodes have the same maps. Then memory,
//! threads and descriptors are measured. The exit status is 0 only if the nodes agreed in every
//! halt, and the measurements did not grow.
//!
//! ```sh
//! cargo run --release -p grapevine-lab --bin soak
//! cargo run --release -p grapevine-lab --bin soak -- --nodes 20 --minutes 2
//! ```
//!
//! Requires Linux, because it reads `/proc`. Set `RUST_LOG=grapevine=debug` to see the nodes' logs.

use std::alloc::System;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, iter, thread};

use clap::Parser;
use fastrand::Rng;
use grapevine_cluster::{
    Error, EventFilter, Key, Limits, MemberFilter, Node, PeerAddr, SetOptions, Subscription, Value,
};
use parking_lot::{Mutex, RwLock};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const INTERVAL: Duration = Duration::from_millis(200);
/// Short, so that tombstones are collected and peers are forgotten many times.
const GRACE: Duration = Duration::from_secs(15);
/// The number of nodes that keep their addresses in all restarts. They are the seeds.
const SEEDS: usize = 3;
/// How long a node stays stopped, which is long enough for its peers to detect the failure.
const AWAY: Duration = Duration::from_secs(2);
/// The time between two halts.
const PERIOD: Duration = Duration::from_secs(10);
/// The verdict compares quarters of the readings.
const LEAST_READINGS: usize = 4;
/// How long the nodes get to agree during a halt. They usually need about as long as a key's TTL.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time between load operations. Memory use depends on their rate, so the rate must stay
/// constant even when other processes compete for the CPU.
const PAUSE: Duration = Duration::from_millis(5);
/// The longest delay that the load generator catches up on. A halt is longer.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// Keeps a cluster busy, and checks that it doesn't leak memory, threads or file descriptors.
#[derive(Parser)]
struct Options {
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(5..=500))]
    nodes: u16,
    /// How long to run (memory is only checked in runs of 10 minutes or more)
    #[arg(long, default_value_t = 20)]
    minutes: u64,
}

fn main() -> ExitCode {
    env_logger::init();
    match soak(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn soak(options: &Options) -> Outcome<()> {
    let cluster = Cluster {
        places: (0..options.nodes).map(|_| Mutex::default()).collect(),
        restarts: Mutex::default(),
        writes: RwLock::default(),
        is_over: AtomicBool::new(false),
    };
    for place in &cluster.places {
        *place.lock() = Some(cluster.start_node(None)?);
    }
    let time = Duration::from_secs(60 * options.minutes);
    let readings = thread::scope(|scope| {
        scope.spawn(|| cluster.load());
        let restarts = scope.spawn(|| cluster.restart_nodes());
        let readings = cluster.read_for(time, || restarts.is_finished());
        cluster.is_over.store(true, Ordering::Relaxed);
        restarts.join().map_err(|_| "the restarts panicked")??;
        readings
    })?;
    judge(&readings, time)
}

struct Cluster {
    /// A slot is empty while its node is stopped.
    places: Vec<Mutex<Option<Node>>>,
    /// Held during each restart, so any other holder finds all nodes running.
    restarts: Mutex<()>,
    /// Writers take the read lock, so taking the write lock halts all writes.
    writes: RwLock<()>,
    is_over: AtomicBool,
}

impl Cluster {
    /// Starts a node at this address, or at a free port.
    fn start_node(&self, addr: Option<SocketAddr>) -> Result<Node, Error> {
        let seeds = self.places.iter().take(SEEDS);
        let seeds = seeds.filter_map(|place| Some(place.lock().as_ref()?.addr().to_string()));
        let mut limits = Limits::default();
        // Forgotten peers keep a record, which counts toward this limit. The limit is low, so
        // that it is reached in the first half of a run. After that, memory must not grow.
        limits.peers = self.places.len() + self.places.len() / 2 + 10;
        limits.events = 256;
        Node::builder()
            .bind(addr.unwrap_or(([127, 0, 0, 1], 0).into()))
            .seeds(seeds)
            .interval(INTERVAL)
            .grace(GRACE)
            .limits(limits)
            .initial("started", true)
            .start()
    }

    /// Restarts one node after the other.
    fn restart_nodes(&self) -> Result<(), Error> {
        let mut rng = Rng::with_seed(2);
        while !self.is_over.load(Ordering::Relaxed) {
            let restart = self.restarts.lock();
            let place = rng.usize(..self.places.len());
            let Some(node) = self.places[place].lock().take() else { continue };
            let addr = node.local_addr();
            if rng.bool() {
                match node.leave(Duration::from_secs(5)) {
                    // On a busy machine, too few peers may have confirmed the leave.
                    Ok(()) | Err(Error::LeaveUnconfirmed { .. }) => {}
                    Err(error) => return Err(error),
                }
            } else {
                node.stop();
            }
            drop(node);
            thread::sleep(AWAY);
            let addr = (place < SEEDS || rng.bool()).then_some(addr);
            *self.places[place].lock() = Some(self.start_node(addr)?);
            drop(restart);
            // Another thread may wait for the lock, which is not fair.
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Writes, deletes and subscribes at random nodes.
    fn load(&self) {
        let mut rng = Rng::with_seed(1);
        let mut subscriptions: VecDeque<Subscription> = VecDeque::new();
        let mut next = Instant::now();
        // New names, so that the remains of old keys accumulate unless they are removed.
        for number in 0.. {
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            let writes = self.writes.read();
            let place = rng.usize(..self.places.len());
            if let Some(node) = &*self.places[place].lock()
                && let Err(error) = act(node, place, number, &mut rng, &mut subscriptions)
            {
                eprintln!("{node:?}: an action failed: {error}");
            }
            drop(writes);
            let now = Instant::now();
            next = (next + PAUSE).max(now - MAX_DELAY);
            thread::sleep(next.saturating_duration_since(now));
        }
    }

    /// Halts and measures for this time. Returns an error if the nodes disagree.
    fn read_for(&self, time: Duration, has_failed: impl Fn() -> bool) -> Outcome<Vec<Reading>> {
        let start = Instant::now();
        let mut readings = Vec::new();
        while (start.elapsed() < time || readings.len() < LEAST_READINGS) && !has_failed() {
            thread::sleep(PERIOD);
            let _halt = (self.restarts.lock(), self.writes.write());
            let map_bytes = self.wait_until_equal()?;
            let reading = Reading::take(map_bytes)?;
            let seconds = start.elapsed().as_secs();
            println!("{seconds:>6} s  {reading:.2?}, maps {:.2} MB", map_bytes as f64 / 1e6);
            readings.push(reading);
        }
        Ok(readings)
    }

    /// Waits until all nodes have the same maps. Returns the bytes of all keys and values.
    fn wait_until_equal(&self) -> Outcome<usize> {
        let nodes: Vec<Node> =
            self.places.iter().filter_map(|place| place.lock().clone()).collect();
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match compare(&nodes) {
                Err(difference) if Instant::now() > deadline => {
                    return Err(format!("after {TIMEOUT:?} without a write: {difference}").into());
                }
                Err(_) => thread::sleep(Duration::from_millis(10)),
                Ok(bytes) => return Ok(bytes),
            }
        }
    }
}

fn act(
    node: &Node,
    place: usize,
    number: u64,
    rng: &mut Rng,
    subscriptions: &mut VecDeque<Subscription>,
) -> Result<(), Error> {
    // Only some nodes have a large value.
    let may_be_large = place.is_multiple_of(5);
    match rng.u32(..100) {
        0..45 => drop(node.set(&format!("gauge/{}", rng.u64(..10)), rng.f64())?),
        45..70 => {
            let ttl = Duration::from_millis(rng.u64(100..3_000));
            node.set_with(&format!("session/{number}"), "logged in", SetOptions::new().ttl(ttl))?;
        }
        70..84 => {
            node.set(&format!("item/{number}"), &["one", "of", "many"])?;
            let items: Vec<Key> = keys(node).filter(|key| key.starts_with("item/")).collect();
            if items.len() > 4 {
                node.delete(&items[0])?;
            }
        }
        84..89 if may_be_large => {
            node.set("large", &vec![rng.u8(..); rng.usize(5_000..30_000)])?;
        }
        89 if may_be_large => drop(node.delete("large")?),
        84..90 => {}
        _ => {
            subscriptions.push_back(node.subscribe(EventFilter::all()));
            if subscriptions.len() > 16 {
                subscriptions.pop_front();
            }
            let read = &subscriptions[rng.usize(..subscriptions.len())];
            iter::from_fn(|| read.try_recv().ok()).for_each(drop);
        }
    }
    Ok(())
}

fn keys(node: &Node) -> impl Iterator<Item = Key> {
    node.entries(node.addr()).into_iter().map(|entry| entry.key)
}

/// Checks that each node lists exactly the others as alive, and has the same maps as their owners.
/// Returns the bytes of all keys and values.
///
/// # Errors
/// The first difference.
fn compare(nodes: &[Node]) -> Result<usize, String> {
    let entries = |node: &Node, owner: PeerAddr| -> Vec<(Key, u64, Value)> {
        let entries = node.entries(owner).into_iter();
        entries.map(|entry| (entry.key, entry.version, entry.value)).collect()
    };
    let own: BTreeMap<PeerAddr, _> =
        nodes.iter().map(|node| (node.addr(), entries(node, node.addr()))).collect();
    for node in nodes {
        let peers = node.members(MemberFilter::alive().without_self());
        if peers.len() + 1 != nodes.len() {
            return Err(format!(
                "{node:?} sees {} peers alive: {:?}",
                peers.len(),
                node.members(MemberFilter::all().without_self())
            ));
        }
        for owner in peers.iter().map(|member| member.peer) {
            let held = entries(node, owner);
            if own.get(&owner) != Some(&held) {
                let info = node.member(owner);
                return Err(format!("{node:?} has {} other keys of {owner}: {info:?}", held.len()));
            }
        }
    }
    let entries = own.values().flatten();
    let bytes: usize = entries.map(|(key, _, value)| key.len() + value.as_msgpack().len()).sum();
    Ok(bytes * nodes.len())
}

/// The resources of this process.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// Allocated memory without the maps, which vary with the load.
    heap_mb: f64,
    /// The resident set. It also depends on the allocator and the system.
    resident_mb: f64,
    threads: f64,
    descriptors: f64,
}

impl Reading {
    fn take(map_bytes: usize) -> Outcome<Reading> {
        let heap = ALLOCATOR.stats();
        let status = fs::read_to_string("/proc/self/status")?;
        let field = |name: &str| -> Outcome<f64> {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            let value = value.and_then(|value| value.split_whitespace().next());
            Ok(value.ok_or_else(|| format!("/proc/self/status has no {name}"))?.parse()?)
        };
        Ok(Reading {
            heap_mb: (heap.bytes_allocated as f64
                - heap.bytes_deallocated as f64
                - map_bytes as f64)
                / 1e6,
            resident_mb: field("VmRSS:")? * 1_024.0 / 1e6,
            threads: field("Threads:")?,
            descriptors: fs::read_dir("/proc/self/fd")?.count() as f64,
        })
    }
}

/// Compares the last quarter of the readings with the second one. The first one is a warm-up.
///
/// # Errors
/// The resources that have grown.
fn judge(readings: &[Reading], time: Duration) -> Outcome<()> {
    let quarter = readings.len() / 4;
    let quarters = [&readings[quarter..2 * quarter], &readings[readings.len() - quarter..]];
    let mut grown = Vec::new();
    let mut check = |what: &str, [before, after]: [f64; 2], tolerance: f64| {
        let growth = after / before - 1.0;
        println!("{what}: {before:.2}, then {after:.2} ({:+.1}%)", growth * 100.0);
        if growth > tolerance {
            grown.push(format!("{what} grew by more than {:.0}%", tolerance * 100.0));
        }
    };
    let means = |of: fn(&Reading) -> f64| {
        quarters.map(|readings| readings.iter().map(of).sum::<f64>() / quarter as f64)
    };
    // Detector windows, tables and allocator caches take minutes to fill up.
    if time >= Duration::from_secs(600) {
        // Subscribers that never read hold on to different values each time.
        check("heap, MB", means(|reading| reading.heap_mb), 0.05);
        // With 150 threads, glibc's allocator alone accounts for 12% growth.
        check("resident set, MB", means(|reading| reading.resident_mb), 0.2);
    }
    let most = |of: fn(&Reading) -> f64| {
        quarters.map(|readings| readings.iter().map(of).fold(0.0, f64::max))
    };
    check("threads", most(|reading| reading.threads), 0.0);
    check("descriptors", most(|reading| reading.descriptors), 0.0);
    if grown.is_empty() { Ok(()) } else { Err(grown.join("; ").into()) }
}

//! The scenarios, for clusters of either library.

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::usage::{Usage, resident_bytes, wakeups};
use crate::{IS_NETWORK_DOWN, Outcome, Settings};

/// The timeout for every measurement.
const TIME_LIMIT: Duration = Duration::from_secs(120);
/// How long, in seconds and in intervals, it takes for startup gossip to die down.
const SETTLING_TIME: Duration = Duration::from_secs(3);
const SETTLING_ROUNDS: u32 = 10;
/// How many intervals to wait before stopping a node. Detection depends on what its peers have
/// learned about it by then.
const ROUNDS_BEFORE_STOP: u32 = 15;
/// How often to check whether a value has arrived. Checking 100 nodes takes a few microseconds.
const VALUE_PERIOD: Duration = Duration::from_micros(500);
/// How often to check the member lists, which takes longer.
const MEMBER_PERIOD: Duration = Duration::from_millis(5);

/// A node's initial keys and values. chitchat only supports string values.
pub type Content = Vec<(String, String)>;

/// A cluster of nodes in this process, with the first node as the seed.
pub trait Cluster {
    /// One run of a node.
    type Run;

    /// Starts another node at a free port.
    fn start(&mut self, content: Content) -> Outcome<()>;
    /// Stops a node without leaving the cluster, so that the others detect a failure. The nodes
    /// after it move up.
    fn stop(&mut self, node: usize) -> Outcome<Self::Run>;
    /// Starts a stopped node again, at its old address.
    fn restart(&mut self, stopped: Self::Run, content: Content) -> Outcome<()>;
    /// Whether a node lists all running nodes as alive.
    fn sees_all(&self, node: usize) -> bool;
    /// Whether any node lists this run as alive.
    fn anyone_lists(&self, run: &Self::Run) -> bool;
    /// Sets a key on a node.
    fn write(&self, node: usize, key: &str, value: &str) -> Outcome<()>;
    /// Reads `node`'s copy of one of `owner`'s keys.
    fn read(&self, node: usize, owner: usize, key: &str) -> Option<String>;
    /// Sets a key on a node, and starts tracking the value's arrival.
    fn set(&mut self, node: usize, key: &str, value: &str) -> Outcome<()>;
    /// Whether all nodes have received the last value that was [`set`](Self::set).
    fn all_have_value(&mut self) -> bool;
    /// Whether a node has received this many of the first node's keys.
    fn has_keys_of_first(&self, node: usize, keys: usize) -> bool;
    /// Starts counting false failures, unless they are always counted.
    fn watch_failures(&mut self) {}
    /// Returns how many times a running node was reported as failed.
    fn false_failures(&mut self) -> u64;
    /// Returns the datagrams and the payload bytes that all nodes have sent.
    fn sent(&self) -> (u64, u64);
    /// Returns the datagrams that were lost to full receive buffers, if the library counts them.
    fn dropped_by_kernel(&self) -> Option<u64>;
}

/// Measures the time until all nodes list each other.
pub fn start(settings: &Settings, cluster: &mut impl Cluster) -> Outcome<Value> {
    let all_alive = start_all(settings, cluster)?;
    // A false failure may still be on its way.
    sleep(SETTLING_TIME);
    Ok(json!({
        "all_alive_s": all_alive.as_secs_f64(),
        "false_failures": cluster.false_failures(),
    }))
}

/// Measures the cost of a cluster without changes.
pub fn idle(settings: &Settings, cluster: &mut impl Cluster) -> Outcome<Value> {
    let baseline = resident_bytes()?;
    start_all(settings, cluster)?;
    settle(settings);

    // Read the traffic first and last, because reading it takes a while.
    let sent = cluster.sent();
    let woken = wakeups()?;
    let before = Usage::read();
    sleep(Duration::from_secs(settings.seconds));
    let after = Usage::read();
    let woken_later = wakeups()?;
    let sent_later = cluster.sent();

    let nodes = settings.nodes as f64;
    let node_seconds = (after.at - before.at).as_secs_f64() * nodes;
    let node_rounds = node_seconds / settings.interval().as_secs_f64();
    let resident = resident_bytes()?;
    Ok(json!({
        "cpu_millicores": (after.cpu - before.cpu).as_secs_f64() * 1e3 / node_seconds,
        "datagrams_per_s": (sent_later.0 - sent.0) as f64 / node_seconds,
        "kb_per_s": (sent_later.1 - sent.1) as f64 / 1e3 / node_seconds,
        "wakeups_per_s": (woken_later - woken) / node_seconds,
        "allocations_per_round": (after.allocations - before.allocations) as f64 / node_rounds,
        "mb": (resident - baseline) / 1e6 / nodes,
        "gb_of_all": resident / 1e9,
        "false_failures": cluster.false_failures(),
        "dropped_by_kernel": cluster.dropped_by_kernel(),
    }))
}

/// Measures the cost of a cluster in which each node changes a small key once a second, and then
/// the time until a random reader has a change. Reading would distort the cost.
pub fn busy(settings: &Settings, mut cluster: impl Cluster) -> Outcome<Value> {
    start_all(settings, &mut cluster)?;
    settle(settings);
    let nodes = settings.nodes;
    let seconds = settings.seconds as usize;
    let start = Instant::now();
    let mut writes = 0..;
    let mut next_write = || {
        let n: usize = writes.next().unwrap_or_default();
        let due = start + Duration::from_secs(n as u64) / nodes as u32;
        sleep(due.saturating_duration_since(Instant::now()));
        let value = format!("{n:08}");
        cluster.write(n % nodes, "load", &value).map(|()| (n % nodes, value))
    };
    (0..3 * nodes).try_for_each(|_| next_write().map(drop))?;

    let sent = cluster.sent();
    let before = Usage::read();
    (0..seconds * nodes).try_for_each(|_| next_write().map(drop))?;
    let after = Usage::read();
    let sent_later = cluster.sent();

    let mut waiting = Vec::new();
    let mut delays = Vec::new();
    let deadline = Instant::now() + TIME_LIMIT;
    while delays.len() < seconds * nodes {
        let (owner, value) = next_write()?;
        if waiting.len() + delays.len() < seconds * nodes {
            let reader = (owner + fastrand::usize(1..nodes)) % nodes;
            waiting.push((reader, owner, Some(value), Instant::now()));
        }
        let arrived = waiting.extract_if(.., |(reader, owner, value, _)| {
            cluster.read(*reader, *owner, "load") >= *value
        });
        delays.extend(arrived.map(|(.., written)| written.elapsed()));
        if Instant::now() > deadline {
            return Err(format!("{} changes have not arrived", waiting.len()).into());
        }
    }
    delays.sort_unstable();
    let delay = |percent: usize| delays.get(delays.len() * percent / 100).map(Duration::as_millis);
    let node_seconds = (after.at - before.at).as_secs_f64() * nodes as f64;
    Ok(json!({
        "cpu_millicores": (after.cpu - before.cpu).as_secs_f64() * 1e3 / node_seconds,
        "datagrams_per_s": (sent_later.0 - sent.0) as f64 / node_seconds,
        "kb_per_s": (sent_later.1 - sent.1) as f64 / 1e3 / node_seconds,
        "p50_ms": delay(50),
        "p99_ms": delay(99),
    }))
}

/// Measures how long a random node's new value takes to reach all nodes.
pub fn spread(settings: &Settings, mut cluster: impl Cluster) -> Outcome<Value> {
    start_all(settings, &mut cluster)?;
    settle(settings);
    let mut times = Vec::new();
    for _ in 0..=settings.samples {
        // Let the previous value's rumor die down, so that it doesn't affect the next sample.
        sleep(settings.interval().mul_f64(0.5 + fastrand::f64()));
        let node = fastrand::usize(..settings.nodes);
        let key = fastrand::usize(..settings.keys);
        let value = random_text(settings.value_bytes);
        let start = Instant::now();
        cluster.set(node, &key_name(key), &value)?;
        times.push(poll(start, VALUE_PERIOD, || cluster.all_have_value()));
    }
    // During the first sample, large maps are still on their way.
    Ok(report(&times[1..], cluster.false_failures()))
}

/// Measures how long a new node takes to receive all the seed's keys. Each sample uses a fresh
/// cluster, so that earlier newcomers don't take part.
pub fn newcomer<C: Cluster>(
    settings: &Settings,
    create: impl Fn(&Settings) -> Outcome<C>,
) -> Outcome<Value> {
    let mut times = Vec::new();
    let mut false_failures = 0;
    for _ in 0..settings.samples {
        let mut cluster = create(settings)?;
        cluster.start(random_content(settings))?;
        cluster.start(Content::new())?;
        let settled = poll(Instant::now(), VALUE_PERIOD, || {
            cluster.sees_all(0) && cluster.has_keys_of_first(1, settings.keys)
        });
        settled.ok_or("the second node never had all keys")?;
        sleep(settings.interval().mul_f64(5.0 + fastrand::f64()));
        let start = Instant::now();
        cluster.start(Content::new())?;
        times.push(poll(start, VALUE_PERIOD, || cluster.has_keys_of_first(2, settings.keys)));
        false_failures += cluster.false_failures();
    }
    Ok(report(&times, false_failures))
}

/// Measures the time until no node lists a stopped one as alive.
pub fn detect(settings: &Settings, mut cluster: impl Cluster) -> Outcome<Value> {
    start_all(settings, &mut cluster)?;
    sleep(Duration::from_secs(settings.seconds));
    let mut times = Vec::new();
    let origin = Instant::now();
    for sample in 0..settings.samples {
        // The result depends on the time since the last heartbeat, so cover an interval evenly.
        let elapsed = origin.elapsed().div_duration_f64(settings.interval());
        let phase = (sample as f64 / settings.samples as f64 - elapsed).rem_euclid(1.0);
        sleep(settings.interval().mul_f64(f64::from(ROUNDS_BEFORE_STOP) + phase));
        let start = Instant::now();
        // Do not stop the seed.
        let stopped = cluster.stop(fastrand::usize(1..settings.nodes))?;
        // Check all nodes at the same moment, because one could list it as alive again.
        times.push(poll(start, MEMBER_PERIOD, || !cluster.anyone_lists(&stopped)));
        cluster.restart(stopped, random_content(settings))?;
        wait_all_alive(settings, &cluster, Instant::now())?;
        // Drain the events before the queue overflows.
        cluster.false_failures();
    }
    Ok(report(&times, cluster.false_failures()))
}

/// Launches the nodes and then releases them together, because running nodes would starve the
/// thread that launches the rest. Returns the time from the release until all list each other.
fn start_all(settings: &Settings, cluster: &mut impl Cluster) -> Outcome<Duration> {
    IS_NETWORK_DOWN.store(true, Ordering::Relaxed);
    for _ in 0..settings.nodes {
        cluster.start(random_content(settings))?;
    }
    IS_NETWORK_DOWN.store(false, Ordering::Relaxed);
    let start = Instant::now();
    let all_alive =
        if settings.alone { start.elapsed() } else { wait_all_alive(settings, cluster, start)? };
    cluster.watch_failures();
    Ok(all_alive)
}

fn wait_all_alive(
    settings: &Settings,
    cluster: &impl Cluster,
    since: Instant,
) -> Outcome<Duration> {
    // Check one node after the other, and then all together. Checking all of them each time would
    // cost more than the nodes themselves.
    let mut complete = 0;
    let time = poll(since, MEMBER_PERIOD, || {
        while complete < settings.nodes {
            if !cluster.sees_all(complete) {
                return false;
            }
            complete += 1;
        }
        complete = 0;
        (0..settings.nodes).all(|node| cluster.sees_all(node))
    });
    Ok(time.ok_or_else(|| format!("the nodes did not see each other within {TIME_LIMIT:?}"))?)
}

fn settle(settings: &Settings) {
    sleep(SETTLING_TIME.max(settings.interval() * SETTLING_ROUNDS));
}

/// Calls `done` every `period` until it returns `true`. Returns the time since `since`, or `None`
/// after [`TIME_LIMIT`].
fn poll(since: Instant, period: Duration, mut done: impl FnMut() -> bool) -> Option<Duration> {
    let deadline = Instant::now() + TIME_LIMIT;
    while !done() {
        if Instant::now() > deadline {
            return None;
        }
        sleep(period);
    }
    Some(since.elapsed())
}

/// Missing times become null.
fn report(times: &[Option<Duration>], false_failures: u64) -> Value {
    let times: Vec<_> = times.iter().map(|time| time.map(|time| time.as_secs_f64())).collect();
    json!({ "times_s": times, "false_failures": false_failures })
}

fn random_content(settings: &Settings) -> Content {
    (0..settings.keys).map(|key| (key_name(key), random_text(settings.value_bytes))).collect()
}

fn key_name(key: usize) -> String {
    format!("key-{key:05}")
}

pub fn random_text(bytes: usize) -> String {
    (0..bytes).map(|_| char::from(fastrand::u8(b'!'..=b'~'))).collect()
}

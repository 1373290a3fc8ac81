//! Members that write all the time.
//!
//! Two extra members stay quiet until the measurement begins. Then one crashes, and the other sets
//! a single key.

use std::collections::VecDeque;
use std::time::Duration;

use grapevine_cluster::{Config, Event, Value};

use crate::cluster::{Cluster, MS, SECOND, Traffic, index};
use crate::{Settings, cpu};

/// The minimum overhead of a change beyond its key and value, for the owner and version.
const OWNER_AND_VERSION: usize = 8;

pub fn table(rows: &[&str]) {
    println!(
        "{:42}    kB/s  floor  ratio dgram/s  p50 ms  p99 ms  mcores  set ms crash ms \
         false expired",
        "for each node"
    );
    for row in rows {
        Run::new(Settings(row)).measure();
    }
}

struct Run<'a> {
    settings: Settings<'a>,
    cluster: Cluster,
    /// The next write of each writer, the earliest first.
    due: VecDeque<(u64, usize)>,
    /// For each writer, the times of its versions from 2 on.
    written: Vec<Vec<u64>>,
    /// For each reader and writer, the number of these versions that the reader has or has skipped.
    seen: Vec<Vec<usize>>,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    floor: usize,
    changes: u64,
    refused: u64,
    lags_ms: Vec<u32>,
    /// Only with several sites: the delays of changes that have arrived, within and across sites.
    near_lags_ms: Vec<u32>,
    far_lags_ms: Vec<u32>,
    single_key_seen: Vec<u64>,
    crash_seen: Vec<u64>,
    false_failures: u64,
    expired: u64,
}

impl<'a> Run<'a> {
    fn new(settings: Settings<'a>) -> Self {
        let n = settings.number("n", 50) as usize;
        let mut config = Config::default();
        config.send_budget = settings.number("budget", config.send_budget as u64) as usize;
        config.fanout = settings.number("fanout", config.fanout as u64) as usize;
        let batch_period = Duration::from_millis(settings.number("batch", 0));
        config.batch_period = Some(batch_period).filter(|period| !period.is_zero());
        let seed = settings.number("seed", 1);
        let mut cluster = Cluster::new(settings, seed);
        for node in 0..n + 2 {
            cluster.start(node, config.clone());
        }
        cluster.settle();
        cluster.run_for(15 * SECOND);
        cluster.events.clear();
        let every = settings.number("every", 1_000) * MS;
        let writers = 0..settings.number("writers", n as u64) as usize;
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut due: Vec<_> =
            writers.map(|node| (cluster.now() + rng.u64(..every), node)).collect();
        due.sort_unstable();
        let written = vec![Vec::new(); n];
        let seen = vec![vec![0; n]; n];
        Run { settings, cluster, due: due.into(), written, seen, counts: Counts::default() }
    }

    fn write(&mut self, node: usize) {
        let settings = self.settings;
        let count = self.written[node].len() as u64;
        let key = match settings.number("keys", 1) {
            1 => "load".to_owned(),
            keys => format!("k{:05}", count % keys),
        };
        let content = if settings.has("same") { 0 } else { count };
        let width = settings.number("size", 8) as usize;
        let value = Value::encode(&format!("{content:0width$}")).unwrap();
        let size = key.len() + value.as_msgpack().len() + OWNER_AND_VERSION;
        let ttl = Some(Duration::from_millis(settings.number("ttl", 0))).filter(|t| !t.is_zero());
        let version = self.cluster.call(node, |core, now, out| {
            if settings.has("try") {
                core.try_set(now, &key, value, None, out)
            } else {
                core.set(now, &key, value, ttl.map(|ttl| now + ttl), out)
            }
        });
        match version {
            Some(Ok(version)) if version == count + 2 => {
                self.written[node].push(self.cluster.now());
                self.counts.floor += size;
                self.counts.changes += 1;
            }
            Some(Ok(_)) => {}
            _ => self.counts.refused += 1,
        }
    }

    fn run_for(&mut self, time: u64) {
        let end = self.cluster.now() + time;
        let every = self.settings.number("every", 1_000) * MS;
        while let Some((at, node)) = self.due.front().copied().filter(|(at, _)| *at < end) {
            self.due.pop_front();
            self.due.push_back((at + every, node));
            self.cluster.run_for(at - self.cluster.now());
            for _ in 0..self.settings.number("burst", 1) {
                self.write(node);
            }
            self.read_events();
        }
        self.cluster.run_for(end - self.cluster.now());
        self.read_events();
    }

    fn read_events(&mut self) {
        let n = self.written.len();
        let counts = &mut self.counts;
        let mut events = std::mem::take(&mut self.cluster.events);
        for (at, reader, event) in events.drain(..).filter(|(_, reader, _)| *reader < n) {
            let Some(owner) = event.peer().map(index) else { continue };
            match event {
                Event::Update { .. } if owner == n => counts.single_key_seen.push(at),
                Event::Update { version, .. } if owner != reader => {
                    let seen = &mut self.seen[reader][owner];
                    let new = self.written[owner].get(*seen..version as usize - 1).unwrap_or(&[]);
                    let lags = new.iter().map(|written| ((at - written) / MS) as u32);
                    counts.lags_ms.extend(lags.clone());
                    if self.cluster.site(owner) != self.cluster.site(reader) {
                        counts.far_lags_ms.extend(lags);
                    } else if self.cluster.regions.is_some() {
                        counts.near_lags_ms.extend(lags);
                    }
                    *seen += new.len();
                }
                Event::PeerFailed { .. } if owner == n + 1 => counts.crash_seen.push(at),
                Event::PeerFailed { .. } => counts.false_failures += 1,
                Event::Expire { .. } => counts.expired += 1,
                _ => {}
            }
        }
        self.cluster.events = events;
    }

    /// Writes that haven't arrived by the end count at their current age.
    fn count_unseen(&mut self) {
        for (reader, seen) in self.seen.iter().enumerate() {
            for owner in (0..seen.len()).filter(|owner| *owner != reader) {
                let unseen = self.written[owner][seen[owner]..].iter();
                self.counts
                    .lags_ms
                    .extend(unseen.map(|at| ((self.cluster.now() - at) / MS) as u32));
            }
        }
    }

    fn measure(mut self) {
        let n = self.written.len();
        let seconds = self.settings.number("for", 5);
        self.run_for(self.settings.number("warm", 2) * SECOND);
        self.counts = Counts::default();
        self.cluster.traffic = Traffic::default();
        let start = self.cluster.now();
        let cpu_before = cpu();
        self.cluster.crash(n + 1);
        let value = Value::encode("on").unwrap();
        self.cluster.call(n, |core, now, out| core.set(now, "switch", value, None, out));
        self.run_for(seconds * SECOND);
        let cpu = (cpu() - cpu_before).as_secs_f64();
        self.count_unseen();

        let counts = &mut self.counts;
        let traffic = &self.cluster.traffic;
        counts.lags_ms.sort_unstable();
        let lag = |percent| *counts.lags_ms.get(counts.lags_ms.len() * percent / 100).unwrap_or(&0);
        let each = |total: f64| total / (n + 1) as f64 / seconds as f64;
        let bytes = each(traffic.bytes as f64);
        let floor = each((counts.floor * n) as f64);
        let until_all = |times: &[u64]| match times.iter().max() {
            Some(last) if times.len() >= n => ((last - start) / MS).to_string(),
            _ => format!("{}%", times.len() * 100 / n),
        };
        println!(
            "{:42} {:7.1} {:6.2} {:>6} {:7.0} {:7} {:7} {:7.2} {:>7} {:>8} {:5} {:7}",
            self.settings.0,
            bytes / 1e3,
            floor / 1e3,
            if floor > 0.0 { format!("{:.1}", bytes / floor) } else { "–".to_owned() },
            each(traffic.datagrams as f64),
            lag(50),
            lag(99),
            each(cpu * 1e3),
            until_all(&counts.single_key_seen),
            until_all(&counts.crash_seen),
            counts.false_failures,
            counts.expired,
        );
        if self.cluster.regions.is_some() {
            println!(
                "    {:.1}% of the bytes cross sites; median delay {} ms within a site, {} ms across",
                traffic.crossing_bytes as f64 * 100.0 / traffic.bytes as f64,
                median(&mut counts.near_lags_ms),
                median(&mut counts.far_lags_ms),
            );
        }
        if self.settings.has("kinds") {
            let copies = traffic.entries as f64 / (counts.changes * n as u64) as f64;
            println!(
                "    {copies:.1} copies of a change;{}; {} writes refused",
                traffic.shares(),
                counts.refused,
            );
        }
    }
}

fn median(lags_ms: &mut [u32]) -> u32 {
    lags_ms.sort_unstable();
    lags_ms.get(lags_ms.len() / 2).copied().unwrap_or(0)
}

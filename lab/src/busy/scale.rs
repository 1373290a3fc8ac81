//! One very large cluster with the default settings. Every member has a record of every other, so
//! the simulator's time and memory grow with the square of its size.

use std::error::Error;
use std::time::Duration;

use grapevine_cluster::internals::Engine;
use grapevine_cluster::{Config, Event, PeerAddr};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// This many members start in each step, until the cluster is complete.
const JOINS_PER_STEP: usize = 10;
const STEP: Duration = Duration::from_millis(100);
const IDLE_TIME: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(120);
const SAMPLES: usize = 5;

struct Cluster {
    sim: Engine,
    running: Vec<PeerAddr>,
    false_failures: usize,
}

/// Prints the figures for a cluster of this size.
pub fn run(size: &str) -> Outcome<()> {
    let size = size.parse().ok().filter(|size| (10..=16_000).contains(size));
    let mut cluster = Cluster::grow(size.ok_or("use 10 to 16000 members")?)?;
    cluster.run_for(IDLE_TIME)?;
    let before = cluster.bytes_per_node();
    cluster.run_for(IDLE_TIME)?;
    let traffic = (cluster.bytes_per_node() - before) / IDLE_TIME.as_secs();
    println!("idle traffic per node: {traffic} B/s");
    for sample in 0..SAMPLES {
        cluster.run_for(Duration::from_millis(2_370))?;
        let index = cluster.running.len() * (sample + 1) / (SAMPLES + 1);
        let member = cluster.running[index];
        cluster.sim.set(member, "key", &sample)?;
        let spread = cluster.time_until_all(|event| matches!(event, Event::Update { .. }))?;
        cluster.running.remove(index);
        cluster.sim.crash(member);
        let is_failure =
            |event: &Event| matches!(event, Event::PeerFailed { peer, .. } if *peer == member);
        let detection = cluster.time_until_all(is_failure)?;
        println!("all know of a change after {spread:.1?}, and of a crash after {detection:.2?}");
    }
    println!("false failures: {}", cluster.false_failures);
    Ok(())
}

impl Cluster {
    fn grow(size: usize) -> Outcome<Cluster> {
        let mut cluster = Cluster { sim: Engine::new(1), running: Vec::new(), false_failures: 0 };
        for count in 1..=size {
            let seed = cluster.running.first().copied();
            cluster.running.push(cluster.sim.join(Config::default(), seed.as_slice())?);
            if count % JOINS_PER_STEP == 0 {
                cluster.run_for(STEP)?;
            }
            if count % 1_000 == 0 {
                eprintln!("{count} members have started");
            }
        }
        let last_start = cluster.sim.now();
        while !cluster.is_complete() {
            if cluster.sim.now() - last_start > TIMEOUT {
                return Err("the members don't find each other".into());
            }
            cluster.run_for(STEP)?;
        }
        println!("complete {:.1?} after the last start", cluster.sim.now() - last_start);
        println!("sent per node until then: {} bytes", cluster.bytes_per_node());
        Ok(cluster)
    }

    fn is_complete(&self) -> bool {
        // The newest members finish last, and checking all the others takes long.
        let mut cores = self.running.iter().rev().filter_map(|at| self.sim.core(*at));
        cores.all(|core| core.members().listed_alive().count() == self.running.len())
    }

    fn bytes_per_node(&self) -> u64 {
        let cores = self.running.iter().filter_map(|at| self.sim.core(*at));
        cores.map(|core| core.stats().bytes_sent).sum::<u64>() / self.running.len() as u64
    }

    /// Runs for a while, and then discards the events, which would otherwise fill the memory.
    fn run_for(&mut self, time: Duration) -> Outcome<()> {
        self.sim.run_for(time)?;
        for &at in &self.running {
            for (_, event) in self.sim.take_events(at) {
                if matches!(event, Event::PeerFailed { peer, .. } if self.running.contains(&peer)) {
                    self.false_failures += 1;
                }
            }
        }
        Ok(())
    }

    /// Runs until every member has had such an event, and returns how long the last one took.
    fn time_until_all(&mut self, is_awaited: impl Fn(&Event) -> bool) -> Outcome<Duration> {
        let start = self.sim.now();
        while self.sim.now() - start < TIMEOUT {
            self.sim.run_for(STEP)?;
            let latest = self.running.iter().try_fold(start, |latest, at| {
                let (time, _) = self.sim.events(*at).iter().find(|(_, event)| is_awaited(event))?;
                Some(latest.max(*time))
            });
            if let Some(latest) = latest {
                self.run_for(STEP)?;
                return Ok(latest - start);
            }
        }
        Err("some members have missed the news".into())
    }
}

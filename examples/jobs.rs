//! A job runner that spreads long-running jobs, such as queue consumers, over a few workers.
//!
//! It promises that:
//!
//! - every job finds a worker, about ten seconds after a crash or a partition;
//! - a worker that loses touch with the majority stops its jobs within five seconds;
//! - no job runs twice when workers join, drain or leave, nor in a partition, as long as the
//!   minority's jobs have stopped within `WAIT`. In a planned change, a job only stops for a moment.
//!
//! **It is not a lock.** A frozen process runs its old jobs for a moment when it wakes up, and so
//! may a worker whose datagrams take seconds. If that would corrupt data, use a consensus system.
//!
//! ```sh
//! cargo run --example jobs -- 1 3 127.0.0.1:9001 127.0.0.1:9001    # worker 1 of 3
//! cargo run --example jobs -- 2 3 127.0.0.1:9002 127.0.0.1:9001
//! cargo run --example jobs -- 3 3 127.0.0.1:9003 127.0.0.1:9001
//! ```
//!
//! Ctrl-C or SIGTERM drains a worker, which takes `WAIT`. All workers need the same list of jobs.
//! Change the number of workers by one at a time, so that the old and new majorities overlap. To
//! copy this file, you need the `signal-hook` crate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use grapevine::{Error, MemberFilter, MemberState, Node, PeerAddr, SetOptions};
use signal_hook::consts::{SIGINT, SIGTERM};

pub const TICK: Duration = Duration::from_millis(200);
pub const VOTE_TTL: Duration = Duration::from_secs(5);
/// How long a job takes to move. It must exceed `VOTE_TTL` by the time that all jobs need to stop.
pub const WAIT: Duration = Duration::from_secs(8);

/// Whether a worker takes jobs. A draining worker doesn't, but it still votes.
const ACCEPTS: &str = "jobs/accepts";
/// The workers that a worker considers alive. Seeing a majority isn't enough, because it may not
/// see us.
const VOTES: &str = "jobs/votes";
/// The jobs that a worker is running or is about to start.
const CLAIMS: &str = "jobs/claims";

/// Your code.
pub trait Jobs {
    /// Starts a job in the background.
    fn start(&mut self, job: &str);
    /// Stops a job, and returns only once it has ended.
    fn stop(&mut self, job: &str);
}

pub struct Worker {
    node: Node,
    size: usize,
    /// The jobs that are about to start, and when they were claimed.
    waiting: BTreeMap<String, Duration>,
    /// The jobs that are running, and when they last belonged here.
    running: BTreeMap<String, Duration>,
    last_vote: Duration,
    pub is_draining: bool,
}

impl Worker {
    /// There must never be more than `size` workers, or two sides could both have a majority.
    pub fn new(node: Node, size: usize) -> Worker {
        Worker {
            node,
            size,
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            last_vote: Duration::ZERO,
            is_draining: false,
        }
    }

    pub fn is_drained(&self) -> bool {
        self.is_draining && self.running.is_empty()
    }

    /// Call this every `TICK`, with a monotonic time. After an error, stop all jobs.
    pub fn tick(
        &mut self,
        now: Duration,
        all: &[String],
        jobs: &mut impl Jobs,
    ) -> Result<(), Error> {
        let was_frozen = now - self.last_vote > VOTE_TTL;
        let may_work = !was_frozen && self.has_majority();
        self.vote(now)?;
        self.node.set(ACCEPTS, &(may_work && !self.is_draining))?;

        let me = self.node.addr();
        let takers = self.node.candidates(&MemberFilter::alive().with_value(ACCEPTS, &true));
        let mine: BTreeSet<&String> =
            all.iter().filter(|job| takers.owners(job, 1) == [me]).collect();

        // A job that has to move keeps running here while its next worker waits.
        self.running.retain(|job, last_mine| {
            if mine.contains(job) {
                *last_mine = now;
            }
            let stays = may_work && now - *last_mine < WAIT;
            if !stays {
                jobs.stop(job);
            }
            stays
        });

        // If two workers claim a job at once, the wait lets each of them see the other's claim.
        let taken = self.claims_of_others();
        self.waiting.retain(|job, _| mine.contains(job));
        for job in mine {
            if self.running.contains_key(job) {
                continue;
            }
            let claimed_at = *self.waiting.entry(job.clone()).or_insert(now);
            if now - claimed_at >= WAIT && !taken.contains(job) {
                self.waiting.remove(job);
                self.running.insert(job.clone(), now);
                jobs.start(job);
            }
        }
        let claims: BTreeSet<&String> = self.running.keys().chain(self.waiting.keys()).collect();
        self.node.set(CLAIMS, &claims)?;
        Ok(())
    }

    fn vote(&mut self, now: Duration) -> Result<(), Error> {
        if now - self.last_vote >= VOTE_TTL / 5 {
            let workers = self.node.candidates(&MemberFilter::alive().with_key(ACCEPTS));
            let votes: Vec<PeerAddr> = workers.iter().collect();
            self.node.set_with(VOTES, &votes, SetOptions::new().ttl(VOTE_TTL))?;
            self.last_vote = now;
        }
        Ok(())
    }

    fn has_majority(&self) -> bool {
        let me = self.node.addr();
        let mut votes = self.node.find_key(VOTES);
        votes.retain(|entry| entry.decode::<Vec<PeerAddr>>().is_ok_and(|it| it.contains(&me)));
        self.node.health().is_ready() && votes.len() > self.size / 2
    }

    fn claims_of_others(&self) -> BTreeSet<String> {
        let others = MemberFilter::all().without_self();
        let mut claims = BTreeSet::new();
        for (member, entries) in self.node.members_with_entries(&others, CLAIMS) {
            // A failed worker may only be cut off, and needs time to notice.
            let may_be_working = member.state == MemberState::Alive || member.since < WAIT;
            if may_be_working && let Some(entry) = entries.first() {
                claims.extend(entry.decode::<Vec<String>>().unwrap_or_default());
            }
        }
        claims
    }
}

struct Printer;

impl Jobs for Printer {
    fn start(&mut self, job: &str) {
        println!("started {job}");
    }

    fn stop(&mut self, job: &str) {
        println!("stopped {job}");
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    let args: Vec<String> = env::args().skip(1).collect();
    let [number, size, bind, seeds @ ..] = &args[..] else {
        return Err("usage: NUMBER SIZE BIND [SEED...]".into());
    };
    let number: usize = number.parse()?;
    let size = size.parse()?;
    if !(1..=size).contains(&number) {
        return Err("NUMBER must be between 1 and SIZE, and different for each worker".into());
    }
    let node = Node::builder().name(format!("worker-{number}")).bind(bind).seeds(seeds).start()?;

    // A singleton, such as a scheduler, is just one more job.
    let mut all: Vec<String> = (1..=12).map(|queue| format!("queue/{queue}")).collect();
    all.push("scheduler".to_owned());

    let start = Instant::now();
    let mut worker = Worker::new(node.clone(), size);
    while !worker.is_drained() {
        worker.is_draining = is_ending.load(Ordering::SeqCst);
        worker.tick(start.elapsed(), &all, &mut Printer)?;
        thread::sleep(TICK);
    }
    Ok(node.leave(Duration::from_secs(5))?)
}

//! A job runner that spreads long-running jobs, such as queue consumers, over a few workers.
//!
//! It promises that:
//!
//! - every job finds a worker, about ten seconds after a crash and twenty after a cold start;
//! - a worker that loses touch with the majority tells its jobs to stop after five seconds;
//! - no job runs twice when workers join, drain or leave, nor in a partition, as long as
//!   jobs stop within `STOP_TIME`. In a planned change, a job only stops for a moment.
//!
//! **It is not a lock.** A frozen process runs its old jobs for a moment when it wakes up, and so
//! may a worker whose datagrams take seconds. If that would corrupt data, use a consensus system.
//!
//! ```sh
//! cargo run --example jobs -- 1 3 127.0.0.1:9001 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! cargo run --example jobs -- 2 3 127.0.0.1:9002 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! cargo run --example jobs -- 3 3 127.0.0.1:9003 127.0.0.1:9001 127.0.0.1:9002 127.0.0.1:9003
//! ```
//!
//! The arguments are the worker's number, how many workers there are (at least three), its address
//! and its seeds. Every worker is a seed, so that the others can restart while one is down.
//!
//! Ctrl-C or SIGTERM drains a worker, which takes 8 to 24 seconds. All workers need the same list
//! of jobs, with names of up to 240 bytes.
//!
//! Change the number of workers by one at a time, so that the old and new majorities overlap. To
//! copy this file, you need the `env_logger` and `signal-hook` crates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use grapevine_cluster::{Error, MemberFilter, MemberState, Node, PeerAddr, SetOptions};
use signal_hook::consts::{SIGINT, SIGTERM};

pub const TICK: Duration = Duration::from_millis(200);
pub const VOTE_TTL: Duration = Duration::from_secs(5);
/// The longest that a job may take to stop.
const STOP_TIME: Duration = Duration::from_secs(3);
/// How long a job takes to move. By then, a worker that was cut off has stopped it.
pub const WAIT: Duration = VOTE_TTL.saturating_add(STOP_TIME);
/// A new worker takes no jobs for longer than a move takes, so a crash loop can't keep them
/// waiting.
const PROBATION: Duration = WAIT.saturating_add(Duration::from_secs(2));
/// How long a job keeps running if no other worker gets ready to take it over.
const MAX_HANDOVER: Duration = WAIT.saturating_mul(3);

/// Whether a worker takes jobs. A draining worker doesn't, but it still votes.
const ACCEPTS: &str = "jobs/accepts";
/// The workers that a worker considers alive. Seeing a majority isn't enough, because it may not
/// see us.
const VOTES: &str = "jobs/votes";
/// Goes before each job that a worker has or wants. The value says whether its wait is over.
const CLAIM: &str = "jobs/claim/";

/// Your code. Neither method may block, because the worker has to keep voting.
pub trait Jobs {
    /// Starts a job in the background.
    fn start(&mut self, job: &str);
    /// Tells a job to stop, and returns whether it has ended. It is called until then.
    fn stop(&mut self, job: &str) -> bool;
}

pub struct Worker {
    node: Node,
    size: usize,
    claims: BTreeMap<String, Claim>,
    started: Duration,
    last_vote: Duration,
    pub is_draining: bool,
}

#[derive(Clone, Copy)]
enum Claim {
    /// If two workers claim a job at once, the wait lets each of them see the other's claim.
    Waiting {
        since: Duration,
    },
    /// The wait is over, but another worker may still have the job.
    Ready {
        last_mine: Duration,
    },
    Running {
        last_mine: Duration,
    },
    Stopping,
    Released,
}

impl Worker {
    /// There must never be more than `size` workers, or two sides could both have a majority.
    pub fn new(node: Node, size: usize, now: Duration) -> Result<Worker, &'static str> {
        if size < 3 {
            return Err("use at least three workers, or all jobs stop whenever one is down");
        }
        let claims = BTreeMap::new();
        Ok(Worker { node, size, claims, started: now, last_vote: now, is_draining: false })
    }

    pub fn is_drained(&self) -> bool {
        self.is_draining && self.claims.is_empty()
    }

    /// Call this every `TICK`, with a monotonic time. After an error, stop all jobs.
    pub fn tick(
        &mut self,
        now: Duration,
        all: &BTreeSet<String>,
        jobs: &mut impl Jobs,
    ) -> Result<(), Error> {
        let was_frozen = now - self.last_vote > VOTE_TTL;
        let may_work = !was_frozen && self.has_majority();
        let accepts = may_work && !self.is_draining && now - self.started >= PROBATION;
        self.node.set(ACCEPTS, accepts)?;
        self.vote(now)?;

        let me = self.node.addr();
        let takers = self.node.candidates(MemberFilter::alive().with_value(ACCEPTS, true));
        let is_mine = |job: &String| takers.owners(job, 1) == [me] && all.contains(job);
        for job in all.iter().filter(|job| is_mine(job)) {
            self.claims.entry(job.clone()).or_insert(Claim::Waiting { since: now });
        }

        let rivals = self.claims_of_others();
        for (job, claim) in &mut self.claims {
            match claim {
                Claim::Ready { last_mine } | Claim::Running { last_mine } if is_mine(job) => {
                    *last_mine = now;
                }
                _ => {}
            }
            let may_run = may_work && all.contains(job);
            *claim = match *claim {
                Claim::Waiting { .. } if !is_mine(job) => Claim::Released,
                Claim::Waiting { since } if now - since >= WAIT => Claim::Ready { last_mine: now },

                Claim::Ready { .. } if !may_run => Claim::Released,
                // The job is being stopped for us, so we take it even if it has just moved on.
                Claim::Ready { last_mine } if !rivals.contains_key(job) => {
                    jobs.start(job);
                    Claim::Running { last_mine }
                }
                Claim::Ready { last_mine } if now - last_mine > STOP_TIME => Claim::Released,

                Claim::Running { .. } if !may_run => Claim::Stopping,
                Claim::Running { last_mine } if last_mine == now => *claim,
                // A job that has to move keeps running until its next worker is ready.
                Claim::Running { .. } if rivals.get(job) == Some(&true) => Claim::Stopping,
                Claim::Running { last_mine } if now - last_mine > MAX_HANDOVER => Claim::Stopping,
                unchanged => unchanged,
            };
            if matches!(claim, Claim::Stopping) && jobs.stop(job) {
                *claim = Claim::Released;
            }
            let key = format!("{CLAIM}{job}");
            if let Claim::Released = claim {
                self.node.delete(&key)?;
            } else {
                self.node.set(&key, !matches!(claim, Claim::Waiting { .. }))?;
            }
        }
        self.claims.retain(|_, claim| !matches!(claim, Claim::Released));
        Ok(())
    }

    fn vote(&mut self, now: Duration) -> Result<(), Error> {
        if now - self.last_vote >= VOTE_TTL / 5 {
            let workers = self.node.candidates(MemberFilter::alive().with_key(ACCEPTS));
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

    /// Each job that another worker claims, and whether that worker's wait is over.
    fn claims_of_others(&self) -> BTreeMap<String, bool> {
        let others = MemberFilter::all().without_self();
        let mut claims = BTreeMap::new();
        for (member, entries) in self.node.members_with_entries(&others, CLAIM) {
            // A failed worker may only be cut off, and needs time to notice.
            if member.state == MemberState::Alive || member.since < WAIT {
                for entry in entries {
                    let job = entry.key[CLAIM.len()..].to_owned();
                    *claims.entry(job).or_default() |= entry.decode().unwrap_or(false);
                }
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

    fn stop(&mut self, job: &str) -> bool {
        println!("stopped {job}");
        true
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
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
    let builder = Node::builder().settings_from_env().name(format!("worker-{number}"));
    let node = builder.bind(bind).seeds(seeds).start()?;

    // A singleton, such as a scheduler, is just one more job.
    let mut all: BTreeSet<String> = (1..=12).map(|queue| format!("queue/{queue}")).collect();
    all.insert("scheduler".to_owned());

    let start = Instant::now();
    let mut worker = Worker::new(node.clone(), size, start.elapsed())?;
    while !worker.is_drained() {
        worker.is_draining = is_ending.load(Ordering::SeqCst);
        worker.tick(start.elapsed(), &all, &mut Printer)?;
        thread::sleep(TICK);
    }
    Ok(node.leave(Duration::from_secs(5))?)
}

//! Measures clusters that are large, busy or on bad networks. Requires Linux.
//!
//! ```text
//! cargo run --release -p grapevine-lab --bin busy   # the main table, on virtual time
//! busy writes n=500,kinds n=50,wan   # rows of your choice
//! busy churn n=200                   # mass start, restarts, replacements
//! busy outage n=90,regions=3,runs=5  # one site is cut off (or `crash`es), and returns
//! busy links rate=80,rtt=1500       # members behind slow links; `links.rs` lists the settings
//! busy api n=1000,keys=100           # calls; memory is right for the first row only
//! busy watch n=1000,keys=20          # a watch whose queue has overflowed once
//! busy readers owners=3 owners=1     # `set` and heartbeats while four threads call `find("")`
//! busy targets crash loss            # failures, large joins and bad networks, against limits
//! busy scale 2000                    # one very large cluster
//! ```
//!
//! `readers` also takes `entries`, `readers`, `interval` and `for`, and one of `watch`, `state`,
//! `metrics` and `control` to replace `find`. The settings and columns of `writes` are:
//!
//! | setting | default | |
//! |---|---|---|
//! | `n`, `writers` | 50, all | members, and how many of them write |
//! | `every`, `burst` | 1000, 1 | ms between writes, writes per burst |
//! | `keys`, `size` | 1, 8 | keys that are written in turn, bytes per value |
//! | `same`, `ttl`, `try` | | an unchanged value, a TTL in ms, `try_set` |
//! | `delay`, `loss`, `wan` | 0, 0 | ms one way, percent; `wan` is 50 ms and 2% |
//! | `regions`, `zones` | | members take turns among this many regions, or zones of one region |
//! | `unaware` | | they are not told their `zone` |
//! | `budget`, `fanout` | as in `Config` | `send_budget` and `fanout` |
//! | `batch` | as in `Config` | `batch_period` in ms |
//! | `warm`, `for` | 2, 5 | seconds of warm-up, and of measurement |
//! | `seed` | 1 | the seed of the RNG |
//! | `kinds` | | also print the copies of a change, and the bytes by kind of message |
//!
//! | column | |
//! |---|---|
//! | kB/s, dgram/s | UDP payload and datagrams that a node sends, without encryption |
//! | floor, ratio | each change received once, as key + value + 8 bytes; kB/s divided by that |
//! | p50, p99 | time from a write until a reader has it or a later one |
//! | mcores | CPU time of a node's core and of the simulator, without system calls |
//! | set, crash | time until every member sees a quiet member's key, or a crash; else the share that did |
//! | false, expired | reports of live members as failed; renewed entries that expired at a reader |
//!
//! Writes that haven't arrived by the end count at their current age. Only `mcores` varies between
//! runs.

#![forbid(unsafe_code)]

mod api;
mod churn;
mod cluster;
mod links;
mod outage;
mod readers;
mod scale;
mod targets;
mod writes;

use std::process::ExitCode;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The rows of the main table.
const TABLE: &[&str] = &[
    // Small keys.
    "n=10",
    "n=50",
    "n=100",
    "n=100,batch=250",
    "n=100,batch=1000,warm=5,for=20",
    "n=500",
    "n=200,wan",
    "n=50,every=100",
    "n=10,writers=1,every=1,burst=10,keys=10000",
    // Large values. The second one changes faster than a round trip.
    "n=50,size=3000,wan,for=30",
    "n=10,writers=1,size=5000,every=50,wan",
    // Renewals of a TTL, which should cost the same for both sizes.
    "n=50,same,ttl=3000,wan,for=30",
    "n=50,size=1100,same,ttl=3000,wan,for=30",
    // Four times more writes than the send budget allows, and renewals with that budget.
    "n=50,size=800,budget=10000,for=20",
    "n=50,size=800,budget=10000,same,ttl=3000",
    // Quiet clusters, for the columns `set` and `crash`.
    "n=500,writers=0",
    "n=100,writers=0,loss=30,for=10",
];

/// Settings such as `n=200,every=100,wan`.
#[derive(Clone, Copy)]
pub struct Settings<'a>(&'a str);

impl Settings<'_> {
    fn number(self, name: &str, default: u64) -> u64 {
        let mut pairs = self.0.split(',').filter_map(|part| part.split_once('='));
        pairs.find(|(key, _)| *key == name).map_or(default, |(_, n)| n.parse().expect("a number"))
    }

    fn has(self, flag: &str) -> bool {
        self.0.split(',').any(|part| part == flag)
    }
}

/// The CPU time of this thread.
fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        [] => writes::table(TABLE),
        ["writes", ref rows @ ..] => writes::table(rows),
        ["links"] => links::table(links::TABLE),
        ["links", ref rows @ ..] => links::table(rows),
        ["churn", ref rows @ ..] => run_each(rows, churn::run),
        ["outage", ref rows @ ..] => run_each(rows, outage::run),
        ["api", ref rows @ ..] => run_each(rows, api::calls),
        ["watch", ref rows @ ..] => run_each(rows, api::watch),
        ["readers", ref rows @ ..] => {
            for row in rows {
                readers::run(Settings(row));
            }
        }
        ["targets", ref groups @ ..] => return targets::run(groups),
        ["scale", size] => {
            let Err(error) = scale::run(size) else { return ExitCode::SUCCESS };
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
        _ => {
            eprintln!("usage: busy [writes|links|churn|outage|api|watch|readers SETTINGS...]");
            eprintln!("       busy targets [GROUP...]");
            eprintln!("       busy scale MEMBERS");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

fn run_each(rows: &[&str], measure: fn(Settings)) {
    for row in rows {
        measure(Settings(row));
    }
}

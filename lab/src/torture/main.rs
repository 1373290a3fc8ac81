//! Runs clusters of real nodes on virtual time, with faults that are drawn from a seed. The
//! invariants are checked at every step.
//!
//! ```sh
//! cargo run --release -p grapevine-lab --bin torture -- --seeds 64
//! ```

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use grapevine::internals::{FaultKind, Outcome, Plan, Statistics, Torture, shrink, torture};
use parking_lot::Mutex;
use rayon::prelude::*;

/// After this number of failures, no further run starts.
const MAX_FAILURES: usize = 8;

/// Runs clusters on virtual time, with faults that are drawn from a seed.
#[derive(Clone, Parser)]
struct Options {
    /// Number of runs, with the seeds from 1
    #[arg(long, default_value_t = 64)]
    seeds: u64,
    /// A single run with this seed
    #[arg(long)]
    seed: Option<u64>,
    #[arg(long, default_value_t = 8)]
    nodes: usize,
    /// Virtual time with faults
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Add a member that lies
    #[arg(long)]
    lies: bool,
    /// Leave out these kinds of faults, as in cut,crash
    #[arg(long, value_delimiter = ',')]
    without: Vec<FaultKind>,
    /// Only these faults of a run, as printed by --shrink
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    faults: Option<Vec<usize>>,
    /// Find the faults that a failing run needs
    #[arg(long)]
    shrink: bool,
    /// Write everything that happens in the run of --seed to this file
    #[arg(long, requires = "seed")]
    record: Option<PathBuf>,
}

impl Options {
    fn kinds(&self) -> impl Iterator<Item = FaultKind> {
        let is_selected = |kind: &FaultKind| {
            !self.without.contains(kind) && (self.lies || *kind != FaultKind::Lies)
        };
        FaultKind::ALL.into_iter().filter(is_selected)
    }

    /// Returns the run with this seed.
    fn torture(&self, seed: u64) -> Torture {
        let duration = Duration::from_secs(self.seconds);
        let mut plan = Plan::of_kinds(seed, self.nodes, duration, self.kinds());
        if let Some(faults) = &self.faults {
            let mut index = 0..;
            plan.faults.retain(|_| index.next().is_some_and(|index| faults.contains(&index)));
        }
        let mut torture = Torture::new(plan);
        torture.record = self.record.is_some();
        torture
    }

    /// Returns the command that repeats the run with this seed.
    fn replay(&self, seed: u64) -> String {
        let Options { nodes, seconds, .. } = self;
        let mut command = format!(
            "cargo run --release -p grapevine-lab --bin torture -- --seed {seed} --nodes {nodes} \
             --seconds {seconds}"
        );
        if self.lies {
            command += " --lies";
        }
        if !self.without.is_empty() {
            command +=
                &format!(" --without {}", joined(self.without.iter().map(|kind| kind.as_str())));
        }
        if let Some(faults) = &self.faults {
            command += &format!(" --faults {}", joined(faults));
        }
        command
    }
}

fn joined(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// The totals of all runs.
#[derive(Default)]
struct Sum {
    runs: u64,
    steps: u64,
    simulated: Duration,
    slowest: (Duration, u64),
    statistics: Statistics,
    failed: Vec<u64>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let seeds = options.seed.map_or(1..=options.seeds, |seed| seed..=seed);
    let (start, sum) = (Instant::now(), Mutex::new(Sum::default()));
    let error = seeds.into_par_iter().try_for_each(|seed| {
        if sum.lock().failed.len() >= MAX_FAILURES {
            return Ok(());
        }
        let outcome = torture(&options.torture(seed)).map_err(|error| error.to_string())?;
        if let Some(file) = &options.record {
            std::fs::write(file, &outcome.record).map_err(|error| error.to_string())?;
        }
        let mut sum = sum.lock();
        sum.add(seed, &outcome);
        if let Some(violation) = &outcome.violation {
            // Print it at once, because the other runs may take an hour.
            println!("\nFAILED seed {seed}: {violation}\n  {}", options.replay(seed));
        }
        if sum.runs.is_multiple_of((options.seeds / 64).max(1)) {
            println!("{} runs, {} failed, {:.0?}", sum.runs, sum.failed.len(), start.elapsed());
        }
        Ok::<_, String>(())
    });
    if let Err(error) = error {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    report(&options, &sum.into_inner())
}

impl Sum {
    fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.runs += 1;
        self.steps += outcome.steps;
        self.simulated += outcome.simulated;
        self.slowest = self.slowest.max((outcome.settled, seed));
        self.statistics.add(&outcome.statistics);
        if outcome.violation.is_some() {
            self.failed.push(seed);
        }
    }
}

fn report(options: &Options, sum: &Sum) -> ExitCode {
    println!("\nfaults:");
    for (name, count) in sum.statistics.fields() {
        println!("  {name:16} {count}");
    }
    let (slowest, seed) = sum.slowest;
    println!("all nodes agreed at most {slowest:.1?} after the faults had ended (seed {seed})");
    println!(
        "{} runs of {} nodes, {:.1} h of virtual time, {} steps, each checked",
        sum.runs,
        options.nodes,
        sum.simulated.as_secs_f64() / 3_600.0,
        sum.steps
    );
    if !sum.failed.is_empty() {
        println!("\nFAILED seeds: {:?}", sum.failed);
        if options.shrink {
            sum.failed.iter().for_each(|seed| print_needed_faults(options, *seed));
        }
        return ExitCode::FAILURE;
    }
    let idle: Vec<FaultKind> =
        options.kinds().filter(|kind| count(*kind, &sum.statistics) == 0).collect();
    // A few runs may miss a kind by chance.
    if !idle.is_empty() && sum.runs >= 16 && options.faults.is_none() {
        println!(
            "\nFAILED: these faults never statistics: {}",
            joined(idle.iter().map(|kind| kind.as_str()))
        );
        return ExitCode::FAILURE;
    }
    println!("all invariants hold");
    ExitCode::SUCCESS
}

/// Returns how often this kind of fault has statistics.
fn count(kind: FaultKind, statistics: &Statistics) -> u64 {
    match kind {
        FaultKind::Loss => statistics.lost,
        FaultKind::Duplication => statistics.duplicated,
        FaultKind::Delay => statistics.delayed,
        FaultKind::Reordering => statistics.reordered,
        FaultKind::Corruption => statistics.corrupted,
        FaultKind::Truncation => statistics.truncated,
        FaultKind::Replay => statistics.replayed,
        FaultKind::SlowLink => statistics.slowed,
        FaultKind::Cut => statistics.cut,
        FaultKind::OneWayCut => statistics.cut_one_way,
        FaultKind::Crash => statistics.crashes.min(statistics.restarts),
        FaultKind::ClockSetBack => statistics.clocks_set_back,
        FaultKind::Replacement => statistics.replacements,
        FaultKind::Leave => statistics.leaves,
        FaultKind::Pause => statistics.pauses,
        FaultKind::Sleep => statistics.sleeps,
        FaultKind::Drift => statistics.drifts,
        FaultKind::StalledSubscriber => statistics.events_missed,
        FaultKind::Recorder => statistics.recorded,
        FaultKind::Lies => statistics.lies,
    }
}

/// Prints the faults that a failing run needs, and the command to repeat it with these alone.
fn print_needed_faults(options: &Options, seed: u64) {
    let failing = options.torture(seed);
    let Ok(shrunk) = shrink(&failing, |_| ()) else { return };
    println!("\nseed {seed} needs these faults:");
    let mut needed = Vec::new();
    for (index, planned) in failing.plan.faults.iter().enumerate() {
        if shrunk.plan.faults.contains(planned) {
            println!(
                "  {index:3} {:.2?} to {:.2?}  {:?}",
                planned.from, planned.until, planned.fault
            );
            needed.push(index);
        }
    }
    println!("  {}", Options { faults: Some(needed), ..options.clone() }.replay(seed));
}

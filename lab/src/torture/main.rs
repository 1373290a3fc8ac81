//! Runs whole deployments on virtual time, with faults that are drawn from a seed, and checks the
//! guarantees.
//!
//! ```sh
//! cargo run --profile checked -p grapevine-lab --bin torture -- --seeds 500
//! cargo run --profile checked -p grapevine-lab --bin torture -- --realistic --seeds 20
//! ```

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use grapevine_testkit::torture::{
    Coverage, FaultKind, Links, Outcome, Plan, Realistic, Torture, shrink, torture,
};
use parking_lot::Mutex;
use rayon::prelude::*;

/// How many failing runs are printed for each rule.
const SHOWN: usize = 3;
/// Fewer runs than this may miss something by chance, so their coverage isn't checked.
const RUNS_FOR_COVERAGE: u64 = 100;

/// Runs whole deployments on virtual time, with faults that are drawn from a seed.
#[derive(Clone, Parser)]
struct Options {
    /// Number of runs
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Seed for the first run
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Run clusters of a realistic size, with default settings and one incident at a time
    #[arg(long, conflicts_with_all = ["seconds", "past", "lies", "without", "shrink"])]
    realistic: bool,
    /// Number of members, or a range (10-30 with --realistic)
    #[arg(long, default_value = "1-5", value_parser = parse_range)]
    #[arg(default_value_if("realistic", "true", "10-30"))]
    nodes: RangeInclusive<usize>,
    /// How long to inject faults, in virtual time
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Whether clusters start with encryption keys (by default, some of them do)
    #[arg(long)]
    keys: Option<bool>,
    /// Whether some members are always behind slow or long links (by default, in every third run)
    #[arg(long)]
    links: Option<bool>,
    /// Whether clusters have full maps or idle for long (by default, in one run out of three)
    #[arg(long)]
    past: Option<bool>,
    /// Add a member that lies
    #[arg(long)]
    lies: bool,
    /// Skip these kinds of faults, for example cut,crash
    #[arg(long, value_delimiter = ',')]
    without: Vec<FaultKind>,
    /// Inject only these faults, as printed by --shrink; with --realistic, only these episodes
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    faults: Option<Vec<usize>>,
    /// Reduce a failing run to the faults that it needs
    #[arg(long)]
    shrink: bool,
    /// Write a full trace of the --seed run to this file
    #[arg(long, requires = "seed")]
    record: Option<PathBuf>,
}

/// The totals of all runs.
#[derive(Default)]
struct Totals {
    runs: u64,
    failed_runs: u64,
    steps: u64,
    /// The sum of the runs' hashes, which a refactoring must leave unchanged.
    trace_hash: u64,
    simulated: Duration,
    /// The longest time until all nodes agreed, with its seed.
    slowest: (Duration, u64),
    coverage: Coverage,
    /// The seeds that broke each rule.
    broken: BTreeMap<&'static str, Vec<u64>>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let seeds = match options.seed {
        Some(seed) => seed..seed + 1,
        None => options.first..options.first + options.seeds,
    };
    let start = Instant::now();
    let totals = Mutex::new(Totals::default());
    let result = seeds.into_par_iter().try_for_each(|seed| {
        let outcome = options.run(seed)?;
        if let Some(file) = &options.record {
            std::fs::write(file, &outcome.record).map_err(|error| error.to_string())?;
        }
        let mut totals = totals.lock();
        totals.add(seed, &outcome);
        // Print immediately, because the remaining runs may take an hour.
        for violation in &outcome.violations {
            if totals.broken[violation.rule].len() <= SHOWN {
                println!("FAILED seed {seed}: {violation}");
            }
        }
        if totals.runs.is_multiple_of((options.seeds / 10).max(10)) {
            println!(
                "{} runs, {} failed, {:.0?}",
                totals.runs,
                totals.failed_runs,
                start.elapsed()
            );
        }
        Ok::<_, String>(())
    });
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    report(&options, &totals.into_inner())
}

fn report(options: &Options, totals: &Totals) -> ExitCode {
    if options.seed.is_none() {
        println!("\ncoverage:\n{}", totals.coverage);
    }
    let (slowest, seed) = totals.slowest;
    println!("all nodes agreed at most {slowest:.1?} after the faults had ended (seed {seed})");
    let hours = totals.simulated.as_secs_f64() / 3_600.0;
    println!("{} runs, {hours:.1} h of virtual time, {} steps", totals.runs, totals.steps);
    println!("trace hash {:016x}", totals.trace_hash);
    for (rule, seeds) in &totals.broken {
        println!("\nFAILED: {rule} in {} runs: {}", seeds.len(), joined(seeds.iter().take(12)));
        println!("  {}", options.command(seeds[0]));
        if options.shrink {
            print_needed_faults(options, seeds[0]);
        }
    }
    if !totals.broken.is_empty() {
        return ExitCode::FAILURE;
    }
    let kinds: Vec<FaultKind> = FaultKind::honest().collect();
    let missing = if options.realistic {
        totals.coverage.missing_in_realistic_runs()
    } else {
        totals.coverage.missing(&kinds)
    };
    let is_complete_run = options.without.is_empty()
        && options.faults.is_none()
        && options.links.is_none()
        && options.past.is_none()
        && !options.lies;
    if is_complete_run && totals.runs >= RUNS_FOR_COVERAGE && !missing.is_empty() {
        println!("\nFAILED: these never occurred: {}", missing.join(", "));
        return ExitCode::FAILURE;
    }
    println!("all invariants hold");
    ExitCode::SUCCESS
}

/// Prints the faults that a failing run needs, and the command to repeat it with these alone.
fn print_needed_faults(options: &Options, seed: u64) {
    let failing = Options { faults: None, ..options.clone() }.torture(seed);
    let Ok(shrunk) = shrink(&options.torture(seed)) else { return };
    let deployment = &failing.deployment;
    println!(
        "  {} members, {:?}, interval {:?}; it needs these faults:",
        failing.plan.nodes, deployment.seeding, deployment.config.interval
    );
    let mut needed = Vec::new();
    for (index, planned) in failing.plan.faults.iter().enumerate() {
        if shrunk.plan.faults.contains(planned) {
            println!(
                "  {index:3} {:.2?} to {:.2?} {:?}",
                planned.from, planned.until, planned.fault
            );
            needed.push(index);
        }
    }
    println!("  {}", Options { faults: Some(needed), ..options.clone() }.command(seed));
}

impl Options {
    fn run(&self, seed: u64) -> Result<Outcome, String> {
        let outcome =
            if self.realistic { self.realistic(seed).run() } else { torture(&self.torture(seed)) };
        outcome.map_err(|error| error.to_string())
    }

    fn size(&self, seed: u64) -> usize {
        self.nodes.start() + seed as usize % self.nodes.clone().count()
    }

    fn has_links(&self, seed: u64) -> bool {
        self.links.unwrap_or(Links::are_default_for(seed))
    }

    /// Returns the realistic run with this seed.
    fn realistic(&self, seed: u64) -> Realistic {
        let mut run = Realistic::random(seed, self.size(seed));
        if let Some(numbers) = &self.faults {
            run.episodes = numbers.iter().filter_map(|it| run.episodes.get(*it).copied()).collect();
        }
        run.has_keys = self.keys.unwrap_or(run.has_keys);
        if self.has_links(seed) {
            run.add_links();
        }
        run.record = self.record.is_some();
        run
    }

    /// Returns the small run with this seed.
    fn torture(&self, seed: u64) -> Torture {
        let duration = Duration::from_secs(self.seconds);
        let nodes = self.size(seed);
        let mut plan = Plan::random(seed, nodes, duration);
        if self.lies {
            plan.faults.extend(Plan::of_kinds(seed, nodes, duration, [FaultKind::Lies]).faults);
        }
        plan.faults.retain(|planned| !self.without.contains(&planned.kind));
        if let Some(faults) = &self.faults {
            plan.faults = faults.iter().filter_map(|it| plan.faults.get(*it).cloned()).collect();
        }
        let mut torture = Torture::new(plan);
        torture.deployment.has_keys = self.keys.unwrap_or(torture.deployment.has_keys);
        if self.past.unwrap_or(torture.has_past_by_default()) {
            torture.add_past();
        }
        if self.has_links(seed) {
            torture.add_links();
        }
        torture.record = self.record.is_some();
        torture
    }

    /// Returns the command that repeats the run with this seed.
    fn command(&self, seed: u64) -> String {
        let mut command = format!(
            "cargo run --profile checked -p grapevine-lab --bin torture -- --seed {seed} --nodes {}-{}",
            self.nodes.start(),
            self.nodes.end(),
        );
        if self.realistic {
            command += " --realistic";
        } else {
            command += &format!(" --seconds {}", self.seconds);
        }
        if let Some(keys) = self.keys {
            command += &format!(" --keys {keys}");
        }
        if let Some(links) = self.links {
            command += &format!(" --links {links}");
        }
        if let Some(past) = self.past {
            command += &format!(" --past {past}");
        }
        if self.lies {
            command += " --lies";
        }
        if !self.without.is_empty() {
            let kinds = self.without.iter().map(|kind| kind.as_str());
            command += &format!(" --without {}", joined(kinds));
        }
        if let Some(faults) = &self.faults {
            command += &format!(" --faults {}", joined(faults));
        }
        command
    }
}

impl Totals {
    fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.runs += 1;
        self.trace_hash = self.trace_hash.wrapping_add(outcome.trace_hash);
        self.steps += outcome.steps;
        self.simulated += outcome.simulated;
        self.slowest = self.slowest.max((outcome.settled, seed));
        self.coverage.add(&outcome.coverage);
        if !outcome.violations.is_empty() {
            self.failed_runs += 1;
        }
        for violation in &outcome.violations {
            self.broken.entry(violation.rule).or_default().push(seed);
        }
    }
}

/// Parses `5` or `1-5`.
fn parse_range(text: &str) -> Result<RangeInclusive<usize>, String> {
    let (fewest, most) = text.split_once('-').unwrap_or((text, text));
    match (fewest.parse(), most.parse()) {
        (Ok(fewest), Ok(most)) if fewest <= most => Ok(fewest..=most),
        _ => Err("expected a number like 16, or a range like 1-5".to_owned()),
    }
}

fn joined(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

//! Reproduces the figures of the two papers that this library follows, with its own reconciliation,
//! flow control and detector.
//!
//! Each figure is printed next to the paper's result and an independent simulation's. A `CHECK`
//! line says whether it is in the expected range, and the exit status is 1 if any figure isn't.
//! `lab/PAPERS.md` explains the figures.
//!
//! ```sh
//! cargo run --release -p grapevine-lab --bin papers              # everything: some minutes
//! cargo run --release -p grapevine-lab --bin papers -- 3 spread  # a part
//! ```

mod detection;
mod flow;
mod gossip;
mod plot;
mod rates;
mod report;
mod spread;
mod staleness;
mod trace;

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, ValueEnum};

/// A result whose error is printed before the process exits.
type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Reproduces the figures from the two papers behind Grapevine, using the library's own code.
///
/// The exit status is 1 if a figure is out of range.
#[derive(Parser)]
struct Options {
    /// Experiments to run [default: all]
    experiments: Vec<Experiment>,
    /// Runs per experiment, each with a different seed (doesn't apply to `spread`)
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    runs: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output directory for the plots
    #[arg(long, default_value = "target/papers")]
    plots: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Experiment {
    /// How stale copies become while messages cannot hold all updates
    #[value(name = "1")]
    Staleness,
    /// The rate that flow control permits
    #[value(name = "2")]
    Rates,
    /// Mistakes and detection time on a week's trace of heartbeats
    #[value(name = "3")]
    Detection,
    /// Rounds until all nodes have an update
    Spread,
}

impl Options {
    fn seeds(&self) -> Range<u64> {
        self.seed..self.seed.saturating_add(self.runs)
    }
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the experiments. Returns whether all figures are in the expected range.
fn run(options: &Options) -> Outcome<bool> {
    std::fs::create_dir_all(&options.plots)?;
    let all = Experiment::value_variants();
    let selected = if options.experiments.is_empty() { all } else { &options.experiments };
    let mut all_ok = true;
    for experiment in selected {
        let (title, figures) = match experiment {
            Experiment::Staleness => {
                ("Experiment 1: what one observer is missing", staleness::figures(options)?)
            }
            Experiment::Rates => {
                ("Experiment 2: the permitted rate, in updates a second", rates::figures(options)?)
            }
            Experiment::Detection => {
                ("Experiment 3: detectors on a week's trace", detection::figures(options)?)
            }
            Experiment::Spread => {
                ("Spread: rounds until all nodes have an update", spread::figures(options)?)
            }
        };
        all_ok &= report::print(title, &figures);
    }
    println!("plots in {}", options.plots.display());
    Ok(all_ok)
}

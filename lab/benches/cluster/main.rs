//! Measures the speed and cost of Grapevine and chitchat 0.13, one after the other on the same
//! machine. It prints the tables and draws the plots for `docs/reference/BENCHMARKS.md`.
//!
//! ```text
//! cargo bench -p grapevine-lab --bench cluster                          # everything
//! cargo bench -p grapevine-lab --bench cluster -- --quick spread idle   # two sections, shortened
//! ```

#![forbid(unsafe_code)]

mod plots;
mod runner;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{error, fs};

use clap::{Parser, ValueEnum};
use grapevine_lab::three_digits;

use crate::plots::{Curves, Point};
use crate::runner::{Figures, Runner};

type Outcome<T> = Result<T, Box<dyn error::Error>>;

/// Compares Grapevine with chitchat 0.13.
///
/// It needs Linux and an otherwise idle machine, because any other load distorts the timings.
#[derive(Parser)]
struct Options {
    /// The sections to measure [default: all]
    sections: Vec<Section>,
    /// Take fewer samples
    #[arg(long)]
    quick: bool,
    /// Measure Grapevine only
    #[arg(long)]
    no_chitchat: bool,
    /// The directory for the plots
    #[arg(long, default_value = concat!(env!("CARGO_TARGET_TMPDIR"), "/plots"))]
    plots: PathBuf,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Section {
    /// The size of a minimal program
    Binary,
    /// Delay and cost while every node writes, with a plot
    Busy,
    /// The cost of idle clusters of 10 to 1,000 nodes, with a plot
    Size,
    /// The cost of an idle cluster with a short interval
    Idle,
    /// The cost of encryption
    Encryption,
    /// How fast one change reaches every node
    Spread,
    /// How fast a new node fetches the state
    Join,
    /// How fast a large cluster starts
    Start,
    /// How fast a crash is detected
    Detect,
    /// The rates that shared keys and topics can sustain
    Sustained,
}

/// A figure that the scenarios report.
#[derive(Clone, Copy)]
struct Metric {
    field: &'static str,
    label: &'static str,
}

const CPU: Metric = Metric { field: "cpu_millicores", label: "CPU per node (millicores)" };
const TRAFFIC: Metric = Metric { field: "kb_per_s", label: "Traffic per node (kB/s)" };
const DATAGRAMS: Metric = Metric { field: "datagrams_per_s", label: "Datagrams per node (1/s)" };
const WAKEUPS: Metric = Metric { field: "wakeups_per_s", label: "Wakeups per node (1/s)" };
const MEMORY: Metric = Metric { field: "mb", label: "Memory per node (MB)" };
const ALLOCATIONS: Metric =
    Metric { field: "allocations_per_round", label: "Allocations per node and interval" };
const STARTUP: Metric = Metric { field: "all_alive_s", label: "Startup (s)" };
const FALSE_FAILURES: Metric = Metric { field: "false_failures", label: "False failures" };
const DROPPED: Metric = Metric { field: "dropped_by_kernel", label: "Datagrams dropped" };
const DELAY: Metric = Metric { field: "p50_ms", label: "Median delay (ms)" };
const P99_DELAY: Metric = Metric { field: "p99_ms", label: "p99 delay (ms)" };
const MEDIAN: Metric = Metric { field: "median_ms", label: "Median (ms)" };
const WORST: Metric = Metric { field: "worst_ms", label: "Worst (ms)" };

/// A Markdown table that is printed row by row, with one column for each metric.
struct Table(&'static [Metric]);

fn main() -> Outcome<ExitCode> {
    let options = Options::parse();
    // `cargo test --all-targets` also runs benchmarks.
    if !options.bench {
        println!("nothing measured; run it with: cargo bench -p grapevine-lab --bench cluster");
        return Ok(ExitCode::SUCCESS);
    }
    fs::create_dir_all(&options.plots)?;
    let runner = &mut Runner::new(&options);
    let sections =
        if options.sections.is_empty() { Section::value_variants() } else { &options.sections };
    for section in sections {
        println!("\n## {section:?}");
        match section {
            Section::Binary => binary(runner),
            Section::Busy => busy(runner, &options.plots)?,
            Section::Size => size(runner, &options.plots)?,
            Section::Idle => idle(runner),
            Section::Encryption => encryption(runner),
            Section::Spread => spread(runner),
            Section::Join => join(runner),
            Section::Start => start(runner),
            Section::Detect => detect(runner),
            Section::Sustained => sustained(runner),
        }
    }
    Ok(if runner.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn binary(runner: &mut Runner) {
    let table = Table::new(&[
        Metric { field: "mb", label: "Stripped binary (MB)" },
        Metric { field: "crates", label: "Dependencies" },
    ]);
    table.row("chitchat", &runner.minimal("chitchat", "chitchat"));
    table.row("Grapevine", &runner.minimal("grapevine", "grapevine"));
    table.row("Grapevine with encryption", &runner.minimal("grapevine", "encryption"));
}

/// Each library has one setting that trades CPU time for delay, so this sweeps both.
fn busy(runner: &mut Runner, directory: &Path) -> Outcome<()> {
    let table = Table::new(&[DELAY, P99_DELAY, CPU, TRAFFIC, DATAGRAMS]);
    let point = |figures: &Figures, ms| {
        Some(Point { x: figures.get(CPU)?, y: figures.get(DELAY)?, label: format!("{ms} ms") })
    };
    let mut curves = Curves::default();
    for ms in [100, 300, 1_000] {
        let figures =
            runner.best_chitchat(&format!("busy --keys 0 --interval-ms {ms} --seconds"), 15);
        table.row(&format!("chitchat, interval {ms} ms"), &figures);
        curves.chitchat.extend(point(&figures, ms));
    }
    for ms in [30, 100, 300, 950] {
        let line = format!("busy --keys 0 --interval-ms 1000 --batch-ms {ms} --seconds");
        let figures = runner.grapevine(&line, 15);
        table.row(&format!("Grapevine, `batch_period` {ms} ms"), &figures);
        curves.grapevine.extend(point(&figures, ms));
    }
    plots::delay_against_cpu(directory, &curves)
}

fn size(runner: &mut Runner, directory: &Path) -> Outcome<()> {
    let table = Table::new(&[TRAFFIC, CPU, WAKEUPS, MEMORY, FALSE_FAILURES, DROPPED]);
    let mut traffic = Curves::default();
    let mut cpu = Curves::default();
    for nodes in [10, 100, 300, 1_000] {
        let line = format!("idle --nodes {nodes} --interval-ms 1000 --keys 0 --seconds");
        // On two cores, 1,000 chitchat nodes don't find each other within the time limit.
        let theirs =
            if nodes < 1_000 { runner.best_chitchat(&line, 20) } else { Figures::default() };
        let ours = runner.grapevine(&line, 20);
        table.compare(&format!("{nodes} nodes"), &theirs, &ours);
        let point = |y| Point { x: nodes.into(), y, label: String::new() };
        for (curves, metric) in [(&mut traffic, TRAFFIC), (&mut cpu, CPU)] {
            curves.chitchat.extend(theirs.get(metric).map(point));
            curves.grapevine.extend(ours.get(metric).map(point));
        }
    }
    plots::cost_against_size(directory, &traffic, &cpu)
}

fn idle(runner: &mut Runner) {
    let table = Table::new(&[TRAFFIC, DATAGRAMS, CPU, MEMORY, ALLOCATIONS]);
    table.row("chitchat", &runner.best_chitchat("idle --seconds", 20));
    table.row("Grapevine", &runner.grapevine("idle --seconds", 20));
    table.row("Grapevine with encryption", &runner.grapevine("idle --keyed --seconds", 20));
}

fn encryption(runner: &mut Runner) {
    let table = Table::new(&[
        Metric { field: "seal_us", label: "Encrypt (µs)" },
        Metric { field: "open_us", label: "Decrypt (µs)" },
        Metric { field: "refuse_us", label: "Reject a forgery (µs)" },
        Metric { field: "allocations_per_refusal", label: "Allocations per forgery" },
    ]);
    table.row("1,400 bytes", &runner.grapevine("seal --samples", 600));
}

fn spread(runner: &mut Runner) {
    let table = Table::new(&[MEDIAN, WORST]);
    for (name, options, samples) in [
        ("32 bytes, interval 100 ms", "--interval-ms 100", 60),
        ("32 bytes, interval 1 s", "--interval-ms 1000", 15),
        ("60 kB, interval 100 ms", "--keys 1 --value-bytes 60000", 15),
        ("60 kB, interval 100 ms, 10% loss", "--keys 1 --value-bytes 60000 --loss 10", 15),
    ] {
        let line = format!("spread {options} --samples");
        let theirs = runner.best_chitchat(&line, samples);
        table.compare(name, &theirs, &runner.grapevine(&line, samples));
    }
}

fn join(runner: &mut Runner) {
    let table = Table::new(&[MEDIAN, WORST]);
    for (name, options, samples) in [
        ("Interval 100 ms", "--interval-ms 100", 9),
        ("Interval 100 ms, 1% loss", "--interval-ms 100 --loss 1", 9),
        ("Interval 1 s", "--interval-ms 1000", 3),
    ] {
        let line = format!("newcomer --keys 10000 --value-bytes 100 {options} --samples");
        let theirs = runner.best_chitchat(&line, samples);
        table.compare(name, &theirs, &runner.grapevine(&line, samples));
    }
}

/// A start saturates the cores and varies a lot, so every sample gets a row.
fn start(runner: &mut Runner) {
    let table = Table::new(&[STARTUP, FALSE_FAILURES]);
    let line = |nodes| format!("start --nodes {nodes} --interval-ms 1000 --keys");
    for _ in 0..3 {
        let theirs = runner.best_chitchat(&line(300), 0);
        table.compare("300 nodes", &theirs, &runner.grapevine(&line(300), 0));
    }
    for _ in 0..5 {
        table.row("1000 nodes: Grapevine", &runner.grapevine(&line(1_000), 0));
    }
}

fn detect(runner: &mut Runner) {
    let table = Table::new(&[MEDIAN, WORST, FALSE_FAILURES]);
    let line = "detect --nodes 50 --interval-ms 1000 --seconds 150 --samples";
    // Detection depends on timers and not on the wire format, so one of these long runs is enough.
    table.row("chitchat", &runner.run("chitchat", line, 20));
    table.row("Grapevine", &runner.grapevine(line, 20));
}

fn sustained(runner: &mut Runner) {
    let table = Table::new(&[
        Metric { field: "writes_per_s", label: "Writes (1/s)" },
        Metric { field: "payload_kb_per_s", label: "Payload (kB/s)" },
        CPU,
    ]);
    for (name, options, seconds) in [
        ("Shared keys, 100 bytes", "shared-keys --keys 1000 --value-bytes 100", 20),
        ("Shared keys, 10 kB", "shared-keys --keys 20 --value-bytes 10000", 20),
        ("Topic, 100 bytes", "topic --value-bytes 100", 20),
        ("Topic, 10 kB", "topic --value-bytes 10000", 30),
    ] {
        table.row(name, &runner.grapevine(&format!("{options} --nodes 20 --seconds"), seconds));
    }
}

impl Table {
    fn new(metrics: &'static [Metric]) -> Table {
        let labels: Vec<&str> = metrics.iter().map(|metric| metric.label).collect();
        println!("\n| | {} |", labels.join(" | "));
        println!("|---|{}", "--:|".repeat(metrics.len()));
        Table(metrics)
    }

    fn compare(&self, name: &str, chitchat: &Figures, grapevine: &Figures) {
        self.row(&format!("{name}: chitchat"), chitchat);
        self.row(&format!("{name}: Grapevine"), grapevine);
    }

    fn row(&self, name: &str, figures: &Figures) {
        let cell = |metric: &Metric| figures.get(*metric).map_or("–".to_owned(), three_digits);
        let cells: Vec<String> = self.0.iter().map(cell).collect();
        println!("| {name} | {} |", cells.join(" | "));
    }
}

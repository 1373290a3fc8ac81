//! Measures the speed and the cost of clusters of Grapevine and of chitchat 0.13, one after the
//! other on the same machine, and prints a table. `docs/BENCHMARKS.md` explains its rows.
//!
//! ```text
//! cargo bench -p grapevine-lab --bench cluster                         # the whole table
//! cargo bench -p grapevine-lab --bench cluster -- --quick --rows 1,3   # two rows, shortened
//! ```
//!
//! The measurements are in the package `lab/benches/peers`. This program runs it with the settings
//! of each row, in a new process each time.

#![forbid(unsafe_code)]

use std::collections::{BTreeSet, HashMap};
use std::process::{Command, ExitCode, Stdio};
use std::{error, fs};

use clap::Parser;
use serde_json::{Value, json};

type Outcome<T> = Result<T, Box<dyn error::Error>>;

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/peers/Cargo.toml");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/peers");
/// The scenario of row 14.
const BUSY: &str = "busy --interval-ms 1000 --keys 0 --seconds";
/// The batch period at which changes arrive about as late as they do with chitchat.
const LONG_BATCH_MS: u64 = 950;

/// Compares clusters of Grapevine with those of chitchat 0.13.
///
/// It needs Linux, and a machine that does nothing else: under other load the times are noise.
#[derive(Parser)]
struct Options {
    /// Only these rows of the table, as in 1,3
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u8).range(1..=14))]
    rows: Vec<u8>,
    /// Take a tenth of the samples
    #[arg(long)]
    quick: bool,
    /// Measure Grapevine only
    #[arg(long)]
    no_peer: bool,
    /// Exit with status 1 if a target is missed
    #[arg(long)]
    check: bool,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

/// The target of a figure of Grapevine.
#[derive(Clone, Copy)]
enum Target {
    AtMost(f64),
    /// At most this multiple of the figure in the first column.
    OfPeer(f64),
    None,
}

use Target::{AtMost, OfPeer};

struct Table {
    options: Options,
    /// The reports by command line, because several rows use the same one.
    reports: HashMap<String, Value>,
    row: u8,
    has_error: bool,
    has_miss: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    // `cargo test --all-targets` also runs benchmarks.
    if !options.bench {
        println!("nothing measured; run it with: cargo bench -p grapevine-lab --bench cluster");
        return ExitCode::SUCCESS;
    }
    let rows = if options.rows.is_empty() { (1..=14).collect() } else { options.rows.clone() };
    println!(
        "| row | | chitchat 0.13 | Grapevine | unit | target | |\n|---|---|---|---|---|---|---|"
    );
    let reports = HashMap::new();
    let mut table = Table { options, reports, row: 0, has_error: false, has_miss: false };
    for row in rows {
        table.row = row;
        table.measure_row();
    }
    if table.has_error || (table.options.check && table.has_miss) {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

impl Table {
    fn measure_row(&mut self) {
        match self.row {
            1 => self.spreading(),
            2 => self.idle_by_size(),
            3 => {
                let what = "idle CPU per node, 100 nodes, 100 ms";
                self.idle_with_both_wires(what, "cpu_millicores", "millicores", 0.15);
            }
            4 => {
                let what = "idle traffic per node, 100 nodes, 100 ms";
                self.idle_with_both_wires(what, "kb_per_s", "kB/s", 1.0 / 6.0);
                let idle = self.both("idle --seconds", [25; 2]);
                self.line("idle datagrams per node", &idle, "datagrams_per_s", "1/s", Target::None);
            }
            5 => {
                let both = self.both("idle --nodes 200 --seconds", [20; 2]);
                self.start("200 nodes, 100 ms", &both, 1.0, AtMost(0.0));
            }
            6 => self.thousand(),
            7 => self.newcomers(),
            8 => {
                let line = "detect --nodes 50 --interval-ms 1000 --seconds 150 --samples";
                let both = self.both(line, [14, 20]);
                self.times("stopped node failed at all of 50, 1 s", &both, "s", [2.2, 3.0]);
                let what = "50 nodes, 1 s: false failures meanwhile";
                self.line(what, &both, "false_failures", "", AtMost(0.0));
            }
            9 => self.memory(),
            10 => {
                let idle = self.both("idle --seconds", [25; 2]);
                let what = "idle allocations per node and round, 100 nodes";
                self.line(what, &idle, "allocations_per_round", "", AtMost(50.0));
            }
            11 => {
                let both =
                    [self.minimal("chitchat", "chitchat"), self.minimal("grapevine", "grapevine")];
                self.line("minimal node, stripped binary", &both, "mb", "MB", AtMost(0.65));
                self.line("crates that it depends on", &both, "crates", "", AtMost(25.0));
            }
            12 => self.keys(),
            13 => self.large_values(),
            _ => self.busy(),
        }
    }

    fn busy(&mut self) {
        let targets = [AtMost(7.5), AtMost(60.0), Target::None, Target::None, AtMost(300.0)];
        self.busy_with("1 s", BUSY, targets);
        // With a long batch period we have to win on traffic, CPU time and delay all at once.
        let targets = [OfPeer(1.0), Target::None, OfPeer(0.7), OfPeer(1.0), OfPeer(1.0)];
        let line = BUSY.replace("--seconds", &format!("--batch-ms {LONG_BATCH_MS} --seconds"));
        self.busy_with(&format!("1 s, `batch_period` {LONG_BATCH_MS} ms"), &line, targets);
    }

    /// Compares one run of Grapevine with the better of chitchat's wire formats, figure by figure.
    fn busy_with(&mut self, how: &str, line: &str, targets: [Target; 5]) {
        let theirs = ["chitchat", "chitchat-v1"].map(|library| self.run(library, BUSY, 40));
        let ours = self.run("grapevine", line, 40);
        let columns = [
            ("traffic per node", "kb_per_s", "kB/s"),
            ("datagrams per node", "datagrams_per_s", "1/s"),
            ("CPU per node", "cpu_millicores", "millicores"),
            ("median delay", "p50_ms", "ms"),
            ("p99 of the delay", "p99_ms", "ms"),
        ];
        for ((what, field, unit), target) in columns.into_iter().zip(targets) {
            let best = theirs.iter().filter_map(|report| report[field].as_f64()).reduce(f64::min);
            let what = format!("100 nodes write once a second, {how}: {what}");
            self.print(&what, [best, ours[field].as_f64()], unit, target);
        }
    }

    fn spreading(&mut self) {
        for (interval, every, samples) in [(100, "100 ms", [200; 2]), (1_000, "1 s", [20, 200])] {
            let line = format!("spread --interval-ms {interval} --samples");
            let both = self.both(&line, samples);
            self.times(&format!("one set → all of 100 nodes, {every}"), &both, "ms", [15.0, 60.0]);
        }
    }

    fn idle_by_size(&mut self) {
        for (nodes, seconds) in [(50, 30), (300, 30), (1_000, 300)] {
            let ours = self.idle_without_keys(nodes, seconds);
            let what = format!("idle traffic per node, {nodes} nodes, 1 s");
            self.line(&what, &[Value::Null, ours], "kb_per_s", "kB/s", AtMost(0.2));
        }
    }

    fn idle_without_keys(&mut self, nodes: usize, seconds: usize) -> Value {
        let line = format!("idle --nodes {nodes} --interval-ms 1000 --keys 0 --seconds");
        self.run("grapevine", &line, seconds)
    }

    /// Compares with chitchat's default wire format, and with its compressed one.
    fn idle_with_both_wires(&mut self, what: &str, field: &str, unit: &str, part: f64) {
        let idle = self.both("idle --seconds", [25; 2]);
        self.line(what, &idle, field, unit, OfPeer(part));
        let [_, ours] = idle;
        let compressed = [self.run("chitchat-v1", "idle --seconds", 25), ours];
        let what = format!("{what}; chitchat's wire V1");
        self.line(&what, &compressed, field, unit, Target::None);
    }

    /// Prints figures of the time since the start of a cluster.
    fn start(&mut self, what: &str, both: &[Value; 2], all_alive: f64, dropped: Target) {
        self.line(&format!("{what}: all alive"), both, "all_alive_s", "s", AtMost(all_alive));
        let lost = format!("{what}: datagrams lost to full buffers");
        self.line(&lost, both, "dropped_by_kernel", "", dropped);
        let false_failures = format!("{what}: false failures");
        self.line(&false_failures, both, "false_failures", "", AtMost(0.0));
    }

    /// chitchat is left out, because 1,000 of its nodes do not find each other in two minutes.
    fn thousand(&mut self) {
        let both = [Value::Null, self.idle_without_keys(1_000, 300)];
        self.start("1,000 nodes, 1 s", &both, 8.0, Target::None);
        // Millicores of one of 1,000 nodes are cores of all.
        self.line("1,000 nodes, 1 s: CPU of all", &both, "cpu_millicores", "cores", AtMost(0.2));
        self.line("1,000 nodes, 1 s: memory of all", &both, "gb_of_all", "GB", AtMost(0.3));
    }

    fn newcomers(&mut self) {
        for (options, how, limit, samples) in [
            ("--interval-ms 100", "100 ms", 25.0, [9, 30]),
            ("--interval-ms 1000", "1 s", 25.0, [3, 9]),
            ("--interval-ms 100 --loss 1", "100 ms, 1 % loss", 250.0, [9, 60]),
            ("--interval-ms 1000 --loss 1", "1 s, 1 % loss", 250.0, [3, 12]),
        ] {
            let line = format!("newcomer --keys 10000 --value-bytes 100 {options} --samples");
            let both = self.both(&line, samples);
            self.times(&format!("newcomer to 10,000 × 100 B, {how}"), &both, "ms", [limit; 2]);
        }
    }

    fn memory(&mut self) {
        let idle = self.both("idle --seconds", [25; 2]);
        self.line("memory per node, 100 nodes, 10 keys each", &idle, "mb", "MB", AtMost(0.5));
        let together = self.idle_without_keys(1_000, 300);
        let line = "idle --nodes 1000 --interval-ms 1000 --keys 0 --alone --seconds";
        let alone = self.run("grapevine", line, 5);
        let of_peers = together["mb"].as_f64().zip(alone["mb"].as_f64());
        let known = of_peers.map(|(together, alone)| (together - alone) * 1e3 / 999.0);
        let what = "memory per known peer, 1,000 nodes, no keys";
        self.print(what, [None, known], "kB", AtMost(0.2));
    }

    /// The first column is Grapevine without keys, because chitchat has no encryption.
    fn keys(&mut self) {
        let idle = ["idle --seconds", "idle --keyed --seconds"]
            .map(|line| self.run("grapevine", line, 25));
        let what = "idle CPU per node, with a key";
        self.line(what, &idle, "cpu_millicores", "millicores", OfPeer(1.3));
        self.line("idle traffic per node, with a key", &idle, "kb_per_s", "kB/s", Target::None);
        let what = "idle allocations per node and round, with a key";
        self.line(what, &idle, "allocations_per_round", "", Target::None);
        let seal = [Value::Null, self.run("grapevine", "seal --samples", 600)];
        self.line("seal 1,400 bytes", &seal, "seal_us", "µs", Target::None);
        self.line("open them", &seal, "open_us", "µs", Target::None);
        self.line("refuse them, altered", &seal, "refuse_us", "µs", Target::None);
        let what = "allocations for one that is refused";
        self.line(what, &seal, "allocations_per_refusal", "", AtMost(0.0));
        let both = ["grapevine", "encryption"].map(|features| self.minimal("grapevine", features));
        self.line("minimal node with keys, stripped binary", &both, "mb", "MB", Target::None);
        self.line("crates that it depends on", &both, "crates", "", Target::None);
    }

    fn large_values(&mut self) {
        for (loss, how) in [(0, "100 ms"), (10, "100 ms, 10 % loss")] {
            let line = format!("spread --keys 1 --value-bytes 60000 --loss {loss} --samples");
            let both = self.both(&line, [15, 60]);
            self.times(&format!("60 kB → all of 100 nodes, {how}"), &both, "ms", [1_000.0; 2]);
        }
    }

    /// Runs a scenario with chitchat, and then with Grapevine.
    fn both(&mut self, line: &str, [peers, ours]: [usize; 2]) -> [Value; 2] {
        [self.run("chitchat", line, peers), self.run("grapevine", line, ours)]
    }

    /// Returns the report of a scenario. `amount` is the value of the last option in `line`.
    fn run(&mut self, library: &str, line: &str, amount: usize) -> Value {
        if self.options.no_peer && library != "grapevine" {
            return Value::Null;
        }
        let amount = if self.options.quick { (amount / 10).max(amount.min(5)) } else { amount };
        let line = format!("{library} {line} {amount}");
        if let Some(report) = self.reports.get(&line) {
            return report.clone();
        }
        eprintln!("{line}");
        let report = self.or_null(report(&line));
        self.reports.insert(line, report.clone());
        report
    }

    /// Returns the size of a minimal node, and the number of crates that its library depends on.
    fn minimal(&mut self, library: &str, features: &str) -> Value {
        if self.options.no_peer && library != "grapevine" {
            return Value::Null;
        }
        self.or_null(minimal(library, features))
    }

    fn or_null(&mut self, report: Outcome<Value>) -> Value {
        report.unwrap_or_else(|error| {
            eprintln!("FAILED: {error}");
            self.has_error = true;
            Value::Null
        })
    }

    /// Prints the median and the maximum of the measured times.
    fn times(&mut self, what: &str, both: &[Value; 2], unit: &str, limits: [f64; 2]) {
        let factor = if unit == "ms" { 1e3 } else { 1.0 };
        let sorted = both.each_ref().map(|report| {
            // Null is a time-out.
            let times = report["times_s"].as_array().into_iter().flatten();
            let mut times: Vec<f64> = times
                .map(|time| time.as_f64().map_or(f64::INFINITY, |time| time * factor))
                .collect();
            times.sort_by(f64::total_cmp);
            times
        });
        let medians = sorted.each_ref().map(|times| times.get(times.len() / 2).copied());
        self.print(&format!("{what}: median"), medians, unit, AtMost(limits[0]));
        let worst = sorted.each_ref().map(|times| times.last().copied());
        self.print(&format!("{what}: worst"), worst, unit, AtMost(limits[1]));
    }

    /// Prints a field of both reports.
    fn line(&mut self, what: &str, both: &[Value; 2], field: &str, unit: &str, target: Target) {
        self.print(what, both.each_ref().map(|report| report[field].as_f64()), unit, target);
    }

    fn print(&mut self, what: &str, figures: [Option<f64>; 2], unit: &str, target: Target) {
        let [peer, ours] = figures;
        let (limit, target) = match target {
            AtMost(0.0) => (Some(0.0), "none".to_owned()),
            AtMost(limit) => (Some(limit), format!("≤ {limit}")),
            OfPeer(part) => {
                let limit = peer.map(|peer| peer * part);
                (limit, format!("≤ {part:.2} × the other = {}", short(limit)))
            }
            Target::None => (None, String::new()),
        };
        let verdict = match ours.zip(limit) {
            Some((ours, limit)) if ours <= limit => "met",
            Some(_) => "missed",
            None => "",
        };
        self.has_miss |= verdict == "missed";
        let row = self.row;
        let peer = short(peer);
        let ours = short(ours);
        println!("| {row} | {what} | {peer} | {ours} | {unit} | {target} | {verdict} |");
    }
}

fn report(line: &str) -> Outcome<Value> {
    let report = output(cargo("run").args(["--release", "--"]).args(line.split(' ')))?;
    Ok(serde_json::from_str(&report)?)
}

fn minimal(library: &str, features: &str) -> Outcome<Value> {
    let features = ["--no-default-features", "--features", features];
    let binary = format!("minimal-{library}");
    output(cargo("build").args(["--profile", "minimal", "--bin", &binary]).args(features))?;
    let bytes = fs::metadata(format!("{TARGET}/minimal/{binary}"))?.len();
    let mut tree = cargo("tree");
    let tree =
        output(tree.args(["--edges", "normal", "--prefix", "none", "--no-dedupe"]).args(features))?;
    // The package itself and the library do not count.
    let crates = tree.lines().collect::<BTreeSet<_>>().len() - 2;
    Ok(json!({ "mb": bytes as f64 / 1e6, "crates": crates }))
}

/// Returns a command for the package `lab/benches/peers`.
fn cargo(command: &str) -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([command, "--quiet", "--manifest-path", MANIFEST]).env("CARGO_TARGET_DIR", TARGET);
    cargo
}

fn output(command: &mut Command) -> Outcome<String> {
    let output = command.stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Formats a figure with three digits.
fn short(figure: Option<f64>) -> String {
    let Some(figure) = figure else { return "–".to_owned() };
    match figure {
        _ if figure.is_infinite() => "never".to_owned(),
        _ if figure.fract() == 0.0 || figure >= 100.0 => format!("{figure:.0}"),
        10.0.. => format!("{figure:.1}"),
        1.0.. => format!("{figure:.2}"),
        _ => format!("{figure:.3}"),
    }
}

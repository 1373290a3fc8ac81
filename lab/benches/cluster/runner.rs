//! Runs the scenarios in `lab/benches/peers`, each in a fresh process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::{MEDIAN, Metric, Options, Outcome, WORST};

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/peers/Cargo.toml");
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/peers");

/// The results of one scenario. Lower is better for all that chitchat reports.
#[derive(Default)]
pub struct Figures(BTreeMap<String, f64>);

/// A scenario that fails leaves a gap in its table, so that it doesn't cost the rest of a long run.
pub struct Runner {
    is_quick: bool,
    skips_chitchat: bool,
    has_failed: bool,
}

impl Figures {
    pub fn get(&self, metric: Metric) -> Option<f64> {
        self.0.get(metric.field).copied()
    }

    fn from_report(report: &Value) -> Figures {
        let fields = report.as_object().into_iter().flatten();
        let mut figures: BTreeMap<String, f64> =
            fields.filter_map(|(name, value)| Some((name.clone(), value.as_f64()?))).collect();
        // A sample that timed out is null.
        let millis = |time: &Value| time.as_f64().map_or(f64::INFINITY, |seconds| seconds * 1e3);
        let samples = report["times_s"].as_array().into_iter().flatten();
        let mut times: Vec<f64> = samples.map(millis).collect();
        times.sort_by(f64::total_cmp);
        if let Some(worst) = times.last() {
            figures.insert(MEDIAN.field.to_owned(), times[times.len() / 2]);
            figures.insert(WORST.field.to_owned(), *worst);
        }
        Figures(figures)
    }
}

impl Runner {
    pub fn new(options: &Options) -> Runner {
        Runner { is_quick: options.quick, skips_chitchat: options.no_chitchat, has_failed: false }
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub fn grapevine(&mut self, line: &str, amount: usize) -> Figures {
        self.run("grapevine", line, amount)
    }

    /// Runs chitchat with both of its wire formats, and keeps the better result for each figure.
    pub fn best_chitchat(&mut self, line: &str, amount: usize) -> Figures {
        let Figures(mut best) = self.run("chitchat", line, amount);
        let Figures(compressed) = self.run("chitchat-v1", line, amount);
        for (field, figure) in compressed {
            let lowest = best.entry(field).or_insert(figure);
            *lowest = lowest.min(figure);
        }
        Figures(best)
    }

    /// Runs a scenario. `amount` is the value of the last option in `line`.
    pub fn run(&mut self, library: &str, line: &str, amount: usize) -> Figures {
        let amount = if self.is_quick { amount.div_ceil(4) } else { amount };
        let line = format!("{library} {line} {amount}");
        eprintln!("{line}");
        self.measure(library, || report(&line))
    }

    /// Builds a minimal program, and reports its size and the number of its dependencies.
    pub fn minimal(&mut self, library: &str, features: &str) -> Figures {
        self.measure(library, || minimal(library, features))
    }

    fn measure(&mut self, library: &str, report: impl FnOnce() -> Outcome<Value>) -> Figures {
        if self.skips_chitchat && library != "grapevine" {
            return Figures::default();
        }
        match report() {
            Ok(report) => {
                eprintln!("  {report}");
                Figures::from_report(&report)
            }
            Err(error) => {
                eprintln!("FAILED: {error}");
                self.has_failed = true;
                Figures::default()
            }
        }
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

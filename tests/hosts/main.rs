//! Tests with real processes on separate hosts. Each node runs in its own network namespace. A
//! bridge connects the namespaces, nft rules cause the faults, and `tc` slows links down.
//!
//! They require root on Linux, `ip`, `tc` and `nft` (Debian: iproute2, nftables), and take minutes:
//! ```sh
//! cargo test --release --test hosts -- --ignored            # all scenarios
//! cargo test --release --test hosts -- --ignored partition  # those with this in their name
//! cargo test --release --test hosts -- --ignored --keyed    # in clusters that require encryption
//! ```
//! Without these requirements the tests are skipped, or fail with `--must-run`. All namespaces are
//! removed at the end. The next run cleans up after a killed run.

mod commands;
mod host;
mod network;
mod node;
mod process;
mod resolver;
mod scenarios;

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;

use scenarios::{SCENARIOS, Scenario};

/// The number of scenarios that run at once. All namespaces share the kernel's neighbor tables,
/// which have 1,024 entries for each address family. Each scenario uses 132 of them.
const AT_A_TIME: usize = 4;

/// Whether all nodes have a key and require encryption.
static KEYED: AtomicBool = AtomicBool::new(false);

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let has = |name: &str| args.iter().any(|arg| arg == name);
    if args.first().is_some_and(|arg| arg == node::ARGUMENT) {
        node::run(&args[1..]);
        return ExitCode::SUCCESS;
    }
    if has("--list") {
        return ExitCode::SUCCESS;
    }
    if !has("--ignored") && !has("--include-ignored") {
        println!(
            "hosts: {} scenarios ignored; they need root and minutes; run them with `-- --ignored`",
            SCENARIOS.len()
        );
        return ExitCode::SUCCESS;
    }
    if let Err(problem) = network::prepare() {
        println!("SKIPPED: hosts needs root on Linux, iproute2 and nftables: {problem}");
        return if has("--must-run") { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    KEYED.store(has("--keyed"), Ordering::Relaxed);
    let named: Vec<&String> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    let chosen =
        |name: &str| named.is_empty() || named.iter().any(|part| name.contains(part.as_str()));
    run(SCENARIOS.iter().filter(|(name, _)| chosen(name)).copied().collect())
}

/// Runs several scenarios at once, because they mostly wait.
fn run(scenarios: Vec<Scenario>) -> ExitCode {
    let start = Instant::now();
    let count = scenarios.len();
    let (waiting, failed) = (Mutex::new(scenarios.into_iter()), Mutex::new(Vec::new()));
    let work = || {
        // The lock is released before the scenario runs.
        while let Some((name, scenario)) = { waiting.lock().next() } {
            let _watchdog = grapevine_watchdog::start();
            let start = Instant::now();
            let ended = catch_unwind(AssertUnwindSafe(|| scenario(name)));
            let result = if ended.is_ok() { "ok" } else { "FAILED" };
            println!("[{name}] {result} after {:.1} s", start.elapsed().as_secs_f64());
            failed.lock().extend(ended.is_err().then_some(name));
        }
    };
    thread::scope(|scope| {
        for _ in 0..AT_A_TIME {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner();
    println!(
        "hosts: {count} scenarios in {:.0} s; failed: {failed:?}",
        start.elapsed().as_secs_f64()
    );
    if failed.is_empty() && count > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

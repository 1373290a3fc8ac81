//! Random runs of whole deployments, each drawn from a seed. `lab` has a program for many more.

use std::ops::Range;
use std::time::Duration;

use grapevine_cluster::internals::Statistics;
use grapevine_testkit::torture::{Coverage, FaultKind, Plan, Torture, torture};
use grapevine_testkit::{shifted, sized};

/// Runs these seeds, and returns what occurred in all of them together.
fn run(seeds: Range<u64>, torture_of: impl Fn(u64) -> Torture) -> (Coverage, Statistics) {
    let mut coverage = Coverage::default();
    let mut statistics = Statistics::default();
    for seed in seeds.map(shifted) {
        let outcome = torture(&torture_of(seed)).unwrap();
        assert!(outcome.violations.is_empty(), "seed {seed}: {}", outcome.violations[0]);
        coverage.add(&outcome.coverage);
        statistics.add(&outcome.statistics);
    }
    (coverage, statistics)
}

#[test]
#[ignore = "slow"]
fn small_deployments_keep_every_guarantee() {
    let duration = Duration::from_secs(sized(100, 300));
    let small = |seed: u64| Torture::new(Plan::random(seed, 1 + seed as usize % 5, duration));
    run(0..sized(25, 500), small);
}

#[test]
fn guarantees_hold_with_all_faults_at_once() {
    let duration = Duration::from_secs(sized(100, 300));
    let with_all = |seed| Torture::new(Plan::of_kinds(seed, 4, duration, FaultKind::honest()));
    let runs = sized(3, 30);
    let (mut coverage, _) = run(0..runs, with_all);
    // A brief fault on one link may hit nothing, especially while other faults keep members down.
    let mut further_seeds = runs..2 * runs;
    for kind in [FaultKind::Loss, FaultKind::Cut, FaultKind::ColdStart, FaultKind::Recorder] {
        while coverage.faults(kind) == 0 {
            let seed = further_seeds.next().unwrap_or_else(|| panic!("{kind:?} never took effect"));
            coverage.add(&run(seed..seed + 1, with_all).0);
        }
    }
}

/// For a third of the time, a member sends forged data, besides other faults.
#[test]
#[ignore = "slow"]
fn forged_data_is_corrected() {
    let duration = Duration::from_secs(sized(60, 300));
    use FaultKind::{Crash, Cut, Delay, Leave, Lies, Loss, NewAddress, Pause, Recorder, Replay};
    let kinds = [Crash, Cut, Delay, Leave, Lies, Loss, NewAddress, Pause, Recorder, Replay];
    let (_, statistics) =
        run(1..sized(3, 9), |seed| Torture::new(Plan::of_kinds(seed, 8, duration, kinds)));
    assert!(statistics.lies > sized(50, 5_000), "{statistics:?}");
    assert!(statistics.new_generations > sized(0, 10), "{statistics:?}");
}

/// A new generation is only justified by forged data, a clock that was set back, or a peer that was
/// forgotten. These runs have none of them.
#[test]
#[ignore = "slow"]
fn no_node_takes_a_new_generation_without_a_reason() {
    use FaultKind::*;
    let duration = Duration::from_secs(sized(120, 600));
    let kinds =
        [Loss, Duplication, Delay, Reordering, Corruption, Truncation, Replay, SlowLink, Drift];
    let (_, statistics) = run(100..sized(101, 110), |seed| {
        let mut torture = Torture::new(Plan::of_kinds(seed, 5, duration, kinds));
        torture.deployment.config.grace = Duration::from_secs(3_600);
        torture
    });
    assert_eq!(statistics.new_generations, 0);
}

/// The faults, their observers and each observer's checks all grow with the cluster, so 200 members
/// wouldn't fit in the weekly run.
#[test]
#[ignore = "slow"]
fn guarantees_hold_with_many_members() {
    use FaultKind::{Crash, Cut, Leave, Loss, NewAddress, Pause};
    let kinds = [Crash, Cut, Leave, Loss, NewAddress, Pause];
    let (coverage, _) = run(0..1, |seed| {
        let plan = Plan::of_kinds(seed, sized(25, 100), Duration::from_secs(40), kinds);
        Torture { writes_per_second: 0.05, steady_writes: false, ..Torture::new(plan) }
    });
    assert!(coverage.faults(Crash) > 0, "{coverage}");
}

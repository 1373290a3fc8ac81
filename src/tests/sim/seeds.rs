//! Runs with random faults, drawn from a seed. The invariants are checked at every step.

use std::time::Duration;

use crate::sim::{FaultKind, Plan, Statistics, Torture, torture};
use crate::tests::common::sized;

/// Runs these seeds, and returns the sum of the faults.
fn run(seeds: std::ops::Range<u64>, torture_of: impl Fn(u64) -> Torture) -> Statistics {
    let mut statistics = Statistics::default();
    for seed in seeds {
        let outcome = torture(&torture_of(seed)).unwrap();
        assert!(outcome.violation.is_none(), "seed {seed}: {}", outcome.violation.unwrap());
        statistics.add(&outcome.statistics);
    }
    statistics
}

/// Runs 8 seeds, or 64 in a long run, on four threads.
#[test]
fn invariants_hold_with_eight_nodes() {
    let duration = Duration::from_secs(sized(60, 600));
    let quarter = |number: u64| {
        let seeds = number * 16..number * 16 + sized(2, 16);
        run(seeds, |seed| Torture::new(Plan::random(seed, 8, duration)))
    };
    let mut statistics = Statistics::default();
    std::thread::scope(|scope| {
        for quarter in [0, 1, 2, 3].map(|number| scope.spawn(move || quarter(number))) {
            statistics.add(&quarter.join().unwrap());
        }
    });
    let idle: Vec<_> = statistics
        .fields()
        .filter(|(name, count)| !["lies", "lookups"].contains(name) && *count == 0)
        .collect();
    assert!(idle.is_empty(), "these faults did not happen: {idle:?}");
}

/// For a third of the time, a member sends forged data, besides all other faults.
#[test]
fn forged_data_is_corrected() {
    let duration = Duration::from_secs(sized(60, 300));
    // After a forged claim, a node may have a generation far ahead. If its clock is then set back,
    // it refuses its own old run as implausible, and cannot join until the clock is right.
    let kinds = FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::ClockSetBack);
    let statistics =
        run(1..sized(3, 9), |seed| Torture::new(Plan::of_kinds(seed, 8, duration, kinds.clone())));
    assert!(
        statistics.lies > sized(50, 5_000) && statistics.new_generations > sized(0, 10),
        "{statistics:?}"
    );
}

/// The reasons are forged data, a clock that was set back, and a peer that was forgotten. These
/// runs have none of them.
#[test]
fn no_node_takes_a_new_generation_without_a_reason() {
    let duration = Duration::from_secs(sized(120, 600));
    let kinds = [
        FaultKind::Loss,
        FaultKind::Duplication,
        FaultKind::Delay,
        FaultKind::Reordering,
        FaultKind::Corruption,
        FaultKind::Truncation,
        FaultKind::Replay,
        FaultKind::SlowLink,
        FaultKind::Drift,
    ];
    let statistics = run(100..sized(101, 110), |seed| {
        let mut torture = Torture::new(Plan::of_kinds(seed, 5, duration, kinds));
        torture.config.grace = Duration::from_secs(3_600);
        torture
    });
    assert_eq!(statistics.new_generations, 0);
}

#[test]
fn invariants_hold_with_many_nodes() {
    let duration = Duration::from_secs(30);
    let statistics = run(1..2, |seed| {
        let mut torture = Torture::new(Plan::random(seed, sized(25, 200), duration));
        torture.writes_per_second = 0.05;
        torture
    });
    assert!(
        statistics.datagrams > sized(2_000, 50_000)
            && statistics.crashes > sized(0, 3)
            && statistics.lost > 0,
        "{statistics:?}"
    );
}

/// Tombstones and failed peers are dropped while the faults last.
#[test]
fn invariants_hold_with_a_short_grace_period() {
    let statistics = run(200..sized(205, 300), |seed| {
        let mut torture = Torture::new(Plan::random(seed, 4, Duration::from_secs(60)));
        torture.config.grace = Duration::from_secs(15);
        torture
    });
    assert!(
        statistics.restarts > 2 && statistics.pauses > 2 && statistics.cut > 2,
        "{statistics:?}"
    );
}

//! Explores all states of reconciliation at small size, with the shipped functions.
//!
//! The model has an owner, one to three holders of its map, and two keys. The owner sets, deletes,
//! expires, collects tombstones, restarts (with an empty map or some of its keys) and takes new
//! generations, in every order that the budget of a scenario allows. Holders have clocks of their
//! own, and may restart. Any two nodes may exchange at any moment. Digests and answers also wait in
//! a network that loses, duplicates and reorders them. Answers may be cut after no entry or after
//! one. [`explore`] visits every reachable state, and checks:
//!
//! 1. The invariant of van Renesse et al. 2008 holds between the owner and each holder of its
//!    current run ([`properties::invariant`]).
//! 2. All nodes can still become equal. With a reliable network, two rounds of exchanges suffice,
//!    even with one entry in each answer. The same holds after all TTLs have expired, after their
//!    tombstones were collected, and without the owner if a holder has everything.
//! 3. An overwritten, deleted or expired value never becomes readable again at the same node. TTLs
//!    never get longer. No reader loses a key that the owner has had all the time
//!    ([`properties::flicker`]).
//! 4. The reported version never decreases within a generation, unless the GC version rises. Events
//!    are exactly the difference between the entries before and after.
//! 5. A holder with the limits of its owner refuses nothing.
//!
//! [`planted_faults_are_found`] breaks one rule at a time, by changing the data that passes between
//! the shipped functions. The explorer has to find each fault.
//!
//! Plain `cargo test` runs small budgets; `GRAPEVINE_TEST_LONG=1` adds an operation to each. The
//! long form takes half an hour and a few gigabytes:
//!
//! ```text
//! GRAPEVINE_TEST_LONG=1 cargo test --release --test protocol -- --ignored --nocapture \
//!     --test-threads 1 model::long_form
//! ```

mod cache;
mod converge;
mod exchange;
mod explore;
mod holder;
mod numbers;
mod owner;
mod properties;
mod rules;
mod trace;

use std::time::Instant as Clock;

use grapevine_testkit::sized;

use explore::{Explorer, Report};
use owner::Op;
use rules::{Budget, Fault, Rules, Scenario};

const NOTHING: Budget =
    Budget { ops: 0, sets: 0, ttls: 0, deletes: 0, ticks: 0, collects: 0, restarts: 0 };
const RULES: Rules =
    Rules { script: &[], big: None, one_refuses: false, keys: 2, fault: Fault::None };
const TWO_HOLDERS: Scenario = Scenario {
    name: "",
    holders: 2,
    slots: 1,
    budget: NOTHING,
    ticks: 0,
    restarts: 0,
    rules: RULES,
};

// Each scenario covers one subject, because all of them together have too many states.

/// Deletions, and copies that fall below the GC version.
const DELETIONS: Scenario = Scenario {
    name: "deletions",
    budget: Budget { ops: 4, sets: 2, deletes: 1, collects: 1, ..NOTHING },
    ..TWO_HOLDERS
};
/// Fixed sequences that are too long to try all orders: transfers in several messages, a GC version
/// that rises during a transfer, and one that a new run inherits.
const SEQUENCES: [&[Op]; 5] = [
    &[Op::Set(0), Op::Set(1), Op::Delete(0), Op::Set(0), Op::CollectAll],
    &[Op::Set(0), Op::Set(1), Op::Delete(0), Op::Set(1), Op::CollectAll],
    &[Op::Set(0), Op::Set(1), Op::Set(0), Op::Delete(1), Op::Set(0), Op::CollectAll],
    &[Op::Set(0), Op::Delete(0), Op::CollectAll, Op::Set(0), Op::Delete(0), Op::CollectAll],
    &[Op::Set(0), Op::Set(1), Op::Renew, Op::Set(0), Op::Delete(1), Op::CollectAll],
];
const fn sequence(script: &'static [Op]) -> Scenario {
    Scenario { name: "sequence", rules: Rules { script, ..RULES }, ..TWO_HOLDERS }
}
/// New runs of the owner.
const RUNS: Scenario = Scenario {
    name: "runs",
    budget: Budget { ops: 3, sets: 2, deletes: 1, collects: 1, restarts: 1, ..NOTHING },
    ..TWO_HOLDERS
};
/// Values with a TTL, on clocks that differ.
const TTLS: Scenario = Scenario {
    name: "TTLs",
    budget: Budget { ops: 3, sets: 1, ttls: 1, ticks: 1, ..NOTHING },
    ticks: 1,
    ..TWO_HOLDERS
};
/// The same with deletions and garbage collection.
const TTLS_AND_DELETIONS: Scenario = Scenario {
    name: "TTLs, deletions",
    budget: Budget { ops: 4, ttls: 1, deletes: 1, ticks: 1, collects: 1, ..NOTHING },
    ..TTLS
};
/// The same with one holder, but longer, and with new runs.
const LONGER_TTLS: Scenario = Scenario {
    name: "longer TTLs",
    holders: 1,
    budget: Budget { ops: 4, sets: 1, ttls: 1, deletes: 1, ticks: 1, collects: 1, restarts: 1 },
    ticks: 1,
    ..TWO_HOLDERS
};
/// Large values, overwritten before they arrive.
const LARGE: Scenario = Scenario {
    name: "large",
    budget: Budget { ops: 3, sets: 3, deletes: 1, collects: 1, ..NOTHING },
    rules: Rules { big: Some(0), ..RULES },
    ..TWO_HOLDERS
};
/// One holder refuses the large values, and must not mislead the other.
const REFUSING: Scenario = Scenario {
    name: "refusing",
    budget: Budget { ops: 3, sets: 2, deletes: 1, ..NOTHING },
    rules: Rules { big: Some(0), one_refuses: true, ..RULES },
    ..TWO_HOLDERS
};
/// The owner and all holders have a limit of one key.
const CROWDED: Scenario = Scenario {
    name: "crowded",
    budget: Budget { ops: 4, sets: 2, deletes: 1, collects: 1, restarts: 1, ..NOTHING },
    rules: Rules { keys: 1, ..RULES },
    ..TWO_HOLDERS
};
/// Holders that restart while old messages are in transit.
const NEWCOMERS: Scenario = Scenario {
    name: "newcomers",
    budget: Budget { ops: 3, sets: 2, deletes: 1, collects: 1, restarts: 1, ..NOTHING },
    restarts: 1,
    ..TWO_HOLDERS
};
const THREE_HOLDERS: Scenario = Scenario {
    name: "three holders",
    holders: 3,
    budget: Budget { ops: 3, sets: 1, deletes: 1, collects: 1, ..NOTHING },
    ..TWO_HOLDERS
};

fn explore(scenario: Scenario) -> Report {
    let start = Clock::now();
    let report = Explorer::new(scenario).explore();
    println!(
        "{:<14} {:>9} states, {:>7} positions, {:>6.1} s",
        scenario.name,
        report.states,
        report.positions,
        start.elapsed().as_secs_f64()
    );
    report
}

/// Explores a scenario, and panics if it violates an invariant. It needs `at_least` this many
/// states, so that a check can't silently become vacuous.
fn holds(mut scenario: Scenario, mut at_least: usize) {
    // A plain run has one fewer operation, and takes a tenth of the time.
    scenario.budget.ops -= sized(scenario.budget.ops.min(1), 0);
    at_least = sized(at_least / 100, at_least);
    let report = explore(scenario);
    if let Some(trace) = report.violation {
        panic!("{trace}");
    }
    assert!(report.states >= at_least, "{}: only {} states", scenario.name, report.states);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_deletions() {
    holds(DELETIONS, 170_000);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_in_longer_sequences() {
    for script in SEQUENCES.into_iter().take(sized(1, SEQUENCES.len())) {
        holds(sequence(script), 90_000);
    }
}

#[test]
#[ignore = "slow"]
fn invariants_hold_in_new_runs_of_the_owner() {
    holds(RUNS, 160_000);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_ttls() {
    for scenario in [LONGER_TTLS, TTLS_AND_DELETIONS, TTLS].into_iter().take(sized(1, 3)) {
        holds(scenario, 180_000);
    }
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_large_values() {
    holds(LARGE, 330_000);
    // In the second run, the same version has a different value.
    let new_run =
        Rules { script: &[Op::Set(0), Op::RestartEmpty, Op::Set(0), Op::Set(0)], ..LARGE.rules };
    holds(Scenario { rules: new_run, ..LARGE }, 0);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_at_limits() {
    holds(REFUSING, 280_000);
    holds(CROWDED, 420_000);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_newcomers() {
    holds(NEWCOMERS, 890_000);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_three_holders() {
    holds(THREE_HOLDERS, 58_000);
}

#[test]
#[ignore = "slow"]
fn planted_faults_are_found() {
    for (fault, scenario) in [
        (Fault::GcVersionNotSent, sequence(SEQUENCES[0])),
        (Fault::AskersGcVersionIgnored, sequence(SEQUENCES[0])),
        (Fault::GcVersionAdoptedLate, DELETIONS),
        (Fault::ServedFromBelowGcVersion, DELETIONS),
        (Fault::AcceptsFromBelowGcVersion, DELETIONS),
        (Fault::ReportsOldMax, sequence(SEQUENCES[0])),
        (Fault::ReportsSendersMax, DELETIONS),
        (Fault::ReportsSendersMax, RUNS),
        (Fault::ServesStaleEntries, DELETIONS),
        (Fault::ServesStaleEntries, RUNS),
        (Fault::LeavesOutTheFirst, DELETIONS),
        (Fault::IgnoresFrom, DELETIONS),
        (Fault::CollectsWithoutGcVersion, DELETIONS),
        (Fault::HidesOwnerVersion, sequence(SEQUENCES[1])),
        (Fault::HidesOwnerVersion, RUNS),
        (Fault::CompleteWithoutRecord, RUNS),
        (Fault::TakesOverwrittenValue, LARGE),
    ] {
        let report = explore(Scenario { rules: Rules { fault, ..scenario.rules }, ..scenario });
        match report.violation {
            Some(trace) => println!("{trace}"),
            None => panic!(
                "{fault:?} was not found among {} states of {}",
                report.states, scenario.name
            ),
        }
    }
}

/// Larger budgets, and more messages in transit.
#[test]
#[ignore = "takes minutes and gigabytes"]
fn long_form() {
    let deletions = |ops, sets, slots| Scenario {
        slots,
        budget: Budget { ops, sets, ..DELETIONS.budget },
        ..DELETIONS
    };
    let ttls = Budget { ops: 4, deletes: 1, collects: 1, ..TTLS.budget };
    let longer_ttls = Budget { ops: 6, ttls: 2, ..LONGER_TTLS.budget };
    for scenario in [
        deletions(5, 3, 1),
        deletions(6, 4, 1),
        deletions(3, 2, 2),
        Scenario { holders: 3, ..sequence(SEQUENCES[0]) },
        Scenario { holders: 3, ..sequence(SEQUENCES[1]) },
        Scenario { budget: Budget { ops: 4, ..RUNS.budget }, ..RUNS },
        Scenario { budget: Budget { ops: 5, ..RUNS.budget }, ..RUNS },
        Scenario { slots: 2, ..RUNS },
        Scenario { budget: ttls, ..TTLS },
        Scenario { budget: longer_ttls, ticks: 2, ..LONGER_TTLS },
        Scenario { budget: Budget { ops: 4, ..LARGE.budget }, ..LARGE },
        Scenario { budget: Budget { ops: 4, sets: 3, collects: 1, ..REFUSING.budget }, ..REFUSING },
        Scenario { budget: Budget { ops: 6, ..CROWDED.budget }, ..CROWDED },
        Scenario { slots: 2, ..CROWDED },
        Scenario { budget: Budget { ops: 4, sets: 2, ..NEWCOMERS.budget }, ..NEWCOMERS },
        Scenario { budget: Budget { ops: 4, sets: 2, ..THREE_HOLDERS.budget }, ..THREE_HOLDERS },
        Scenario { slots: 2, ..THREE_HOLDERS },
    ] {
        holds(scenario, 100_000);
    }
}

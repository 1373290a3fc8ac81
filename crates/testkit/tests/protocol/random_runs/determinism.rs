//! The same seed gives the same run, byte for byte. Removing a fault does not change the others.

use std::time::Duration;

use grapevine_cluster::Config;
use grapevine_cluster::internals::Faults;
use grapevine_testkit::torture::{FaultKind, Plan, Torture, shrink, torture};
use grapevine_testkit::{checked_engine, shifted, sized};

const SHORT: Duration = Duration::from_secs(60);

fn recorded(seed: u64) -> (String, u64) {
    let mut run =
        Torture::new(Plan::of_kinds(shifted(seed), sized(3, 6), SHORT, FaultKind::honest()));
    run.record = true;
    let outcome = torture(&run).unwrap();
    (outcome.record, outcome.trace_hash)
}

#[test]
#[ignore = "slow"]
fn the_same_seed_gives_the_same_trace() {
    let (text, hash) = recorded(5);
    assert!(text.lines().count() > sized(2_000, 10_000));
    let (again, same) = recorded(5);
    assert!(text == again && hash == same);
    let (other, differs) = recorded(6);
    assert!(text != other && hash != differs);
}

#[test]
fn removing_a_fault_does_not_change_the_others() {
    for seed in (0..20).map(shifted) {
        let all = Plan::of_kinds(seed, 8, SHORT, FaultKind::honest());
        for kind in FaultKind::honest() {
            let others = FaultKind::honest().filter(|other| *other != kind);
            let fewer = Plan::of_kinds(seed, 8, SHORT, others);
            assert!(
                fewer.faults.iter().all(|planned| all.faults.contains(planned)),
                "{seed} without {kind:?}"
            );
        }
    }
}

#[test]
fn loss_does_not_depend_on_other_faults() {
    let lost = |faults: Faults| {
        let mut sim = checked_engine(3);
        let nodes = sim.cluster(2, Config::default()).unwrap();
        sim.run_for(Duration::from_secs(3)).unwrap();
        *sim.faults() = faults.with_loss(0.3);
        sim.cut_one_way(&nodes[1..], &nodes[..1]);
        // The first node receives nothing and keeps trying, so its datagrams are the same in each
        // run.
        sim.run_for(Duration::from_secs(30)).unwrap();
        sim.statistics().lost
    };
    let alone = lost(Faults::NONE);
    assert!(alone > 3, "{alone}");
    assert_eq!(lost(Faults::NONE.with_duplication(0.5).with_corruption(0.0)), alone);
}

/// Busy nodes get no time to agree, so the run fails with hardly any fault.
#[test]
#[ignore = "slow"]
fn failing_run_is_shrunk_to_the_faults_that_it_needs() {
    let kinds = [FaultKind::Loss, FaultKind::Cut, FaultKind::Crash, FaultKind::Pause];
    let mut failing = Torture::new(Plan::of_kinds(4, 4, SHORT, kinds));
    failing.steady_writes = true;
    failing.sharing = None;
    failing.settle_within = 0;
    assert!(!torture(&failing).unwrap().violations.is_empty());
    let all = failing.plan.faults.len();
    let needed = shrink(&failing).unwrap().plan.faults.len();
    assert!(needed <= 2 && all > 4, "{needed} of {all}");
}

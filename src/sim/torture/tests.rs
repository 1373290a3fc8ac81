//! Faults start and end as planned, and do not end each other.

use super::*;
use crate::sim::Planned;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn statistics(faults: Vec<(u64, u64, Fault)>) -> Statistics {
    let planned = |(from, until, fault)| Planned { from: secs(from), until: secs(until), fault };
    let faults = faults.into_iter().map(planned).collect();
    let outcome =
        torture(&Torture::new(Plan { seed: 1, nodes: 4, duration: secs(80), faults })).unwrap();
    assert_eq!(outcome.violation, None);
    outcome.statistics
}

#[test]
fn delayed_fault_still_ends() {
    let (early, later) = (
        statistics(vec![(1, 3, Fault::Cut(vec![0]))]),
        statistics(vec![(20, 22, Fault::Cut(vec![0]))]),
    );
    assert!(early.cut > 3 && early.cut < 2 * later.cut, "{} and {}", early.cut, later.cut);
    assert_eq!(
        statistics(vec![(90, 95, Fault::Crash(1, Comeback::Same))]).crashes,
        0,
        "faults after the end of the run never start"
    );
}

#[test]
fn overlapping_faults_end_independently() {
    let long = (10, 60, Fault::Cut(vec![0]));
    let alone = statistics(vec![long.clone()]).cut;
    let both = statistics(vec![long, (20, 21, Fault::CutOneWay(vec![0]))]).cut;
    assert!(both > alone * 3 / 4, "{both} of {alone}");
    let outcome =
        statistics(vec![(10, 60, Fault::Crash(1, Comeback::Same)), (20, 21, Fault::Leave(1))]);
    assert_eq!(
        (outcome.crashes, outcome.restarts, outcome.leaves),
        (1, 1, 0),
        "a crashed node cannot leave"
    );
}

#[test]
fn plan_with_a_missing_node_is_rejected() {
    let planned = Planned { from: secs(5), until: secs(6), fault: Fault::Pause(4) };
    let plan = Plan { seed: 1, nodes: 4, duration: secs(10), faults: vec![planned] };
    assert!(matches!(torture(&Torture::new(plan)), Err(Error::Config { setting: "plan", .. })));
    assert!(torture(&Torture::new(Plan::random(1, 0, secs(10)))).is_err());
}

//! Faults start and end as planned, and don't end each other.

use super::*;

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn run(faults: Vec<(u64, u64, FaultKind, Fault)>) -> Outcome {
    let planned =
        |(from, until, kind, fault)| Planned { kind, from: secs(from), until: secs(until), fault };
    let faults = faults.into_iter().map(planned).collect();
    let mut run = Torture::new(Plan { seed: 1, nodes: 4, duration: secs(80), faults });
    run.deployment.start_spread = secs(1);
    let outcome = torture(&run).unwrap();
    assert_eq!(outcome.violations, []);
    outcome
}

fn crash() -> Fault {
    Fault::Stop(vec![1], Exit::Crash, Comeback::Same)
}

#[test]
fn faults_after_the_end_of_the_plan_never_start() {
    let outcome = run(vec![(90, 95, FaultKind::Crash, crash())]);
    assert_eq!(
        outcome
            .coverage
            .missing(&[FaultKind::Crash])
            .iter()
            .filter(|it| it.starts_with("fault"))
            .count(),
        1
    );
}

#[test]
fn overlapping_faults_end_independently() {
    let long = (10, 60, FaultKind::Cut, Fault::Cut(vec![0]));
    let short = (20, 21, FaultKind::OneWayCut, Fault::CutOneWay(vec![0]));
    let alone = run(vec![long.clone()]).statistics.cut;
    let both = run(vec![long, short]).statistics.cut;
    assert!(both > alone * 3 / 4, "{both} of {alone}");

    let leave = Fault::Stop(vec![1], Exit::Leave, Comeback::Same);
    let faults = vec![(10, 60, FaultKind::Crash, crash()), (20, 21, FaultKind::Leave, leave)];
    let coverage = run(faults).coverage;
    assert_eq!(coverage.faults(FaultKind::Crash), 1);
    assert_eq!(coverage.faults(FaultKind::Leave), 0, "a crashed node can't leave");
}

#[test]
fn plan_with_a_missing_member_is_rejected() {
    let planned =
        Planned { kind: FaultKind::Pause, from: secs(5), until: secs(6), fault: Fault::Pause(4) };
    let plan = Plan { seed: 1, nodes: 4, duration: secs(10), faults: vec![planned] };
    assert!(matches!(torture(&Torture::new(plan)), Err(Error::Config { setting: "plan", .. })));
    assert!(torture(&Torture::new(Plan::random(1, 0, secs(10)))).is_err());
}

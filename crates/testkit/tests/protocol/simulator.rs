//! Tests of the simulator's own controls.

use grapevine::EventFilter;
use grapevine_testkit::checker::Checks;
use grapevine_testkit::engine::{TestResult, settled_cluster};
use grapevine_testkit::secs;

/// A node has other observers, which still receive its heartbeats.
#[test]
fn cut_link_causes_no_false_failure() -> TestResult {
    let (mut sim, nodes) = settled_cluster(2, 5)?;
    sim.cut_one_way(&nodes[..1], &nodes[1..2]);
    sim.cut(&nodes[2..3], &nodes[3..4]);
    sim.run_for(secs(120))?;
    assert!(
        sim.statistics().cut > 50 && sim.statistics().cut_one_way > 50,
        "{:?}",
        sim.statistics()
    );
    assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    sim.heal_between(&nodes[..1], &nodes[1..2]);
    let cut = sim.statistics().cut;
    sim.cut(&nodes[..1], &nodes[1..2]);
    sim.heal();
    sim.run_for(secs(10))?;
    assert_eq!(sim.statistics().cut, cut);
    Ok(())
}

#[test]
fn restarted_node_accepts_subscribers() -> TestResult {
    let (mut sim, nodes) = settled_cluster(8, 2)?;
    let before = sim.subscribe(nodes[0], EventFilter::all()).ok_or("it runs")?;
    sim.crash(nodes[0]);
    sim.restart(nodes[0])?;
    let after = sim.subscribe(nodes[0], EventFilter::all()).ok_or("it runs")?;
    sim.set(nodes[0], "zone", "eu-1")?;
    assert_eq!(before.iter().count(), 0);
    assert!(after.try_recv().ok().is_some_and(|event| event.key() == Some("zone")));
    Ok(())
}

//! The warning of a running node whose seeds no longer work. `false_alarms` has the faults that
//! must not cause it.

use grapevine_cluster::sim::{DnsFaults, Sim};
use grapevine_testkit::nodes::{MINUTE, addr, at, cluster, each_seed, member, start_all};

fn warnings(sim: &Sim) -> usize {
    sim.engine().recorded().matches("none of this node's seeds has worked").count()
}

#[test]
fn retired_seed_is_reported_after_minutes_and_then_once_an_hour() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.engine().record();
        nodes[0].stop();
        for (minutes, expected) in [(2, 0), (3, 2), (55, 2), (6, 4)] {
            sim.run_for(minutes * MINUTE);
            assert_eq!(warnings(sim), expected);
        }
    });
}

#[test]
fn hostname_that_is_gone_is_reported_although_its_hosts_are_alive() {
    each_seed(|sim| {
        sim.set_hostname("gossip", [addr(0).ip()]);
        let _nodes = start_all(sim, 3, |number| at(number).seed("gossip"));
        sim.engine().record();
        sim.set_hostname("gossip", []);
        sim.run_for(7 * MINUTE);
        assert_eq!(warnings(sim), 3);
    });
}

#[test]
fn second_outage_is_reported_as_soon_as_the_first() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 3);
        sim.engine().record();
        for expected in [2, 4] {
            nodes[0].stop();
            sim.run_for(6 * MINUTE);
            assert_eq!(warnings(sim), expected);
            nodes[0] = sim.start(member("m0", 0)).unwrap();
            sim.run_for(MINUTE);
        }
    });
}

#[test]
fn last_member_warns_after_its_seed_has_left() {
    each_seed(|sim| {
        let nodes = cluster(sim, 2);
        sim.engine().record();
        nodes[0].leave(MINUTE).unwrap();
        sim.run_for(6 * MINUTE);
        assert_eq!(warnings(sim), 1);
    });
}

#[test]
fn failing_seed_lookup_keeps_its_own_warning() {
    each_seed(|sim| {
        let lookup = || Ok(vec![addr(0)]);
        let _nodes = start_all(sim, 3, |number| at(number).seed_lookup("cloud", lookup));
        sim.engine().record();
        sim.set_dns_faults(DnsFaults::NONE.with_failure(1.0));
        sim.run_for(7 * MINUTE);
        assert!(sim.engine().recorded().contains("this node can't find new seeds"));
        assert_eq!(warnings(sim), 0);
    });
}

//! A node can tell when its shared keys are no good for a backup.

use super::*;

#[test]
fn member_that_is_cut_off_stays_stale_after_it_has_forgotten_its_peers() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        sim.isolate(members[0].node.addr());
        for time in [secs(5), secs(30), GRACE * 3] {
            sim.run_for(time);
            assert!(
                members[0].shared.stale_reason().is_some()
                    && members[1].shared.stale_reason().is_none()
            );
        }
        assert_eq!(members[0].node.stats().peers, 0);
        sim.heal();
        assert!(sim.run_until(GRACE, || members[0].shared.stale_reason().is_none()));
    });
}

#[test]
fn seed_that_starts_alone_is_stale_if_it_knows_of_peers() {
    each_seed(|sim| {
        assert!(Member::join(sim, builder(0).seed(addr(1))).shared.stale_reason().is_some());
        let seed = Member::join(sim, builder(0).data_dir("0"));
        assert!(seed.shared.stale_reason().is_none());
        let peer = Member::join(sim, builder(1));
        sim.run_for(secs(3));
        sim.cut_power(&peer.node);
        sim.cut_power(&seed.node);
        assert!(Member::join(sim, builder(0).data_dir("0")).shared.stale_reason().is_some());
    });
}

#[test]
fn forgetting_its_last_peer_makes_a_node_a_cluster_of_one() {
    for absence in [secs(10), GRACE * 3] {
        each_seed(|sim| {
            let seed = Member::join(sim, builder(0).data_dir("0"));
            let peer = Member::join(sim, builder(1));
            sim.run_for(secs(3));
            peer.node.stop();
            sim.run_for(absence);
            assert!(seed.shared.stale_reason().unwrap().contains(&peer.node.addr().to_string()));
            seed.node.forget(peer.node.addr()).unwrap();
            sim.run_for(secs(3));
            assert!(seed.shared.stale_reason().is_none());
        });
    }
}

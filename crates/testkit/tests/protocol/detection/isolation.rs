//! What ends an isolation.

use grapevine_cluster::{Event, EventFilter};
use grapevine_testkit::nodes::{MINUTE, cluster, each_seed, is_whole, live_peers, round_trip};
use grapevine_testkit::{checked_sim, ms, secs};

/// Its peers keep looking for it, and those datagrams still arrive.
#[test]
fn member_that_cannot_send_stays_isolated_until_it_can() {
    each_seed(|sim| {
        let nodes = cluster(sim, 5);
        let mute = &nodes[4];
        let events = mute.subscribe(EventFilter::all());
        let changes = || -> Vec<Event> {
            let is_change = |event: &Event| matches!(event, Event::Isolated | Event::Reconnected);
            events.try_iter().filter(is_change).collect()
        };
        sim.cut_one_way(&[mute.addr()], &live_peers(mute));
        sim.run_for(2 * MINUTE);
        assert_eq!(changes(), [Event::Isolated]);
        assert!(live_peers(mute).is_empty());

        sim.heal();
        sim.run_for(MINUTE);
        assert_eq!(changes(), [Event::Reconnected]);
        assert!(is_whole(&nodes));
    });
}

#[test]
fn peer_that_is_back_for_only_a_moment_fails_again() {
    for seed in 1..=50 {
        let sim = &checked_sim(seed);
        sim.set_faults(round_trip(ms(50)));
        let nodes = cluster(sim, 2);
        sim.isolate(nodes[1].addr());
        sim.run_for(secs(15));
        sim.heal();
        assert!(sim.run_until(MINUTE, || !live_peers(&nodes[1]).is_empty()));
        nodes[0].stop();
        sim.run_for(secs(15));
        assert!(live_peers(&nodes[1]).is_empty());
    }
}

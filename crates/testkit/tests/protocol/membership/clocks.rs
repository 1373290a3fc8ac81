//! Members whose wall clock is wrong.

use grapevine_cluster::internals::START_MS;
use grapevine_cluster::{Config, MemberState};
use grapevine_testkit::forge::peer;
use grapevine_testkit::{Net, config, secs, with};

const YEAR_MS: i64 = 365 * 86_400_000;

/// The wall clock may be a century off, in either direction.
#[test]
fn node_with_a_wrong_clock_can_join() {
    for years in [-100, -20, -1, 1, 20, 100] {
        let mut net = Net::new(1);
        let peers = net.cluster(3, config());
        net.run_for(secs(5));
        let seeds = vec![peers[0].to_string()];
        let address = peer("10.0.1.2:9000");
        let late = net.start_at(address, with!(Config { seeds, ..config() }), years * YEAR_MS);
        let all_alive =
            |net: &Net| peers.iter().all(|at| net.state(*at, late) == Some(MemberState::Alive));
        assert!(net.run_until(secs(1), all_alive).is_some(), "{years} years");
        // Restart with a correct clock, and with one that is off in the other direction.
        for clock in [0, -years * YEAR_MS] {
            net.restart_with_clock(late, clock);
            net.set(late, "clock", &clock);
            net.run_for(secs(10));
            assert!(net.agrees(), "{years} years: {}", net.disagreement().unwrap());
        }
    }
}

/// A machine without a battery for its clock may show the same time at each start. The generations
/// of its runs must still differ.
#[test]
fn generations_differ_if_the_clock_was_never_set() {
    let generation = |unix_ms, seed| {
        let start = grapevine_cluster::internals::Instant::ZERO;
        grapevine_cluster::internals::Core::new(config(), peer("10.0.0.1:9"), start, unix_ms, seed)
            .unwrap()
            .generation()
    };
    let drawn: std::collections::BTreeSet<u64> = (0..100).map(|seed| generation(0, seed)).collect();
    assert!(
        drawn.len() > 90 && drawn.iter().all(|generation| (1..40_000).contains(generation)),
        "{drawn:?}"
    );
    assert!((0..100).all(|seed| generation(START_MS, seed) == START_MS));
}

//! The round trip to one member.

use grapevine_cluster::Error;
use grapevine_cluster::sim::{Faults, Scope};
use grapevine_testkit::nodes::{cluster, round_trip};
use grapevine_testkit::{checked_sim, ms, secs};

#[test]
fn ping_measures_the_round_trip_to_that_member() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 3);
    sim.add_faults(Scope::Node(nodes[2].addr()), round_trip(ms(80)));
    sim.set_faults(Faults::NONE.with_duplication(0.5));
    for _ in 0..20 {
        assert!((ms(80)..ms(82)).contains(&nodes[0].ping("m2", secs(1)).unwrap()));
        assert!(nodes[0].ping(nodes[1].addr(), secs(1)).unwrap() < ms(1));
    }
    assert_eq!(nodes[0].ping("m0", secs(1)).unwrap(), ms(0));
}

#[test]
fn late_answer_is_not_taken_for_that_of_the_next_ping() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 2);
    sim.set_faults(round_trip(ms(300)));
    assert!(matches!(nodes[0].ping("m1", ms(200)), Err(Error::NoAnswer { .. })));
    assert!(nodes[0].ping("m1", secs(1)).unwrap() >= ms(300));
}

#[test]
fn ping_says_why_it_failed() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 2);
    assert!(matches!(nodes[0].ping("nobody", secs(1)), Err(Error::UnknownPeer { .. })));
    nodes[1].stop();
    let began = sim.elapsed();
    let error = nodes[0].ping("m1", secs(2)).unwrap_err();
    assert!(error.to_string().starts_with("m1 did not answer within 2s"), "{error}");
    assert_eq!(sim.elapsed() - began, secs(2));
    assert!(matches!(nodes[1].ping("m0", secs(1)), Err(Error::Stopped)));
}

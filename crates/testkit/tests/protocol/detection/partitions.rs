//! Complete partitions, and partial ones (Alfatafta et al., OSDI 2020).

use grapevine_cluster::Config;
use grapevine_cluster::internals::Faults;
use grapevine_testkit::sized;
use grapevine_testkit::world::{Verdict, World, check, distant, lan, on, secs};

#[test]
#[ignore = "slow"]
fn broken_link_among_3_distant_members_convicts_nobody() {
    check(|seed| broken_link(on(seed, 3, distant(0.3, 0.02)), 100.0));
}

#[test]
#[ignore = "slow"]
fn broken_link_among_6_to_8_members_convicts_nobody() {
    for size in 6..=8 {
        check(|seed| broken_link(lan(seed, size), sized(10.0, 20.0)));
    }
}

#[test]
#[ignore = "slow"]
fn halves_reunite_after_2_to_4_s_without_wrong_failures() {
    check(|seed| partition(lan(seed, sized(30, 100)), sized(15, 50), &[2.0, 3.0, 4.0]));
}

#[test]
#[ignore = "slow"]
fn halves_reunite_after_the_grace_period() {
    check(|seed| {
        let mut config = Config::default();
        config.grace = secs(30.0);
        let world = World::with(seed, sized(12, 30), config, Faults::NONE);
        partition(world, sized(6, 15), &[100.0; 3])
    });
}

#[test]
#[ignore = "slow"]
fn one_way_cut_causes_no_wrong_failures() {
    check(|seed| one_way(lan(seed, sized(30, 100)), sized(15, 50), 30.0));
}

#[test]
#[ignore = "slow"]
fn rack_returns_without_wrong_failures() {
    check(|seed| partition(lan(seed, sized(60, 300)), sized(5, 10), &[30.0; 2]));
}

#[test]
#[ignore = "slow"]
fn bridge_among_5_causes_no_wrong_failures() {
    check(|seed| bridged(lan(seed, 5), 2, 1, 600.0));
}

#[test]
#[ignore = "slow"]
fn bridge_among_21_causes_no_wrong_failures() {
    check(|seed| bridged(lan(seed, 21), 10, 1, 60.0));
}

#[test]
#[ignore = "slow"]
fn bridge_in_a_large_cluster_causes_no_wrong_failures() {
    check(|seed| bridged(lan(seed, sized(41, 101)), sized(20, 50), 1, sized(20.0, 60.0)));
}

#[test]
#[ignore = "slow"]
fn zone_that_bridges_two_others_causes_no_wrong_failures() {
    check(|seed| {
        let zone = sized(10, 33);
        bridged(lan(seed, 3 * zone), zone, zone, sized(100.0, 300.0))
    });
}

/// Observers remember the member that has reached both sides. Without that, they send 2.3 kB/s.
#[test]
#[ignore = "slow"]
fn bridge_is_asked_first() {
    let mut w = lan(1, 21);
    let (near, far) = w.split(10);
    w.sim.cut(&near[1..], &far);
    let rate = w.traffic(|w| w.run(60.0));
    assert!(rate < 1.8, "{rate} kB/s");
}

/// `count` members are cut off together, for each of these times.
fn partition(mut w: World, count: usize, times: &[f64]) -> Verdict {
    let (near, far) = w.split(count);
    w.far.extend(&far);
    let (mut slowest, mut during, mut rate, mut bad) = (0.0_f64, 0, 0.0_f64, 0);
    for time in times {
        w.sim.cut(&near, &far);
        let before = std::mem::take(&mut w.tally);
        w.run(*time);
        during += std::mem::replace(&mut w.tally, before).wrong;
        let wrong = w.tally.wrong;
        w.sim.heal();
        let meet = |w: &mut World| slowest = slowest.max(w.agree(120.0).unwrap_or(f64::INFINITY));
        rate = rate.max(w.traffic(meet));
        w.run(20.0);
        bad += usize::from(w.tally.wrong > wrong);
    }
    let seen = format!(
        "in {bad} of {} reunions, {during} more during the cuts; reunited within {slowest} s, \
         {rate:.1} kB/s",
        times.len()
    );
    w.verdict(slowest.is_finite() && during == 0, seen)
}

/// `count` members receive nothing from the others, but still reach them.
fn one_way(mut w: World, count: usize, time: f64) -> Verdict {
    let (near, far) = w.split(count);
    w.far.extend(&far);
    w.sim.cut_one_way(&near, &far);
    let rate = w.traffic(|w| w.run(time));
    w.verdict(true, format!("in {time} s, {rate:.1} kB/s"))
}

/// `count` members and the others cannot reach each other, but both sides reach the `bridges`. A
/// member may send 20 kB/s in the meantime, a hundred times as much as an idle one.
fn bridged(mut w: World, count: usize, bridges: usize, time: f64) -> Verdict {
    let (near, far) = w.split(count);
    w.far.extend(&far);
    w.sim.cut(&near[bridges..], &far);
    let rate = w.traffic(|w| w.run(time));
    let flaps = w.tally.flaps as f64 / (2 * near.len() * count) as f64;
    w.verdict(rate <= 20.0, format!("{flaps:.1} flaps across the cut in {time} s, {rate:.1} kB/s"))
}

/// Each link is broken in turn, one way and then both.
fn broken_link(mut w: World, time: f64) -> Verdict {
    let all = w.nodes.clone();
    for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b))) {
        w.sim.cut_one_way(&[a], &[b]);
        w.run(time);
        w.sim.cut_one_way(&[b], &[a]);
        w.run(time);
        w.sim.heal();
        w.run(5.0);
    }
    w.verdict(true, format!("{} links", all.len() * (all.len() - 1)))
}

//! Loss, delay and outages of the whole network, and the start and idle traffic of a cluster.

use grapevine_cluster::Config;
use grapevine_cluster::internals::Faults;
use grapevine_testkit::keyed::is_keyed;
use grapevine_testkit::world::{Verdict, World, check, distant, lan, lossy, on, secs, shown};
use grapevine_testkit::{config, sized};

const HOUR: f64 = 3_600.0;
const DAY: f64 = 24.0 * HOUR;

#[test]
fn members_that_start_at_once_agree() {
    check(|seed| bootstrap(seed, sized(50, 200)));
}

#[test]
fn loss_of_5_percent_convicts_neither_of_2() {
    check(|seed| steady(on(seed, 2, lossy(0.05)), sized(HOUR, DAY)));
}

#[test]
fn loss_of_30_percent_convicts_neither_of_2() {
    check(|seed| steady(on(seed, 2, lossy(0.3)), sized(HOUR, DAY)));
}

#[test]
#[ignore = "slow"]
fn loss_of_30_percent_convicts_none_of_3() {
    check(|seed| steady(on(seed, 3, lossy(0.3)), sized(HOUR, DAY)));
}

#[test]
#[ignore = "slow"]
fn bursts_of_30_percent_loss_convict_none_of_3() {
    check(|seed| outage(lan(seed, 3), 0.3, 10.0, sized(100, 2_000)));
}

#[test]
fn outage_of_1_s_convicts_nobody() {
    check(|seed| outage(lan(seed, sized(15, 30)), 1.0, 1.0, sized(3, 5)));
}

#[test]
fn outage_of_1500_ms_convicts_nobody() {
    check(|seed| outage(lan(seed, sized(15, 30)), 1.0, 1.5, sized(3, 5)));
}

#[test]
fn outage_of_2_s_convicts_nobody() {
    check(|seed| outage(lan(seed, sized(15, 30)), 1.0, 2.0, sized(3, 5)));
}

#[test]
fn outage_of_5_s_reports_isolation_and_convicts_nobody() {
    check(|seed| outage(lan(seed, sized(15, 30)), 1.0, 5.0, sized(3, 5)));
}

#[test]
#[ignore = "slow"]
fn round_trip_of_300_ms_convicts_nobody() {
    check(|seed| steady(on(seed, 20, distant(0.3, 0.01)), sized(200.0, 1_800.0)));
}

#[test]
#[ignore = "slow"]
fn round_trip_of_1_s_convicts_nobody() {
    check(|seed| steady(on(seed, 20, distant(1.0, 0.05)), sized(200.0, 1_800.0)));
}

#[test]
fn members_with_a_longer_interval_stay_alive() {
    check(|seed| mixed_intervals(lan(seed, 10), 5, 10.0));
}

#[test]
#[ignore = "slow"]
fn members_with_a_shorter_interval_convict_nobody() {
    check(|seed| mixed_intervals(lan(seed, 10), 5, 0.1));
}

#[test]
#[ignore = "slow"]
fn idle_traffic_does_not_grow_with_the_cluster() {
    check(idle_traffic);
}

/// All members start simultaneously.
fn bootstrap(seed: u64, size: usize) -> Verdict {
    let mut w = World::starting(seed, size, Config::default());
    let time = w.agree(120.0);
    w.run(5.0);
    w.verdict(time.is_some(), format!("all have all keys after {}", shown(time)))
}

/// Nothing happens except for network faults.
fn steady(mut w: World, time: f64) -> Verdict {
    let rate = w.traffic(|w| w.run(time));
    w.verdict(true, format!("in {time} s, {rate:.2} kB/s"))
}

/// The whole network loses this share of the datagrams for `time`, about every 30 s. Each member
/// has to report a total outage of 5 s as `Isolated`.
fn outage(mut w: World, loss: f64, time: f64, rounds: usize) -> Verdict {
    let (mut slowest, mut after) = (0.0_f64, 0);
    for _ in 0..rounds {
        let usual = std::mem::replace(w.sim.faults(), lossy(loss));
        w.run(time);
        *w.sim.faults() = usual;
        let before = w.tally.wrong;
        w.run(0.5);
        slowest = slowest.max(w.agree(120.0).unwrap_or(f64::INFINITY) + 0.5);
        let pause = 30.0 + w.rng.f64();
        w.run(pause);
        after += w.tally.wrong - before;
    }
    let seen = format!("{after} of them after the {rounds} outages; agreed within {slowest} s");
    let expected = if loss == 1.0 && time >= 5.0 { w.nodes.len() * rounds } else { 0 };
    let is_reported = w.tally.isolated >= expected as u64;
    w.verdict(is_reported, seen)
}

/// Members with a different interval join.
fn mixed_intervals(mut w: World, count: usize, interval: f64) -> Verdict {
    w.config.interval = secs(interval);
    for _ in 0..count {
        w.add();
        w.run(1.0);
    }
    steady(w, sized(100.0, 600.0))
}

/// An idle member's traffic doesn't depend on cluster size, and barely depends on failed members.
fn idle_traffic(seed: u64) -> Verdict {
    let cluster = |size| World::with(seed, size, config(), Faults::NONE);
    let small = cluster(10).traffic(|w| w.run(60.0));
    let size = sized(60, 300);
    let mut w = cluster(size);
    let large = w.traffic(|w| w.run(60.0));
    w.sicken(size / 2).1.iter().for_each(|peer| w.sim.crash(*peer));
    w.run(60.0);
    let failed = w.traffic(|w| w.run(60.0));
    let seen = format!("kB/s: {small:.3} of 10, {large:.3} of {size}, {failed:.3} if half fail");
    let limit = if is_keyed() { 0.4 } else { 0.2 };
    Verdict { passed: small.max(large) < limit && large.max(failed) < small * 1.2, seen }
}

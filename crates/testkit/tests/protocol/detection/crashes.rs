//! The time until all members know of a crash.

use std::ops::RangeInclusive;

use grapevine_cluster::MemberState;
use grapevine_cluster::sim::Faults;
use grapevine_testkit::nodes::{cluster, is_whole};
use grapevine_testkit::world::{Verdict, World, check, lan, lossy, on, shown};
use grapevine_testkit::{ms, sized, unchecked_sim};

#[test]
#[ignore = "slow"]
fn crash_is_known_to_all_of_50_within_3_s() {
    check(|seed| detection(lan(seed, 50), 15.0, sized(11, 30), 1.0..=3.0, 2.0));
}

#[test]
fn crash_in_a_small_cluster_is_known_within_3_s() {
    for size in [2, 4, 5] {
        check(|seed| detection(lan(seed, size), 20.0, sized(4, 20), 1.0..=3.0, 3.0));
    }
}

#[test]
#[ignore = "slow"]
fn crash_in_a_busy_distant_cluster_is_known_within_4_s() {
    for seed in 1..=sized(3, 20) {
        let sim = unchecked_sim(seed);
        sim.set_faults(Faults::NONE.with_delay(ms(50)..ms(51)));
        let mut nodes = cluster(&sim, 12);
        for round in 0..140 {
            if round == 100 {
                nodes.pop().unwrap().stop();
            }
            for node in &nodes {
                node.set("load", format!("{round:0200}")).unwrap();
            }
            sim.run_for(ms(100));
        }
        assert!(is_whole(&nodes), "seed {seed}");
    }
}

#[test]
fn crash_at_10_percent_loss_is_known_within_10_s() {
    check(|seed| detection(on(seed, 3, lossy(0.1)), 150.0, sized(10, 100), 0.0..=10.0, 5.0));
}

#[test]
#[ignore = "slow"]
fn crash_after_80_percent_loss_is_known_within_30_s() {
    check(|seed| crash_after_loss(lan(seed, 20), 0.8, 30.0));
}

#[test]
#[ignore = "slow"]
fn two_crashes_are_known_within_3_s() {
    check(|seed| crash(lan(seed, sized(30, 200)), 2, 3.0));
}

#[test]
fn crash_of_a_third_is_known_within_10_s() {
    check(|seed| crash(lan(seed, sized(30, 100)), sized(10, 33), 10.0));
}

#[test]
fn crash_of_half_is_known_within_8_s_and_usually_6_s() {
    let half = |seed, within| crash(lan(seed, sized(60, 300)), sized(30, 150), within);
    // Now and then, the random probes miss a member whose observers have all crashed too.
    let mut late = Vec::new();
    for seed in 1.. {
        if half(seed, 6.0).passed {
            if seed >= sized(1, 5) {
                break;
            }
            continue;
        }
        late.push(seed);
        assert!(late.len() <= 1, "late with the seeds {late:?}");
        let Verdict { passed, seen } = half(seed, 8.0);
        assert!(passed, "seed {seed}: {seen}");
    }
}

#[test]
fn crash_of_90_percent_is_known_within_11_s() {
    check(|seed| crash(lan(seed, sized(40, 100)), sized(36, 90), 11.0));
}

#[test]
#[ignore = "slow"]
fn end_of_a_crash_loop_is_detected() {
    check(|seed| crash_loop(lan(seed, sized(10, 20)), 2, 0.5, 4.0));
}

#[test]
fn crash_among_restarts_every_8_s_is_known_within_7_s() {
    check(|seed| crash_among_loops(lan(seed, sized(12, 30)), sized(8, 20), 8.0, sized(3, 9)));
}

#[test]
#[ignore = "slow"]
fn crash_among_restarts_every_2_s_is_known_within_7_s() {
    check(|seed| crash_among_loops(lan(seed, sized(12, 30)), sized(8, 20), 2.0, sized(3, 9)));
}

/// Crashes members simultaneously. Every survivor must notice `within` this time.
fn crash(mut w: World, count: usize, within: f64) -> Verdict {
    let (healthy, sick) = w.sicken(count);
    sick.iter().for_each(|peer| w.sim.crash(*peer));
    let mut time = None;
    let rate = w.traffic(|w| time = w.all_know(&healthy, &sick));
    w.run(10.0);
    let seen = format!("all know after {}, {:.2} flaps, {rate:.1} kB/s", shown(time), w.flaps());
    w.verdict(time.is_some_and(|time| time <= within), seen)
}

/// Single crashes, `apart` from the last restart. Each must take an `allowed` time to detect.
fn detection(
    mut w: World,
    apart: f64,
    rounds: usize,
    allowed: RangeInclusive<f64>,
    max_median: f64,
) -> Verdict {
    let mut times = Vec::new();
    for _ in 0..rounds {
        let (peer, all) = (w.nodes[w.rng.usize(1..w.nodes.len())], w.nodes.clone());
        w.sick = [peer].into();
        w.sim.crash(peer);
        times.push(w.all_know(&all, &[peer]).unwrap_or(f64::INFINITY));
        w.restart(peer, 0);
        let pause = apart + w.rng.f64();
        w.run(pause);
    }
    times.sort_by(f64::total_cmp);
    let (median, worst) = (times[rounds / 2], times[rounds - 1]);
    let seen = format!("{rounds} crashes: median {median} s, worst {worst} s");
    let are_allowed = times.iter().all(|time| allowed.contains(time));
    w.verdict(are_allowed && median <= max_median, seen)
}

/// Members run for `up` and are down for `down`, repeatedly. Then they stay down.
fn crash_loop(mut w: World, count: usize, up: f64, down: f64) -> Verdict {
    let (healthy, sick) = w.sicken(count);
    for _ in 0..30 {
        sick.iter().for_each(|peer| w.sim.crash(*peer));
        w.run(down);
        sick.iter().for_each(|peer| w.restart(*peer, 0));
        w.run(up);
    }
    sick.iter().for_each(|peer| w.sim.crash(*peer));
    let time = w.all_know(&healthy, &sick);
    let seen = format!("{:.1} of 31 crashes reported, the last after {}", w.flaps(), shown(time));
    w.verdict(time.is_some(), seen)
}

/// Stable members crash one by one while `count` members are in a restart loop. The remaining
/// stable members must notice within 7 s.
fn crash_among_loops(mut w: World, count: usize, period: f64, crashes: usize) -> Verdict {
    let (stable, looping) = w.sicken(count);
    let (mut turns, step) = (looping.iter().cycle(), period / count as f64);
    let mut churn = |w: &mut World| {
        w.restart(*turns.next().unwrap(), 0);
        w.run(step);
    };
    let mut times = Vec::new();
    for peer in &stable[1..=crashes] {
        (0..(6.0 / step) as usize).for_each(|_| churn(&mut w));
        w.sick.insert(*peer);
        w.sim.crash(*peer);
        let steps = (1..(60.0 / step) as u32).find(|_| {
            churn(&mut w);
            stable.iter().all(|at| w.sim.state(*at, *peer) != Some(MemberState::Alive))
        });
        times.push(steps.map_or(f64::INFINITY, |steps| f64::from(steps) * step));
        w.restart(*peer, 0);
    }
    let missed = times.iter().filter(|time| time.is_infinite()).count();
    let worst = times.into_iter().filter(|time| time.is_finite()).fold(0.0, f64::max);
    let seen =
        format!("{missed} of {crashes} crashes unknown after 60 s, the others within {worst:.1} s");
    w.verdict(missed == 0 && worst <= 7.0, seen)
}

/// A member loses a share of what it sends for two minutes, and then crashes.
fn crash_after_loss(mut w: World, loss: f64, within: f64) -> Verdict {
    let (healthy, sick) = w.sicken(1);
    w.impair(&sick, &healthy, &lossy(loss));
    w.run(120.0);
    crash(w, 1, within)
}

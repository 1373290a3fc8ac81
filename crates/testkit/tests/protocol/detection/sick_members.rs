//! Members that are slow or have a bad network. They must cause no wrong failures.

use grapevine_cluster::MemberState;
use grapevine_cluster::internals::{Faults, Scope};
use grapevine_testkit::sized;
use grapevine_testkit::world::{Verdict, World, check, lan, lossy, secs};

/// The datagrams of a sick member that a fault affects.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    In,
    Out,
    Both,
}

/// This test and the next two follow Rapid (Suresh et al., USENIX ATC 2018, section 7).
#[test]
#[ignore = "slow"]
fn members_that_receive_nothing_report_isolation() {
    check(|seed| flip_flop(lan(seed, sized(30, 200)), 2, Way::In, 20.0, sized(2, 3)));
}

#[test]
#[ignore = "slow"]
fn inbound_loss_of_80_percent_convicts_no_others() {
    check(|seed| impaired(lan(seed, sized(30, 200)), 2, Way::In, lossy(0.8), sized(60.0, 120.0)));
}

#[test]
#[ignore = "slow"]
fn outbound_loss_of_80_percent_convicts_no_others() {
    check(|seed| impaired(lan(seed, sized(30, 200)), 2, Way::Out, lossy(0.8), sized(60.0, 120.0)));
}

/// This test and the next two follow Lifeguard (Dadgar et al., 2018).
#[test]
#[ignore = "slow"]
fn members_paused_for_4_s_convict_nobody() {
    check(|seed| stopped(lan(seed, sized(24, 128)), sized(3, 8), 4.0, 1.0, 5));
}

#[test]
#[ignore = "slow"]
fn members_blocked_for_16_s_convict_no_others() {
    check(|seed| blocked(lan(seed, sized(24, 128)), sized(3, 8), 16.384, 0.064, 4));
}

#[test]
#[ignore = "slow"]
fn members_blocked_for_2_s_convict_no_others() {
    check(|seed| blocked(lan(seed, sized(24, 128)), sized(3, 8), 2.048, 1.024, 10));
}

#[test]
#[ignore = "slow"]
fn member_with_30_percent_loss_convicts_no_others() {
    check(|seed| spells(lan(seed, 20), Way::Both, lossy(0.3), sized(8, 40)));
}

#[test]
#[ignore = "slow"]
fn member_with_80_percent_loss_convicts_no_others() {
    check(|seed| spells(lan(seed, 20), Way::Both, lossy(0.8), sized(8, 40)));
}

#[test]
#[ignore = "slow"]
fn member_that_receives_3_s_late_convicts_no_others() {
    check(|seed| {
        let late = Faults::NONE.with_delay(secs(3.0)..secs(3.1));
        spells(lan(seed, 20), Way::In, late, sized(4, 20))
    });
}

#[test]
#[ignore = "slow"]
fn member_that_is_cut_off_reports_isolation() {
    check(|seed| flip_flop(lan(seed, sized(20, 50)), 1, Way::Both, 20.0, 3));
}

#[test]
#[ignore = "slow"]
fn member_that_stalls_every_7_s_learns_of_crashes() {
    check(|seed| stalling(lan(seed, sized(20, 50)), 2.0, 5.0));
}

#[test]
#[ignore = "slow"]
fn member_that_stalls_every_3_s_learns_of_crashes() {
    check(|seed| stalling(lan(seed, sized(20, 50)), 2.2, 0.8));
}

/// Some members have a bad network for a time.
fn impaired(mut w: World, count: usize, way: Way, faults: Faults, time: f64) -> Verdict {
    let (all, (_, sick)) = (w.nodes.clone(), w.sicken(count));
    if way != Way::Out {
        w.impair(&all, &sick, &faults);
    }
    if way != Way::In {
        w.impair(&sick, &all, &faults);
    }
    let rate = w.traffic(|w| w.run(time));
    let seen = format!("{:.1} flaps in {time} s, {rate:.1} kB/s", w.flaps());
    w.verdict(true, seen)
}

/// The same for one member after the other, each for 10 s.
fn spells(mut w: World, way: Way, faults: Faults, rounds: usize) -> Verdict {
    let (all, usual, mut bad) = (w.nodes.clone(), w.sim.faults().clone(), 0);
    for peer in all.iter().cycle().take(rounds) {
        w.sick = [*peer].into();
        let wrong = w.tally.wrong;
        if way != Way::Out {
            w.impair(&all, &[*peer], &faults);
        }
        if way != Way::In {
            w.impair(&[*peer], &all, &faults);
        }
        w.run(10.0);
        w.sim.calm();
        *w.sim.faults() = usual.clone();
        let pause = 20.0 + w.rng.f64();
        w.run(pause);
        bad += usize::from(w.tally.wrong > wrong);
    }
    let seen = format!("in {bad} of {rounds} spells, {:.1} flaps", w.flaps());
    w.verdict(true, seen)
}

/// Some members are cut off for `time`, and connected for as long. Each cut is one `Isolated`.
fn flip_flop(mut w: World, count: usize, way: Way, time: f64, rounds: usize) -> Verdict {
    let (all, (_, sick)) = (w.nodes.clone(), w.sicken(count));
    for _ in 0..rounds {
        match way {
            Way::In => w.sim.cut_one_way(&all, &sick),
            Way::Out => w.sim.cut_one_way(&sick, &all),
            Way::Both => w.sim.cut(&sick, &all),
        }
        w.run(time);
        w.sim.heal();
        w.run(time);
    }
    let (flaps, isolated, cuts) = (w.flaps(), w.tally.sick_isolated, (count * rounds) as u64);
    let seen = format!("{flaps:.1} flaps in {rounds} rounds, {isolated} Isolated in {cuts} cuts");
    w.verdict(way == Way::Out || isolated >= cuts, seen)
}

/// Some processes alternate between pausing for `stop` and running for `go`.
fn stopped(mut w: World, count: usize, stop: f64, go: f64, rounds: usize) -> Verdict {
    let (_, sick) = w.sicken(count);
    for _ in 0..rounds {
        w.pause(&sick, stop);
        w.run(go);
    }
    w.run(5.0);
    let at_sick = w.tally.at_sick;
    let seen = format!("{at_sick} at the slow members, {:.1} flaps in {rounds} rounds", w.flaps());
    // Observers wait longer for a member that has refuted their reports.
    let is_patient = w.flaps() <= 3.0;
    w.verdict(at_sick == 0 && is_patient, seen)
}

/// Like `stopped`, but only datagrams are held up while timers keep running (Lifeguard's
/// anomalies).
fn blocked(mut w: World, count: usize, stop: f64, go: f64, rounds: usize) -> Verdict {
    let (_, sick) = w.sicken(count);
    for _ in 0..rounds {
        for step in (1..=64).rev() {
            let left = stop * f64::from(step) / 64.0;
            let held = Faults::NONE.with_delay(secs(left)..secs(left + 0.001));
            for (rule, peer) in (0..).zip(&sick) {
                w.sim.faults_in(rule, Scope::Node(*peer), held.clone());
            }
            w.run(stop / 64.0);
        }
        w.sim.calm();
        w.run(go);
    }
    let at_sick = w.tally.at_sick;
    let seen = format!("{at_sick} at the slow members, {:.1} flaps in {rounds} rounds", w.flaps());
    w.verdict(true, seen)
}

/// A member that is stopped for `stop` after each `go` has to learn of crashes.
fn stalling(mut w: World, stop: f64, go: f64) -> Verdict {
    let (_, sick) = w.sicken(6);
    let (slow, gone) = sick.split_at(1);
    for round in 0..(120.0 / (stop + go)) as usize {
        w.pause(slow, stop);
        w.run(go);
        gone.iter().filter(|_| round == 1).for_each(|peer| w.sim.crash(*peer));
    }
    let alive = w.sim.listed(slow[0], MemberState::Alive);
    let listed = gone.iter().filter(|peer| alive.contains(peer)).count();
    w.verdict(listed == 0, format!("lists {listed} of 5 crashed members as alive after 2 min"))
}

//! Failure detection follows the round trip of the network, and forgets delays that have ended.

use grapevine_cluster::internals::{Engine, Faults};
use grapevine_cluster::sim::{Link, Scope};
use grapevine_testkit::nodes::{addr, at, cluster, live_peers, member, start_all};
use grapevine_testkit::unchecked_sim;
use grapevine_testkit::world::{Verdict, World, check, distant, lan, on, secs};

#[test]
#[ignore = "slow"]
fn short_pause_of_one_member_does_not_delay_later_failures() {
    for run in 0..4 {
        check(|seed| crash_after_pause(seed * 10 + run, 600.0, 0.25));
    }
}

#[test]
fn late_acks_of_a_paused_member_hardly_delay_the_next_failure() {
    for run in 0..4 {
        check(|seed| crash_after_pause(seed * 10 + run, 1.0, 0.65));
    }
}

#[test]
#[ignore = "slow"]
fn detection_is_fast_again_after_congestion() {
    for size in [2, 3, 20] {
        check(|seed| crash_after_congestion(seed, size));
    }
}

#[test]
#[ignore = "slow"]
fn quiet_cluster_on_a_slow_network_has_no_wrong_failures_and_little_more_traffic() {
    for size in [2, 3, 20] {
        for round_trip in [0.1, 0.4, 1.0] {
            check(|seed| stays_slow(seed, size, round_trip));
        }
    }
}

#[test]
fn newcomer_hears_out_a_distant_member_that_the_others_cannot_reach() {
    for tenths in 15..55 {
        let sim = unchecked_sim(tenths);
        let satellite = Link::UNLIMITED.with_delay(secs(0.75));
        sim.set_links(addr(2).into(), satellite, satellite);
        let nodes = cluster(&sim, 3);
        sim.cut(&[nodes[0].addr(), nodes[1].addr()], &[nodes[2].addr()]);
        sim.run_for(secs(tenths as f64 / 10.0));
        let newcomer = sim.start(member("new", 3)).unwrap();
        sim.run_for(secs(6.0));
        assert_eq!(newcomer.stats().failures, 0, "{tenths}");
    }
}

#[test]
fn member_may_stall_for_longer_while_all_hosts_on_the_lan_are_busy() {
    let sim = unchecked_sim(1);
    let nodes =
        start_all(&sim, 8, |number| member(&format!("n{number}"), number).interval(secs(0.1)));
    let write_for = |tenths: u32| {
        for tenth in 0..tenths {
            for node in &nodes[1..] {
                node.set("counter", tenth).unwrap();
            }
            sim.run_for(secs(0.1));
        }
    };
    write_for(10);
    sim.add_faults(Scope::Everywhere, Faults::NONE.with_delay(secs(0.15)..secs(0.3)));
    write_for(30);
    sim.pause(nodes[0].addr());
    write_for(10);
    sim.resume(nodes[0].addr());
    write_for(20);
    assert!(nodes.iter().all(|node| node.stats().failures == 0));
}

#[test]
fn one_late_peer_does_not_delay_the_detection_of_another() {
    let is_slow = |seed: &u64| {
        let sim = unchecked_sim(*seed);
        let nodes = cluster(&sim, 3);
        sim.add_faults(Scope::Node(nodes[2].addr()), Faults::NONE.with_delay(secs(0.1)..secs(0.4)));
        sim.run_for(secs(20.0 + *seed as f64 * 0.37));
        nodes[1].stop();
        !sim.run_until(secs(2.6), || !live_peers(&nodes[0]).contains(&nodes[1].addr()))
    };
    assert_eq!((0..40).find(is_slow), None);
}

#[test]
fn lost_probe_costs_a_join_one_ordinary_retry() {
    let sim = unchecked_sim(1);
    let nodes = cluster(&sim, 12);
    let others: Vec<_> = nodes[1..].iter().map(|node| node.addr()).collect();
    sim.cut_one_way(&[addr(12).into()], &others);
    let newcomer = sim.start(member("new", 12)).unwrap();
    sim.run_for(secs(0.02));
    sim.heal();
    newcomer.wait_joined(secs(0.3)).unwrap();
}

/// It is found by the others and has nothing to fetch, so only a ping gives it an RTT sample.
#[test]
fn lost_probe_costs_a_restarted_seed_one_ordinary_retry() {
    for run in 0..6 {
        let sim = unchecked_sim(run);
        let unnamed = |number| at(number).seed(addr(0));
        let nodes = start_all(&sim, 12, unnamed);
        nodes[0].stop();
        sim.run_for(secs(20.0));
        sim.cut(&[addr(0).into()], &[addr(11).into()]);
        let seed = sim.start(unnamed(0)).unwrap();
        assert!(sim.run_until(secs(10.0), || live_peers(&seed).len() == 10));
        sim.heal();
        assert!(sim.run_until(secs(0.3), || live_peers(&seed).len() == 11));
    }
}

/// One member is paused for 1.5 s while another one writes. A third one crashes after `quiet`.
fn crash_after_pause(seed: u64, quiet: f64, margin: f64) -> Verdict {
    let mut w = lan(seed, 3);
    let paused = w.sicken(1).1[0];
    w.sim.pause(paused);
    keep_writing(&mut w, 10, 0.15);
    w.sim.resume(paused);
    w.run(quiet);
    detects_as_usual(w, seed, margin)
}

fn crash_after_congestion(seed: u64, size: usize) -> Verdict {
    let mut w = lan(seed, size);
    *w.sim.faults() = distant(1.0, 0.0);
    keep_writing(&mut w, 120, 0.5);
    *w.sim.faults() = Faults::NONE;
    // An observer remembers the jitter of the last 128 heartbeats.
    w.run(135.0);
    detects_as_usual(w, seed, 0.25)
}

fn stays_slow(seed: u64, size: usize, round_trip: f64) -> Verdict {
    let usual = lan(seed, size).traffic(|w| w.run(100.0));
    let delay = secs(round_trip / 2.0);
    // Without jitter no heartbeat is late, so all additional traffic is measurement.
    let mut w = on(seed, size, Faults::NONE.with_delay(delay..delay));
    keep_writing(&mut w, 20, 0.5);
    w.run(30.0);
    let share = w.traffic(|w| w.run(200.0)) / usual;
    *w.sim.faults() = distant(round_trip, 0.02);
    w.run(600.0);
    w.verdict(share < 1.1, format!("{size} members, {round_trip} s: {share:.2} times the traffic"))
}

fn keep_writing(w: &mut World, count: u32, gap: f64) {
    for n in 0..count {
        w.sim.set(w.nodes[0], "key", &n).unwrap();
        w.run(gap);
    }
}

/// Passes if detecting a crash takes at most `margin` seconds longer than in a fresh cluster.
fn detects_as_usual(mut w: World, seed: u64, margin: f64) -> Verdict {
    let size = w.nodes.len();
    let usual = time_to_detect(&mut lan(seed, size));
    let time = time_to_detect(&mut w);
    w.verdict(time <= usual + margin, format!("{size} members: {time:.1} s, usually {usual:.1} s"))
}

/// Crashes the second member just after a heartbeat, and returns the seconds until everyone knows.
fn time_to_detect(w: &mut World) -> f64 {
    let victim = w.nodes[1];
    w.sick.insert(victim);
    let heartbeats = |sim: &Engine| sim.core(victim).unwrap().stats().heartbeats;
    let before = heartbeats(&w.sim);
    w.until(2.0, |sim| heartbeats(sim) > before);
    w.sim.crash(victim);
    w.all_know(&w.sim.running(), &[victim]).expect("the crash is detected")
}

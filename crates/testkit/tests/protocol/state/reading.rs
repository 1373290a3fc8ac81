//! The values that members read: large ones, those with a TTL, and any value under random faults.

use grapevine_cluster::internals::{Engine, Faults};
use grapevine_cluster::{Config, PeerAddr};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::sized;
use grapevine_testkit::world::{Verdict, World, check, distant, lan, on, secs, shown};

#[test]
fn large_value_that_changes_slowly_stays_recent() {
    check(|seed| changing_value(on(seed, sized(5, 10), distant(0.1, 0.0)), 5_000, 0.5));
}

#[test]
fn large_value_that_changes_within_a_round_trip_stays_recent() {
    check(|seed| changing_value(on(seed, sized(5, 10), distant(0.1, 0.0)), 5_000, 0.05));
}

#[test]
fn ttl_ends_on_time_despite_wrong_clocks() {
    check(|seed| ttl(on(seed, 10, distant(0.1, 0.05))));
}

#[test]
fn ttl_ends_while_the_reader_is_paused() {
    check(|seed| ttl_in_pause(lan(seed, 4), 60.0));
}

#[test]
#[ignore = "slow"]
fn no_old_value_returns_among_random_faults() {
    check(|seed| random_faults(seed, sized(6, 60), 3_600.0));
}

#[test]
#[ignore = "slow"]
fn no_old_value_returns_among_faults_beyond_the_grace_period() {
    check(|seed| random_faults(seed, sized(6, 60), 10.0));
}

/// A value of `size` bytes changes once in a `period`. No member may be more than 5 s behind.
fn changing_value(mut w: World, size: usize, period: f64) -> Verdict {
    let (owner, mut behind) = (w.nodes[1], 0);
    let rate = w.traffic(|w| {
        for round in 1..=(30.0 / period) as u32 {
            w.sim.set(owner, "large", &format!("{round:08}{}", "x".repeat(size))).unwrap();
            w.run(period);
            if round % (1.0 / period).ceil() as u32 == 0 {
                let held = |at: &PeerAddr| w.sim.get(*at, owner, "large")?[1..9].parse().ok();
                let oldest = w.nodes.iter().map(|at| held(at).unwrap_or(0)).min().unwrap();
                behind = behind.max(round - oldest);
            }
        }
    });
    let (behind, written) = (f64::from(behind) * period, size as f64 / period / 1e3);
    let seen = format!("up to {behind:.1} of 30 s behind, {rate:.0} kB/s for {written:.0} written");
    w.verdict(behind <= 5.0, seen)
}

/// A TTL of 10 s expires everywhere at about the same time, with wrong clocks and a failed owner.
fn ttl(mut w: World) -> Verdict {
    let (others, owner) = w.sicken(1);
    w.restart(others[1], 86_400_000);
    w.restart(others[2], -86_400_000);
    w.run(10.0);
    w.sim.set_with_ttl(owner[0], "lease", &1, secs(10.0)).unwrap();
    w.run(5.0);
    w.sim.crash(owner[0]);
    let holders =
        |sim: &Engine| others.iter().flat_map(|at| sim.get(*at, owner[0], "lease")).count();
    let first = 5.0 + w.until(60.0, |sim| holders(sim) < others.len()).unwrap_or(60.0);
    let last = first + w.until(60.0, |sim| holders(sim) == 0).unwrap_or(60.0);
    w.verdict(first >= 9.9 && last <= 11.0, format!("it ends after {first:.1} to {last:.1} s"))
}

/// A member is stopped while a key with a TTL of 10 s is set and expires. The owner has crashed.
fn ttl_in_pause(mut w: World, stop: f64) -> Verdict {
    let (_, sick) = w.sicken(2);
    let (reader, owner) = (sick[0], sick[1]);
    w.sim.set_with_ttl(owner, "lease", &1, secs(10.0)).unwrap();
    w.sim.crash(owner);
    w.pause(&[reader], stop);
    w.run(0.1);
    let time = w.until(60.0, |sim| sim.get(reader, owner, "lease").is_none());
    let seen = format!("{} s after its end, it is readable for {}", stop - 10.0, shown(time));
    w.verdict(time == Some(0.0), seen)
}

/// Writes among random faults. Readers see no old value return, and an event for each change. In
/// the end all members agree.
fn random_faults(seed: u64, runs: u64, grace: f64) -> Verdict {
    let (mut problems, mut slowest) = (Vec::new(), 0.0_f64);
    for seed in (0..runs).map(|run| seed * 10_000 + run) {
        let mut config = Config::default();
        config.grace = secs(grace);
        let mut w = World::with(seed, 3 + seed as usize % 6, config, Faults::NONE);
        w.follow(&w.nodes.clone());
        (0..300).for_each(|step| random_step(&mut w, step));
        w.sim.calm();
        match w.agree(120.0) {
            Some(time) => slowest = slowest.max(time),
            None => w.misread = w.sim.disagreement(),
        }
        problems.extend(w.misread.map(|problem| format!("; run {seed}: {problem}")));
    }
    let (count, slowest) = (problems.len(), shown(Some(slowest)));
    let first = problems.into_iter().take(3).collect::<String>();
    let seen = format!("{count} of {runs} runs wrong, agreed within {slowest}{first}");
    Verdict { passed: count == 0, seen }
}

fn random_step(w: &mut World, step: u32) {
    let mut order = w.nodes.clone();
    w.rng.shuffle(&mut order);
    let (left, right) = order.split_at(w.rng.usize(1..order.len()));
    let (peer, key, chance) = (order[0], format!("key{}", w.rng.u8(..4)), w.rng.f64());
    let value = format!("{step}{}", "x".repeat([0, 0, 700, 5_000][w.rng.usize(..4)]));
    match w.rng.u8(..40) {
        0 => w.sim.cut(left, right),
        1 => w.sim.cut_one_way(left, right),
        2 => w.sim.calm(),
        3 => w.restart(peer, ((chance - 0.5) * 1e7) as i64),
        4 => w.pause(&[peer], chance * 20.0),
        5 => w.sim.faults().loss = chance / 2.0,
        6 => w.sim.faults().reordering = chance / 2.0,
        7..15 => drop(w.sim.delete(peer, &key)),
        15..22 => drop(w.sim.set_with_ttl(peer, &key, &value, secs(0.1 + chance * 10.0))),
        _ => drop(w.sim.set(peer, &key, &value)),
    }
    w.run(0.01 + chance);
}

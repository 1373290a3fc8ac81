//! Measures clusters that one machine can't run for real, because they are too large or their
//! networks are slow or lossy.
//!
//! ```text
//! cargo run --release -p grapevine-lab --bin busy -- targets              # all figures
//! cargo run --release -p grapevine-lab --bin busy -- targets crash loss   # these groups only
//! ```
//!
//! The clusters run in the simulator on virtual time, so the figures are the same on every machine.
//! The exit status is 1 if a target is missed.

mod transfers;

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use grapevine_cluster::internals::{Engine, Faults};
use grapevine_cluster::{Config, Event, MemberState, PeerAddr};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// A group of figures.
struct Group {
    name: &'static str,
    measure: fn() -> Outcome<Vec<Figure>>,
}

const GROUPS: [Group; 13] = [
    Group { name: "crash", measure: || crash(50, 20) },
    Group { name: "large", measure: || crash(5_000, 3) },
    Group { name: "bad-crashes", measure: bad_crashes },
    Group { name: "loss", measure: loss },
    Group { name: "set", measure: set },
    Group { name: "value", measure: value },
    Group { name: "stream", measure: stream },
    Group { name: "newcomer", measure: newcomer },
    Group { name: "path", measure: path },
    Group { name: "far", measure: transfers::far },
    Group { name: "regions", measure: transfers::regions },
    Group { name: "slow-link", measure: transfers::slow_link },
    Group { name: "runaway", measure: transfers::runaway },
];

/// A figure and its limit.
struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
    most: f64,
}

impl Figure {
    fn new(what: impl Into<String>, value: f64, unit: &'static str, most: f64) -> Figure {
        Figure { what: what.into(), value, unit, most }
    }
}

/// Measures the `wanted` groups, or all if it is empty.
pub fn run(wanted: &[&str]) -> ExitCode {
    let unknown = wanted.iter().find(|name| GROUPS.iter().all(|group| group.name != **name));
    if let Some(unknown) = unknown {
        let names = GROUPS.map(|group| group.name).join(", ");
        eprintln!("unknown group `{unknown}`; use: {names}");
        return ExitCode::from(2);
    }
    let mut all_met = true;
    for group in GROUPS.iter().filter(|group| wanted.is_empty() || wanted.contains(&group.name)) {
        let start = Instant::now();
        match (group.measure)() {
            Ok(figures) => {
                for Figure { what, value, unit, most } in figures {
                    let is_met = value <= most;
                    all_met &= is_met;
                    println!(
                        "{} {what}: {value:.1} {unit} (≤ {most})",
                        if is_met { "met   " } else { "MISSED" }
                    );
                }
            }
            Err(error) => {
                all_met = false;
                println!("FAILED {}: {error}", group.name);
            }
        }
        eprintln!("       {} took {:.0?}", group.name, start.elapsed());
    }
    if all_met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Starts a cluster, and waits until all members are alive everywhere.
fn cluster(seed: u64, size: usize, config: Config) -> Outcome<(Engine, Vec<PeerAddr>)> {
    let mut sim = Engine::new(seed);
    let nodes = sim.cluster(size, config)?;
    while nodes.iter().any(|at| sim.listed(*at, MemberState::Alive).len() + 1 < size) {
        sim.run_for(Duration::from_millis(100))?;
        if sim.now().as_micros() > 300_000_000 {
            return Err("the members do not find each other within 5 minutes".into());
        }
    }
    // Let detectors and rumors settle.
    sim.run_for(Duration::from_secs(20))?;
    nodes.iter().for_each(|at| drop(sim.take_events(*at)));
    Ok((sim, nodes))
}

/// Idle traffic, and the time until every peer reports a crashed member as failed.
fn crash(size: usize, crashes: usize) -> Outcome<Vec<Figure>> {
    let (mut sim, nodes) = cluster(1, size, Config::default())?;
    let sent = |sim: &Engine| -> u64 {
        nodes.iter().filter_map(|at| Some(sim.core(*at)?.stats().bytes_sent)).sum()
    };
    let before = sent(&sim);
    sim.run_for(Duration::from_secs(30))?;
    let traffic = (sent(&sim) - before) as f64 / 30.0 / size as f64;
    let times = crash_one_by_one(&mut sim, &nodes, crashes)?;
    let median = times[times.len() / 2];
    Ok(vec![
        Figure::new(format!("{size} members, 1 s: idle traffic per member"), traffic, "B/s", 200.0),
        Figure::new(
            format!("{size} members, 1 s: crash known to all, median of {crashes}"),
            median,
            "s",
            2.2,
        ),
        Figure::new(
            format!("{size} members, 1 s: the same, worst"),
            times[times.len() - 1],
            "s",
            3.0,
        ),
    ])
}

/// The time until every peer reports a crash, on bad networks and when many members crash together.
fn bad_crashes() -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for (how, faults, most) in [
        ("10% loss", network(Duration::ZERO, 0.1), 5.0),
        ("30% loss", network(Duration::ZERO, 0.3), 8.0),
        ("100 ms round trip", network(Duration::from_millis(50), 0.0), 4.0),
    ] {
        let (mut sim, nodes) = cluster(1, 50, Config::default())?;
        *sim.faults() = faults;
        sim.run_for(Duration::from_secs(60))?;
        let times = crash_one_by_one(&mut sim, &nodes, 20)?;
        let what = format!("50 members, 1 s, {how}: crash known to all");
        figures.push(Figure::new(format!("{what}, median of 20"), times[10], "s", most));
        figures.push(Figure::new(format!("{what}, worst"), times[19], "s", most));
    }
    for (count, most) in [(25, 6.0), (45, 10.0)] {
        let (mut sim, nodes) = cluster(1, 50, Config::default())?;
        let time = time_to_detect(&mut sim, &nodes[..count])?;
        let what = format!("50 members, 1 s: crash of {count} at once known to all");
        figures.push(Figure::new(what, time, "s", most));
    }
    Ok(figures)
}

/// Returns the seconds until every peer reports each crash, in ascending order.
fn crash_one_by_one(sim: &mut Engine, nodes: &[PeerAddr], crashes: usize) -> Outcome<Vec<f64>> {
    let mut times = Vec::new();
    let victims = nodes.iter().enumerate().skip(1).step_by(nodes.len() / crashes).take(crashes);
    for (index, victim) in victims {
        sim.run_for(Duration::from_millis(1_000 + index as u64 * 37 % 1_000))?;
        times.push(time_to_detect(sim, &[*victim])?);
    }
    times.sort_unstable_by(f64::total_cmp);
    Ok(times)
}

/// Crashes these members, and returns the seconds until every survivor has reported them all.
fn time_to_detect(sim: &mut Engine, victims: &[PeerAddr]) -> Outcome<f64> {
    for at in sim.running() {
        sim.take_events(at);
    }
    for victim in victims {
        sim.crash(*victim);
    }
    let start = sim.now();
    sim.run_for(Duration::from_secs(15))?;
    let mut last = start;
    for at in sim.running() {
        for victim in victims {
            let is_it =
                |event: &Event| matches!(event, Event::PeerFailed { peer, .. } if peer == victim);
            let noticed = sim.events(at).iter().find(|(_, event)| is_it(event));
            last = last.max(noticed.ok_or("a member has not reported the crash after 15 s")?.0);
        }
    }
    Ok((last - start).as_secs_f64())
}

/// Live members that are reported as failed on a lossy network.
fn loss() -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for loss in [0.1, 0.3] {
        let (mut sim, nodes) = cluster(2, 50, Config::default())?;
        sim.faults().loss = loss;
        sim.run_for(Duration::from_secs(600))?;
        let events = nodes.iter().flat_map(|at| sim.events(*at));
        let failures =
            events.filter(|(_, event)| matches!(event, Event::PeerFailed { .. })).count();
        let what =
            format!("50 members, 1 s, {:.0}% loss: false failures in 10 minutes", loss * 100.0);
        figures.push(Figure::new(what, failures as f64, "", 0.0));
    }
    Ok(figures)
}

/// The time until all members have a new value.
fn set() -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for (delay, most) in [(Duration::ZERO, 15.0), (Duration::from_millis(50), 250.0)] {
        let (mut sim, nodes) = cluster(3, 100, Config::default())?;
        if !delay.is_zero() {
            sim.faults().delay = delay..delay + Duration::from_millis(1);
        }
        sim.run_for(Duration::from_secs(5))?;
        let mut times = Vec::new();
        for round in 0..20 {
            let owner = nodes[round * 5];
            sim.set(owner, "k", &round)?;
            let text = round.to_string();
            let start = sim.now();
            while nodes.iter().any(|at| sim.get(*at, owner, "k").as_deref() != Some(&*text)) {
                sim.run_for(Duration::from_micros(500))?;
            }
            times.push((sim.now() - start).as_secs_f64() * 1e3);
            sim.run_for(Duration::from_millis(1_337))?;
        }
        times.sort_unstable_by(f64::total_cmp);
        let what =
            format!("one set → all of 100 members, {} ms one-way delay: median", delay.as_millis());
        figures.push(Figure::new(what, times[10], "ms", most));
    }
    Ok(figures)
}

/// The faults of a network with this one-way delay and this loss.
fn network(delay: Duration, loss: f64) -> Faults {
    let delay =
        if delay.is_zero() { Faults::NONE.delay } else { delay..delay + Duration::from_millis(1) };
    Faults::NONE.with_delay(delay).with_loss(loss)
}

/// The time until all members have a new value of 60 kB.
fn value() -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for (millis, loss, most) in [(50, 0.0, 1.0), (50, 0.02, 1.5), (0, 0.1, 1.0)] {
        let (mut sim, nodes) = cluster(4, 100, Config::default())?;
        *sim.faults() = network(Duration::from_millis(millis), loss);
        sim.run_for(Duration::from_secs(5))?;
        let mut times = Vec::new();
        for round in 0..10 {
            let owner = nodes[round * 10];
            let text = format!("{round:060000}");
            sim.set(owner, "k", &text)?;
            let own = sim.core(owner).ok_or("no node")?.members().own();
            let start = sim.now();
            let version = own.progress().max_version;
            let mut waiting = nodes.clone();
            waiting.retain(|at| *at != owner);
            while !waiting.is_empty() {
                sim.run_for(Duration::from_millis(1))?;
                let has = |at: &PeerAddr| {
                    sim.core(*at)?.map(owner)?.get("k").map(|entry| entry.version == version)
                };
                waiting.retain(|at| has(at) != Some(true));
            }
            times.push((sim.now() - start).as_secs_f64());
            sim.run_for(Duration::from_millis(1_337))?;
        }
        times.sort_unstable_by(f64::total_cmp);
        let what = format!(
            "60 kB → all of 100 members, {millis} ms one-way delay, {:.0}% loss",
            loss * 100.0
        );
        figures.push(Figure::new(format!("{what}: median"), times[5], "s", most));
        figures.push(Figure::new(format!("{what}: worst of 10"), times[9], "s", most));
    }
    Ok(figures)
}

/// Updates that another member misses while a large value and a small key change twice a second.
fn stream() -> Outcome<Vec<Figure>> {
    let (mut sim, nodes) = cluster(5, 2, Config::default())?;
    let delay = Duration::from_millis(50);
    *sim.faults() =
        network(delay, 0.0).with_reordering(0.1).with_reordering_delay(Duration::from_millis(2));
    sim.run_for(Duration::from_secs(5))?;
    sim.take_events(nodes[1]);
    for round in 0..80 {
        sim.set(nodes[0], "large", &format!("{round:060000}"))?;
        sim.set(nodes[0], "small", &round)?;
        sim.run_for(Duration::from_millis(500))?;
    }
    let seen = |wanted: &str| {
        let is_it = |event: &Event| matches!(event, Event::Update { key, .. } if &**key == wanted);
        sim.events(nodes[1]).iter().filter(|(_, event)| is_it(event)).count() as f64
    };
    let what = "two keys written every 0.5 s, 80 times, 50 ms, 10% of the datagrams 2 ms late";
    Ok(vec![
        Figure::new(format!("{what}: large values not seen"), 80.0 - seen("large"), "", 40.0),
        Figure::new(format!("{what}: small values not seen"), 80.0 - seen("small"), "", 0.0),
    ])
}

/// The time until a new member has a large map.
fn newcomer() -> Outcome<Vec<Figure>> {
    let (mut sim, nodes) = cluster(6, 2, Config::default())?;
    for key in 0..10_000 {
        sim.set(nodes[1], &format!("key{key}"), &format!("{key:098}"))?;
    }
    sim.run_for(Duration::from_secs(20))?;
    *sim.faults() = network(Duration::from_millis(50), 0.0);
    let start = sim.now();
    let config = Config::default();
    let new = sim.join(config.clone(), &nodes[..1])?;
    let size = |sim: &Engine| sim.core(new)?.map(nodes[1]).map(|map| map.len());
    while size(&sim) != Some(10_000) {
        sim.run_for(Duration::from_millis(1))?;
    }
    let trips = (sim.now() - start).as_secs_f64() / 0.1;
    let received = sim.core(new).ok_or("no node")?.stats().bytes_received as usize;
    let window = config.limits.transfer_datagrams * config.max_datagram;
    let itself = received as f64 / window as f64;
    let what = "newcomer to 10,000 × 100 bytes, 50 ms one-way delay: round trips beyond those \
                that the largest window takes";
    Ok(vec![Figure::new(format!("{what} ({itself:.1})"), trips - itself, "", 5.0)])
}

/// The time for values to get through a path that silently drops large packets.
fn path() -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    for mtu in [1_280, 1_200] {
        let mut sim = Engine::new(7);
        // IP and UDP take 48 bytes in IPv6.
        sim.faults().largest = Some(mtu - 48);
        let nodes = sim.cluster(3, Config::default())?;
        let start = sim.now();
        while nodes.iter().any(|at| sim.listed(*at, MemberState::Alive).len() < 2) {
            sim.run_for(Duration::from_millis(10))?;
        }
        let joined = (sim.now() - start).as_secs_f64();
        figures.push(Figure::new(
            format!("MTU of {mtu} bytes: members find each other"),
            joined,
            "s",
            5.0,
        ));
        sim.run_for(Duration::from_secs(5))?;
        sim.set(nodes[0], "large", &"x".repeat(5_000))?;
        sim.set(nodes[0], "later", &1)?;
        let start = sim.now();
        while nodes
            .iter()
            .any(|at| ["large", "later"].iter().any(|key| sim.get(*at, nodes[0], key).is_none()))
        {
            sim.run_for(Duration::from_millis(1))?;
        }
        let passed = (sim.now() - start).as_secs_f64();
        figures.push(Figure::new(
            format!("MTU of {mtu} bytes: 5 kB and a later key → all of 3"),
            passed,
            "s",
            5.0,
        ));
    }
    Ok(figures)
}

//! Members in several zones or regions. Member n runs at site n modulo the number of sites.

use grapevine_cluster::internals::{Faults, Instant};
use grapevine_cluster::{Config, Event, PeerAddr};
use grapevine_testkit::sized;
use grapevine_testkit::world::{World, check, distant, lossy, secs, shown};

/// What the member with this number says about its zone.
type Zones<'a> = &'a dyn Fn(usize) -> Option<String>;

/// A settled cluster at this many sites. `between` is the network from one site to another.
fn spread_out(
    seed: u64,
    size: usize,
    sites: usize,
    zones: Zones<'_>,
    between: impl Fn(usize, usize) -> Faults,
) -> World {
    let mut config = Config::default();
    config.zone = zones(0);
    let mut world = World::starting(seed, 1, config);
    for number in 1..size {
        world.config.zone = zones(number);
        world.add();
    }
    for (number, peer) in world.nodes.iter().enumerate() {
        world.sim.place(*peer, number % sites);
    }
    for from in 0..sites {
        for to in (0..sites).filter(|to| *to != from) {
            world.sim.connect_sites(from, to, between(from, to));
        }
    }
    world.agree(60.0).expect("the cluster forms");
    world.run(15.0);
    world
}

/// The same, and every member knows its zone.
fn zoned(seed: u64, size: usize, sites: usize, between: impl Fn(usize, usize) -> Faults) -> World {
    spread_out(seed, size, sites, &|number| Some(format!("zone-{}", number % sites)), between)
}

fn number_of(world: &World, peer: PeerAddr) -> usize {
    world.nodes.iter().position(|node| *node == peer).unwrap()
}

/// Lets every member write once a second, in turn.
fn keep_busy(world: &mut World, seconds: usize) {
    for _ in 0..seconds {
        for node in world.nodes.clone() {
            world.sim.set(node, "written", &world.sim.now().as_micros()).unwrap();
            world.sim.run_for(secs(1.0 / world.nodes.len() as f64)).unwrap();
        }
    }
}

/// The sender, the receiver and the size of each datagram of a busy cluster.
fn busy_traffic(world: &mut World, seconds: usize) -> Vec<(usize, usize, usize)> {
    keep_busy(world, 2);
    world.sim.tap();
    keep_busy(world, seconds);
    let tapped = world.sim.tapped().into_iter();
    tapped
        .map(|(from, to, bytes)| (number_of(world, from), number_of(world, to.into()), bytes.len()))
        .collect()
}

#[test]
#[ignore = "slow"]
fn most_traffic_of_a_busy_cluster_stays_within_its_zones() {
    check(|seed| {
        let mut world = zoned(seed, 90, 3, |_, _| distant(0.001, 0.0));
        let traffic = busy_traffic(&mut world, sized(2, 30));
        let total: usize = traffic.iter().map(|(.., size)| size).sum();
        let crossing = traffic.iter().filter(|(from, to, _)| from % 3 != to % 3);
        let percent = 100 * crossing.map(|(.., size)| size).sum::<usize>() / total;
        world.verdict(percent < 10, format!("{percent} % of the bytes cross zones"))
    });
}

/// On the mesh alone, a change would cross several regions one after the other.
#[test]
#[ignore = "slow"]
fn change_crosses_to_each_region_directly() {
    check(|seed| {
        let mut world = zoned(seed, 48, 12, |_, _| distant(0.3, 0.0));
        keep_busy(&mut world, 4);
        let mut delays = Vec::new();
        for node in &world.nodes {
            for (time, event) in world.sim.events(*node) {
                if let Event::Update { peer, value, .. } = event
                    && number_of(&world, *peer) % 12 != number_of(&world, *node) % 12
                {
                    delays.push(*time - Instant::from_micros(value.decode().unwrap()));
                }
            }
        }
        delays.sort_unstable();
        let median = delays[delays.len() / 2];
        world.verdict(median < secs(0.28), format!("median delay {median:.0?} across regions"))
    });
}

/// Sent to each of 14 other zones, its changes would take more than twice the send budget.
#[test]
#[ignore = "slow"]
fn zones_do_not_overload_a_moderate_writer() {
    check(|seed| {
        let mut world = zoned(seed, 30, 15, |_, _| distant(0.01, 0.0));
        let writer = world.nodes[3];
        let mut overloaded = 0;
        for write in 0..6_000 {
            let key = format!("key{}", write % 50);
            world.sim.set(writer, &key, &format!("{write:0200}")).unwrap();
            world.sim.run_for(secs(0.005)).unwrap();
            overloaded += usize::from(world.sim.core(writer).unwrap().stats().overloaded);
        }
        world.verdict(overloaded == 0, format!("overloaded at {overloaded} of 6,000 writes"))
    });
}

/// Whatever the order of the zones on the rings, some choice of the hub leaves a zone without a
/// working link of the mesh.
#[test]
#[ignore = "slow"]
fn changes_pass_through_a_hub_if_the_other_zones_cannot_reach_each_other() {
    for hub in 0..5 {
        check(|seed| {
            let mut world = zoned(seed, 30, 5, |_, _| distant(0.01, 0.0));
            let spokes = (0..5).filter(|site| *site != hub);
            for (from, to) in
                spokes.clone().flat_map(|from| spokes.clone().map(move |to| (from, to)))
            {
                if from != to {
                    world.sim.connect_sites(from, to, lossy(1.0));
                }
            }
            keep_busy(&mut world, 20);
            let now = world.sim.now().as_micros();
            let mut oldest = 0;
            for reader in &world.nodes {
                for owner in &world.nodes {
                    let written = world.sim.get(*reader, *owner, "written").unwrap_or_default();
                    oldest = oldest.max(now - written.parse().unwrap_or(0));
                }
            }
            world.verdict(oldest < 4_000_000, format!("values are up to {oldest} µs old"))
        });
    }
}

#[test]
#[ignore = "slow"]
fn only_member_of_a_zone_is_not_flooded() {
    check(|seed| {
        let zones = |number| Some(if number == 7 { "small" } else { "large" }.to_owned());
        let mut world = spread_out(seed, 120, 1, &zones, |_, _| Faults::NONE);
        let mut senders: Vec<usize> = busy_traffic(&mut world, 1)
            .into_iter()
            .filter_map(|(from, to, _)| (to == 7).then_some(from))
            .collect();
        senders.sort_unstable();
        senders.dedup();
        world.verdict(senders.len() < 80, format!("{} members send to it", senders.len()))
    });
}

/// Most members are close to each other, so their average round trip says little about the rest.
#[test]
#[ignore = "slow"]
fn region_that_is_lost_and_returns_causes_no_wrong_failure() {
    lose_a_region(|number| Some(format!("zone-{}", number % 4)));
}

#[test]
#[ignore = "slow"]
fn region_without_zones_that_is_lost_and_returns_causes_no_wrong_failure() {
    lose_a_region(|_| None);
}

fn lose_a_region(zones: fn(usize) -> Option<String>) {
    check(|seed| {
        let between = |from, to| distant(if from == 3 || to == 3 { 0.33 } else { 0.01 }, 0.01);
        let mut world = spread_out(seed, sized(48, 120), 4, &zones, between);
        let (lost, others): (Vec<PeerAddr>, Vec<PeerAddr>) =
            world.nodes.iter().partition(|node| number_of(&world, **node) % 4 == 1);
        world.far.extend(&lost);
        let mut known = None;
        for _ in 0..3 {
            world.sim.cut(&lost, &others);
            known = world.all_know(&others, &lost);
            world.run(20.0);
            world.sim.heal();
            world.run(20.0);
        }
        let is_fast = known.is_some_and(|time| time < 10.0);
        world.verdict(is_fast, format!("all know of the loss after {}", shown(known)))
    });
}

/// The acks of its neighbors take a millisecond, but a distant suspect needs 0.4 s to answer.
#[test]
#[ignore = "slow"]
fn suspicion_lasts_long_enough_for_a_distant_member() {
    check(|seed| {
        let mut world = zoned(seed, 30, 3, |_, _| distant(0.4, 0.0));
        world.run(120.0);
        keep_busy(&mut world, 3);
        let victim = world.nodes[29];
        world.sim.crash(victim);
        world.sick.insert(victim);
        let is_elsewhere =
            |node: &PeerAddr| !world.sim.core(*node).unwrap().members().is_in_own_zone(victim);
        let elsewhere: Vec<PeerAddr> =
            world.nodes[..29].iter().copied().filter(is_elsewhere).collect();
        let mut suspected_for = [0.0; 20];
        for _ in 0..200 {
            world.run(0.05);
            for (node, time) in elsewhere.iter().zip(&mut suspected_for) {
                if world.sim.core(*node).unwrap().members().get(victim).unwrap().is_suspected() {
                    *time += 0.05;
                }
            }
        }
        suspected_for.sort_by(f64::total_cmp);
        let short = suspected_for[2];
        world.verdict(
            short > 0.6,
            format!("nine in ten distant suspicions last {short:.2} s or more"),
        )
    });
}

#[test]
#[ignore = "slow"]
fn crash_is_known_to_all_zones_within_3_s() {
    check(|seed| {
        let mut world = zoned(seed, 48, 3, |_, _| distant(0.001, 0.0));
        let (healthy, crashed) = world.sicken(1);
        world.sim.crash(crashed[0]);
        let known = world.all_know(&healthy, &crashed);
        world.verdict(known.is_some_and(|time| time < 3.0), format!("after {}", shown(known)))
    });
}

#[test]
#[ignore = "slow"]
fn changes_reach_everyone_whatever_the_zones_say() {
    let missing = |number: usize| number.is_multiple_of(2).then(|| format!("zone-{}", number % 3));
    let wrong = |number: usize| Some(format!("zone-{}", number / 10));
    let all_the_same = |_| Some("default".to_owned());
    let all_different = |number| Some(format!("host-{number}"));
    for zones in [&missing as Zones<'_>, &wrong, &all_the_same, &all_different] {
        check(|seed| {
            let mut world = spread_out(seed, 30, 3, zones, |_, _| distant(0.1, 0.01));
            keep_busy(&mut world, 3);
            let agreed = world.agree(3.0);
            world.verdict(agreed.is_some(), format!("all have all after {}", shown(agreed)))
        });
    }
}

//! Faults that must look neither like a blocked path nor like lost seeds, in small and large
//! clusters.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::internals::{Instant, Intruder, Outbox};
use grapevine_cluster::sim::{DnsFaults, Faults, Link, Scope, Sim};
use grapevine_cluster::{Builder, Config, MemberFilter, Node, PeerAddr};
use grapevine_testkit::nodes::{MINUTE, addr, at, is_whole, start_all};
use grapevine_testkit::{config, ms, secs, sized, unchecked_sim, with};

/// Longer than it takes to notice that the seeds are lost.
const LONG: Duration = Duration::from_secs(8 * 60);

#[test]
#[ignore = "slow"]
fn loss() {
    stays_quiet(builder, |sim, nodes| {
        sim.set_faults(Faults::NONE.with_loss(0.2));
        for peer in peers(&nodes[1..]) {
            sim.add_faults(Scope::Link(nodes[0].addr(), peer), Faults::NONE.with_loss(0.5));
        }
        sim.run_for(LONG);
    });
}

#[test]
#[ignore = "slow"]
fn jitter() {
    stays_quiet(builder, |sim, _| {
        sim.set_faults(Faults::NONE.with_delay(ms(1)..ms(800)).with_reordering(0.1));
        sim.run_for(LONG);
    });
}

#[test]
#[ignore = "slow"]
fn slow_links_that_are_full() {
    stays_quiet(builder, |sim, nodes| {
        let link = Link::UNLIMITED.with_bytes_per_second(32_000).with_delay(ms(300));
        for node in &nodes[..2] {
            sim.set_links(node.addr(), link.with_queue(secs(10)), link.with_queue(secs(10)));
        }
        for round in 0..LONG.as_secs() / 10 {
            for key in 0..6 {
                nodes[2].set(&format!("{key}"), format!("{round:05}").repeat(12_000)).unwrap();
            }
            sim.run_for(secs(10));
        }
    });
}

/// The seed is away for most of the time, but never for three minutes.
#[test]
#[ignore = "slow"]
fn crashes() {
    stays_quiet(builder, |sim, nodes| {
        for downtime in [ms(100), secs(150), secs(15), secs(150), secs(150)] {
            for node in &nodes[..2] {
                node.stop();
            }
            sim.run_for(downtime);
            for number in 0..2 {
                nodes[usize::from(number)] = sim.start(builder(number)).unwrap();
            }
            sim.run_for(secs(15));
        }
    });
}

#[test]
#[ignore = "slow"]
fn pauses() {
    stays_quiet(builder, |sim, nodes| {
        let short = [(0, ms(900)), (1, ms(1_500))].repeat(20);
        for (index, pause) in [(0, secs(15)), (0, secs(150)), (1, LONG)].into_iter().chain(short) {
            sim.pause(nodes[index].addr());
            sim.run_for(pause);
            sim.resume(nodes[index].addr());
            sim.run_for(secs(if pause > secs(2) { 10 } else { 1 }));
        }
    });
}

/// After three minutes, a side without a seed is right to warn, unless it is a single node.
#[test]
#[ignore = "slow"]
fn full_partitions() {
    let with_two_seeds = |number| builder(number).seed(addr(1));
    stays_quiet(with_two_seeds, |sim, nodes| {
        let all = peers(nodes);
        for length in [secs(2), secs(15), secs(150)] {
            sim.cut(&all[..2], &all[2..]);
            heal_after(sim, length, nodes);
        }
        let every_other =
            |first: usize| all[first..].iter().step_by(2).copied().collect::<Vec<_>>();
        sim.cut(&every_other(0), &every_other(1));
        heal_after(sim, LONG, nodes);
        sim.isolate(all[2]);
        heal_after(sim, LONG, nodes);
    });
}

/// The seed is known by a forwarded address that it doesn't advertise. One member advertises a
/// forwarded address, but sends from another.
#[test]
#[ignore = "slow"]
fn nat() {
    let [seed, public, private] = [250, 251, 252].map(addr);
    for_each_cluster(|sim, size| {
        sim.engine().intrude(seed, Forwarder(addr(0)));
        sim.engine().intrude(public, Forwarder(private));
        let nodes = start_all(sim, size, |number| at(number).seed(seed));
        let seeds = vec![seed.to_string()];
        let config = with!(Config { advertise: Some(public), seeds: seeds, ..config() });
        sim.engine().start_at(private, config, 0).unwrap();
        sim.run_for(LONG);
        assert_eq!(nodes[1].members(MemberFilter::alive()).len(), nodes.len() + 1);
    });
}

/// Every member is replaced, and DNS lags behind.
#[test]
#[ignore = "slow"]
fn rolling_change_of_a_hostname() {
    let builder = |number| at(number).seed("pods");
    for_each_cluster(|sim, size| {
        let publish =
            |first: u8| sim.set_hostname("pods", (first..first + 3).map(|it| addr(it).ip()));
        publish(0);
        let mut nodes = start_all(sim, size, builder);
        sim.set_dns_faults(DnsFaults::NONE.with_staleness(secs(30)).with_delay(ms(200)));
        for old in 0..size.max(20) {
            nodes.push(sim.start(builder(old + size)).unwrap());
            sim.run_for(secs(20));
            nodes.remove(0).leave(MINUTE).unwrap();
            publish(old + 1);
        }
        sim.run_for(LONG);
        assert!(is_whole(&nodes));
    });
}

/// Forwards a port, as a router does.
struct Forwarder(SocketAddr);

impl Intruder for Forwarder {
    fn receive(&mut self, _: Instant, from: SocketAddr, datagram: &[u8], outbox: &mut Outbox) {
        outbox.send_as(from, self.0, datagram.to_vec());
    }

    fn act(&mut self, _: Instant, _: &mut Outbox) {}

    fn next(&self) -> Instant {
        Instant::MAX
    }
}

fn builder(number: u8) -> Builder {
    at(number).seed(addr(0))
}

fn peers(nodes: &[Node]) -> Vec<PeerAddr> {
    nodes.iter().map(Node::addr).collect()
}

fn heal_after(sim: &Sim, length: Duration, nodes: &[Node]) {
    sim.run_for(length);
    sim.heal();
    sim.run_for(secs(30));
    assert!(is_whole(nodes));
}

fn stays_quiet(builder: impl Fn(u8) -> Builder, faults: impl Fn(&Sim, &mut [Node])) {
    for_each_cluster(|sim, size| faults(sim, &mut start_all(sim, size, &builder)));
}

fn for_each_cluster(scenario: impl Fn(&Sim, u8)) {
    for (size, seeds) in [(3, sized(3, 50)), (5, sized(3, 50)), (sized(40, 120), sized(1, 3))] {
        for seed in 1..=seeds {
            println!("{size} members, seed {seed}");
            let sim = unchecked_sim(seed);
            sim.engine().record();
            scenario(&sim, size);
            for warning in ["no datagram has arrived from", "none of this node's seeds"] {
                assert_eq!(sim.engine().recorded().lines().find(|it| it.contains(warning)), None);
            }
        }
    }
}

//! Seeds with many addresses, and the warnings of nodes that cannot join.

use std::net::SocketAddr;

use grapevine_cluster::internals::{Core, Engine, Instant, Intruder, Outbox, Output, START_MS};
use grapevine_cluster::sim::{DnsFaults, Link};
use grapevine_cluster::{Config, MemberState, PeerAddr, Refusal};
use grapevine_testkit::nodes::{addr, at, cluster, is_whole, round_trip, start_all};
use grapevine_testkit::{Net, checked_sim, config, ms, secs, unchecked_sim, with};
use log::Level;

/// The warnings of a node in its first minute, with their times. Its seed never answers.
fn warnings(seed: &str) -> Vec<(Instant, String)> {
    let config = with!(Config { seeds: vec![seed.to_owned()], ..Config::default() });
    let mut core =
        Core::new(config, "127.0.0.1:9000".parse().unwrap(), Instant::ZERO, START_MS, 1).unwrap();
    let (mut out, mut warnings) = (Output::new(), Vec::new());
    while core.next_gossip() < Instant::ZERO + secs(60) {
        let now = core.next_gossip();
        out.clear();
        core.gossip(now, &mut out);
        warnings.extend(
            out.log.drain(..).filter(|line| line.level == Level::Warn).map(|line| (now, line.text)),
        );
    }
    warnings
}

#[test]
fn seeds_that_do_not_answer_are_reported_once_a_minute() {
    for (seed, is_remote) in [("10.0.0.8:9000", true), ("127.0.0.1:9001", false)] {
        let warnings = warnings(seed);
        let [(at, text)] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(*at < Instant::ZERO + secs(10), "{at:?}");
        assert!(text.contains(seed) && text.contains("loopback address") == is_remote, "{text}");
    }
}

/// All nodes of a cluster may have the same list of seeds.
#[test]
fn first_node_that_is_its_own_seed_is_not_warned() {
    assert_eq!(warnings("127.0.0.1:9000"), []);
}

#[test]
fn both_sides_name_loopback_as_a_reason_for_a_failed_join() {
    assert!(warnings("127.0.0.1:9001")[0].1.contains("loopback"));
    assert!(Refusal::BadAddress.to_string().contains("loopback"));
}

#[test]
fn node_that_never_joined_can_drop_its_seed() {
    let sim = unchecked_sim(1);
    let builder = || at(0).cluster("shop").data_dir("data");
    let mistaken = sim.start(builder().seed(addr(9))).unwrap();
    sim.run_for(secs(5));
    mistaken.stop();
    sim.start(builder()).unwrap().wait_joined(secs(10)).unwrap();
}

/// Other hosts have other nodes at their loopback addresses.
#[test]
fn loopback_addresses_do_not_spread_to_other_hosts() {
    let mut net = Net::new(14);
    let nodes = net.cluster(3, config());
    let seeds = vec![nodes[0].to_string()];
    let local =
        net.start_at("127.0.0.1:4000".parse().unwrap(), with!(Config { seeds, ..config() }), 0);
    net.run_for(secs(20));
    assert!(net.core(local).members().is_empty());
    assert!(nodes.iter().all(|node| net.core(*node).members().len() == 2));
    assert!(net.core(nodes[0]).stats().refused.get(Refusal::BadAddress) > 0);
}

#[test]
#[ignore = "slow"]
fn halves_meet_through_their_seed_however_many_peers_have_failed() {
    let mut net = Net::new(18);
    let nodes = net.cluster(30, config());
    net.run_for(secs(20));
    nodes[4..].iter().for_each(|node| net.crash(*node));
    for _ in 0..20 {
        net.cut(&nodes[..2], &nodes[2..4]);
        net.run_for(secs(100));
        net.heal();
        let has_met = |net: &Net| net.state(nodes[3], nodes[0]) == Some(MemberState::Alive);
        assert!(!has_met(&net) && net.run_until(secs(2), has_met).is_some());
        net.run_for(secs(10));
    }
}

fn seeded(name: &str) -> Config {
    with!(Config { seeds: vec![name.to_owned()], ..config() })
}

/// The live addresses come after many dead ones.
#[test]
#[ignore = "slow"]
fn every_address_of_a_name_gets_its_turn() {
    let mut net = Net::new(15);
    let subnet = |net: u8| (1..=24).map(move |n| SocketAddr::from(([10, 1, net, n], 9_000)));
    let halves = [5, 6].map(|net| subnet(net).map(PeerAddr::from).collect::<Vec<_>>());
    net.name("members:9000", &(1..=6).flat_map(subnet).collect::<Vec<_>>());
    net.cut(&halves[0], &halves[1]);
    halves.iter().flatten().for_each(|peer| _ = net.start_at(*peer, seeded("members"), 0));
    net.run_for(secs(20));
    assert_eq!(net.core(halves[0][0]).members().len(), 23);
    net.heal();
    assert!(net.run_until(secs(20), |net| net.core(halves[0][0]).members().len() == 47).is_some());
}

#[test]
fn settled_cluster_asks_for_its_seeds_rarely() {
    let mut net = Net::new(16);
    let nodes: Vec<PeerAddr> = (0..3).map(|_| net.start(seeded("members"))).collect();
    net.name("members:9000", &nodes.iter().map(PeerAddr::socket_addr).collect::<Vec<_>>());
    let interval = config().interval;
    net.run_for(interval * 120);
    let before = net.statistics().lookups;
    net.run_for(interval * 600);
    assert!((20..=45).contains(&(net.statistics().lookups - before)) && net.agrees());
}

/// The address that a name had a moment ago may belong to another cluster now.
#[test]
fn former_address_of_a_seed_is_not_contacted_as_one() {
    let mut net = Net::new(17);
    let nodes: Vec<PeerAddr> = (0..3).map(|_| net.start(seeded("members"))).collect();
    net.name("members:9000", &nodes.iter().map(PeerAddr::socket_addr).collect::<Vec<_>>());
    let other = net.start(config());
    net.run_for(secs(200));
    net.name("members:9000", &[nodes[0].socket_addr(), nodes[1].socket_addr()]);
    net.crash(nodes[2]);
    net.start_at(nodes[2], seeded(&other.to_string()), 0);
    net.run_for(secs(200));
    assert_eq!(net.listed(nodes[0], MemberState::Alive), [nodes[1]]);
}

/// Runs a node whose seed is down. For the first `count` of its contacts, whoever is at the seed's
/// address sends them straight back.
fn reflect(net: &mut Net, seed: &str, count: usize) -> PeerAddr {
    net.tap();
    let node = net.start(seeded(seed));
    let mut reflected = 0;
    while reflected < count {
        let sent = Engine::tapped(net);
        net.tap();
        for (_, to, datagram) in sent {
            Engine::inject(net, node, to, &datagram).unwrap();
            reflected += 1;
        }
        net.run_for(ms(1));
    }
    node
}

#[test]
fn replayed_contact_neither_disables_a_seed_nor_starts_a_cluster() {
    for (seed, count) in [("10.0.0.9:9000", 3), ("10.0.0.9:9001", 10)] {
        let mut net = Net::new(19);
        let node = reflect(&mut net, seed, count);
        net.run_for(secs(30));
        assert!(!net.is_ready(node));
        net.start_at(seed.parse().unwrap(), config(), 0);
        assert!(net.run_until(secs(2), |net| net.is_ready(node)).is_some());
    }
}

/// The seed is another address of the same host, for example its public one behind NAT.
#[test]
fn address_that_always_leads_back_makes_a_node_its_own_seed_but_not_for_good() {
    let mut net = Net::new(20);
    let node = reflect(&mut net, "10.0.0.9:9000", 10);
    assert!(net.is_ready(node));
    let other = net.start_at("10.0.0.9:9000".parse().unwrap(), config(), 0);
    let has_met = |net: &Net| net.state(node, other) == Some(MemberState::Alive);
    assert!(net.run_until(secs(100), has_met).is_some());
}

#[test]
fn node_that_starts_a_cluster_through_another_address_warns_of_a_load_balancer() {
    // The first node gets 10.0.0.0.
    for (seed, contacts, warnings) in [("10.0.0.9:9000", 10, 1), ("10.0.0.0:9000", 0, 0)] {
        let mut net = Net::new(20);
        net.record();
        let node = reflect(&mut net, seed, contacts);
        net.run_for(secs(5));
        assert!(net.is_ready(node));
        let warning = format!("WARN grapevine::join: the seed {seed} led back to this node");
        assert_eq!(net.recorded().matches(&warning).count(), warnings);
    }
}

#[test]
fn error_names_the_address_that_a_seed_advertises() {
    // The seed is also at `addr(0)`, but it answers from the address that it advertises.
    let sim = unchecked_sim(1);
    let _seed = sim.start(at(77)).unwrap();
    sim.cut_one_way(&[addr(1).into()], &[addr(77).into()]);
    sim.engine().record();
    let newcomer = sim.start(at(1).seed(addr(0))).unwrap();
    for _ in 0..75 {
        sim.engine().tap();
        sim.run_for(ms(100));
        let sent = sim.engine().tapped();
        for (_, _, datagram) in sent.iter().filter(|(_, to, _)| *to == addr(0)) {
            sim.engine().inject(addr(77).into(), addr(1), datagram).unwrap();
        }
    }
    let error = newcomer.wait_joined(ms(10)).unwrap_err();
    let advice = format!("{} has answered, but advertises {} (if", addr(0), addr(77));
    assert!(error.to_string().contains(&advice), "{error}");
    assert!(!sim.engine().recorded().contains("no seed has answered"));
}

/// An address that passes each datagram on to the next of these members, like NAT or a load
/// balancer.
struct Forwarder(Vec<SocketAddr>);

impl Intruder for Forwarder {
    fn receive(&mut self, _: Instant, from: SocketAddr, datagram: &[u8], outbox: &mut Outbox) {
        self.0.rotate_left(1);
        outbox.send_as(from, self.0[0], datagram.to_vec());
    }

    fn act(&mut self, _: Instant, _: &mut Outbox) {}

    fn next(&self) -> Instant {
        Instant::MAX
    }
}

#[test]
fn join_completes_through_an_address_that_no_member_advertises() {
    for targets in [1, 5] {
        let sim = checked_sim(1);
        let mut nodes = cluster(&sim, 20);
        sim.engine().intrude(addr(200), Forwarder((0..targets).map(addr).collect()));
        for number in 50..55 {
            let node = sim.start(at(number)).unwrap();
            node.join([addr(200)], secs(1)).unwrap();
            nodes.push(node);
        }
    }
}

#[test]
fn cluster_behind_a_load_balancer_restarts_from_empty_tables() {
    let sim = unchecked_sim(1);
    let builder =
        |number| at(number).cluster("shop").seed(addr(200)).data_dir(format!("/{number}"));
    for targets in [1, 3] {
        sim.engine().intrude(addr(200), Forwarder((0..targets).map(addr).collect()));
        let mut nodes = Vec::new();
        for number in 0..3 {
            nodes.push(sim.start(builder(number)).unwrap());
            sim.run_for(ms(137));
        }
        sim.run_for(secs(20));
        assert!(is_whole(&nodes), "{targets} targets");
        sim.engine().expel(addr(200));
    }
}

#[test]
fn join_completes_although_each_lookup_returns_another_member() {
    let sim = checked_sim(1);
    let mut nodes = cluster(&sim, 30);
    sim.set_faults(round_trip(ms(4)));
    sim.set_hostname("members", (0..30).map(|number| addr(number).ip()));
    sim.set_dns_faults(DnsFaults::NONE.with_max_addresses(1).with_delay(ms(1)));
    for number in 50..55 {
        let node = sim.start(at(number)).unwrap();
        node.join(["members"], secs(1)).unwrap();
        nodes.push(node);
    }
}

#[test]
fn join_merges_clusters_although_it_also_names_a_peer() {
    for (lookup, distance) in [(ms(5), ms(0)), (secs(2), ms(0)), (ms(5), ms(220))] {
        let sim = unchecked_sim(1);
        let ours = start_all(&sim, 3, |number| at(number).seed(addr(0)));
        let _theirs = start_all(&sim, 3, |number| at(10 + number).seed(addr(10)).initial("k", 1));
        let link = Link::UNLIMITED.with_delay(distance);
        sim.set_links(addr(10).into(), link, link);
        sim.set_hostname("theirs", [addr(10).ip()]);
        sim.set_dns_faults(DnsFaults::NONE.with_delay(lookup));
        ours[0].join([addr(1).to_string(), "theirs".to_owned()], secs(10)).unwrap();
        assert_eq!(ours[0].find("k").len(), 3);
    }
}

#[test]
fn repeated_join_waits_only_briefly_for_a_dead_seed() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 3);
    nodes[0].join([0, 1, 2].map(addr), ms(40)).unwrap();
    nodes[0].join([0, 1, 9].map(addr), secs(1)).unwrap();
}

#[test]
fn repeated_join_completes_although_a_new_seed_is_out_of_reach() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 3);
    let distant = sim.start(at(9).seed(addr(0))).unwrap();
    sim.cut(&[distant.addr()], &[nodes[2].addr()]);
    nodes[2].join([0, 9].map(addr), secs(5)).unwrap();
}

#[test]
fn clone_whose_clock_is_behind_does_not_take_the_name() {
    // A member that has just crashed makes the join slow.
    for (has_seed, is_slow) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut net = Net::new(21);
        let mut patient = config();
        patient.detector.tolerance = 5.0;
        let reader = net.start(patient.clone());
        let named = with!(Config { name: Some("web".into()), ..patient.clone() });
        let original = net.join(named.clone(), &[reader]);
        let third = net.join(patient, &[reader]);
        net.run_for(secs(10));
        if is_slow {
            net.isolate(third);
        }
        let seeds = Vec::from_iter(has_seed.then(|| reader.to_string()));
        let clone = net.start_at(
            "10.0.0.9:9000".parse().unwrap(),
            with!(Config { seeds, ..named }),
            -3_600_000,
        );
        if !has_seed {
            net.begin_join(clone, &[reader.to_string()]).unwrap();
        }
        let holder = |net: &Net, at: PeerAddr| net.core(at).members().select(&"web".into());
        let is_taken =
            |net: &Net| [reader, original].iter().any(|at| holder(net, *at) != Some(original));
        assert_eq!(net.run_until(secs(30), is_taken), None, "{has_seed} {is_slow}");
        assert_eq!(holder(&net, clone), Some(original));
    }
}

#[test]
fn member_that_keeps_failing_is_named_in_a_warning() {
    let mut net = Net::new(22);
    net.record();
    let nodes = net.cluster(4, config());
    let warning = format!("{} WARN grapevine::membership: {} is unstable", nodes[0], nodes[3]);
    for round in 0..5 {
        net.run_for(secs(30));
        assert!(!net.recorded().contains(&warning), "after {round} failures");
        net.isolate(nodes[3]);
        net.run_for(secs(15));
        net.heal();
    }
    assert!(net.recorded().contains(&warning));
}

/// An application may learn an address at any time. After the node has left, the call is an error.
#[test]
fn an_address_may_be_contacted_at_any_time() {
    let mut net = Net::new(1);
    let (first, second) = (net.start(config()), net.start(config()));
    net.run_for(secs(30));
    assert_eq!(net.state(second, first), None);
    // No node has any of these addresses.
    for addr in [second.socket_addr(), "10.9.9.9:9".parse().unwrap(), "0.0.0.0:9".parse().unwrap()]
    {
        net.act(second, |node, now, out| node.join(now, addr, out)).unwrap();
    }
    net.act(second, |node, now, out| node.join(now, first.socket_addr(), out)).unwrap();
    net.run_for(secs(3));
    assert_eq!([net.state(second, first), net.state(first, second)], [Some(MemberState::Alive); 2]);
    net.leave(second);
    let result = net.act(second, |node, now, out| node.join(now, first.socket_addr(), out));
    assert!(result.is_err(), "{result:?}");
}

/// An application that saved a large cluster's addresses contacts them all simultaneously.
#[test]
fn one_live_member_among_a_thousand_remembered_addresses_is_enough() {
    let mut net = Net::new(2);
    let (first, late) = (net.start(config()), net.start(config()));
    let gone = (1..1_000).map(|port| SocketAddr::from(([10, 9, 9, 9], port)));
    for addr in std::iter::once(first.socket_addr()).chain(gone) {
        net.act(late, |node, now, out| node.join(now, addr, out)).unwrap();
    }
    net.run_for(secs(3));
    assert_eq!(net.state(late, first), Some(MemberState::Alive));
}

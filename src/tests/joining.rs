//! Nodes that cannot join, and their warnings.

use log::Level;

use crate::config::Config;
use crate::instant::Instant;
use crate::protocol::{Core, Output};
use crate::stats::Refusal;
use crate::tests::common::net::START_MS;
use crate::tests::common::{Net, config, secs};

/// The warnings of a node in its first minute, with their times. Its seed never answers.
fn warnings(seed: &str) -> Vec<(Instant, String)> {
    let config = Config { seeds: vec![seed.to_owned()], ..Config::default() };
    let mut core =
        Core::new(config, "127.0.0.1:9000".parse().unwrap(), Instant::ZERO, START_MS, 1).unwrap();
    let (mut out, mut warnings) = (Output::new(), Vec::new());
    core.seed_resolved(Instant::ZERO, 0, &[seed.parse().unwrap()], &mut out);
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

/// Other hosts have other nodes at their loopback addresses.
#[test]
fn loopback_addresses_do_not_spread_to_other_hosts() {
    let mut net = Net::new(14);
    let nodes = net.cluster(3, config());
    let seeds = vec![nodes[0].to_string()];
    let local = net.start_at("127.0.0.1:4000".parse().unwrap(), Config { seeds, ..config() }, 0);
    net.run_for(secs(20));
    assert!(net.node(local).members().is_empty());
    assert!(nodes.iter().all(|node| net.node(*node).members().len() == 2));
    assert!(net.node(nodes[0]).stats().refused.get(Refusal::BadAddress) > 0);
}

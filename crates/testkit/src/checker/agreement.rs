//! Checks whether all nodes agree on the live members and their maps.

use std::collections::BTreeSet;
use std::time::Duration;

use grapevine_cluster::internals::{Core, Engine, Entry, Instant, is_transient};
use grapevine_cluster::{Key, MemberState, PeerAddr, Value};

use crate::checker::Checker;

/// A running node, and the time on its clock.
type Running<'a> = (Instant, &'a Core);

pub(super) fn first_disagreement(engine: &Engine) -> Option<String> {
    let awake = engine.running().into_iter().filter(|at| !engine.is_paused(*at));
    let nodes: Vec<Running<'_>> = awake
        .filter_map(|at| Some((engine.local(at)?, engine.core(at)?)))
        .filter(|(_, node)| !node.has_left())
        .collect();
    nodes.iter().find_map(|&(local, node)| {
        let is_peer = |(_, other): &Running<'_>| {
            other.config().cluster == node.config().cluster && other.me() != node.me()
        };
        let others: Vec<_> = nodes.iter().copied().filter(is_peer).collect();
        wrong_peer(node, &others)
            .or_else(|| others.iter().find_map(|owner| wrong_map(engine, (local, node), *owner)))
    })
}

/// Returns the first difference between a node's copy of a map and the original.
fn wrong_map(
    engine: &Engine,
    (here, node): Running<'_>,
    (there, owner): Running<'_>,
) -> Option<String> {
    let at = node.me();
    let of = owner.me();
    let member = node.members().get(of)?;
    let own = owner.members().own();
    let held = member.full_progress();
    let written = own.progress();
    if held != written {
        return Some(format!("{at} has the map of {of} at {held:?}, not {written:?}"));
    }
    let declined_up_to = member.map().omitted().declined_up_to;
    let is_wanted = |(key, entry, _): &(&Key, &Entry, &Value)| {
        !is_transient(key) || (entry.version > declined_up_to && entry.deadline.is_some())
    };
    let mut held = member.map().readable("", here).filter(is_wanted);
    let mut written = own.map().readable("", there).filter(is_wanted);
    loop {
        let held = held.next();
        let written = written.next();
        let is_same = match (held, written) {
            (None, None) => {
                // Otherwise the two compare their records forever.
                let here = member.record(of).sum;
                let there = own.map().sum();
                let differs = format!("{at} has the checksum {here:?} of {of}, not {there}");
                return (here != Some(there)).then_some(differs);
            }
            (Some((key, held, value)), Some((other, written, its_value))) => {
                (key, value, held.version) == (other, its_value, written.version)
                    && ttls_agree(
                        engine,
                        held.deadline.map(|deadline| deadline - here),
                        written.deadline.map(|deadline| deadline - there),
                    )
            }
            _ => false,
        };
        if !is_same {
            let outline = |entry: Option<(&Key, &Entry, &Value)>| {
                entry.map(|(key, entry, value)| {
                    (key.clone(), entry.version, value.as_msgpack().len())
                })
            };
            let held = outline(held);
            let written = outline(written);
            return Some(format!(
                "{at} has (key, version, size) {held:?} of {of}, not {written:?}; its copy: {:?}",
                member.record(of)
            ));
        }
    }
}

fn ttls_agree(engine: &Engine, held: Option<Duration>, written: Option<Duration>) -> bool {
    let (Some(held), Some(written)) = (held, written) else { return held == written };
    let checker = Checker::of(engine);
    checker.is_none_or(|checker| held.abs_diff(written) <= checker.tolerance(held.max(written)))
}

/// Returns the first difference between the live peers of a node and the other members.
fn wrong_peer(node: &Core, others: &[Running<'_>]) -> Option<String> {
    let alive = node.peers().filter(|(_, state)| *state == MemberState::Alive);
    let alive: BTreeSet<PeerAddr> = alive.map(|(peer, _)| peer).collect();
    let others: BTreeSet<PeerAddr> = others.iter().map(|(_, other)| other.me()).collect();
    let peer = alive.symmetric_difference(&others).next()?;
    let at = node.me();
    let is_alive = others.contains(peer);
    Some(format!(
        "{at} is wrong about {peer}, which is {}alive",
        if is_alive { "" } else { "not " }
    ))
}

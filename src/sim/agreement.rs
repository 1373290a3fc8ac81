//! Checks whether all nodes agree on the live members and their maps.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::member::{Peer, PeerState};
use crate::protocol::Core;
use crate::protocol::state::Entry;
use crate::sim::Engine;
use crate::sim::host::Host;
use crate::value::{Key, Value};

impl Engine {
    /// Returns the first disagreement between nodes, if any.
    ///
    /// Each node that runs and has not left must list exactly the others as alive. Its copies must
    /// equal the maps of the owners, with TTLs as exact as clocks and delays permit.
    pub fn disagreement(&self) -> Option<String> {
        let running = self.hosts.values().filter(|host| host.paused.is_none());
        let nodes: Vec<(&Host, &Core)> = running
            .filter_map(|host| Some((host, host.node.as_ref().filter(|node| !node.has_left())?)))
            .collect();
        nodes.iter().find_map(|(host, node)| {
            let is_member = |(other, owner): &&(&Host, &Core)| {
                other.config.cluster == host.config.cluster && owner.me() != node.me()
            };
            let others: Vec<_> = nodes.iter().filter(is_member).copied().collect();
            wrong_peer(node, &others)
                .or_else(|| others.iter().find_map(|owner| self.wrong_map((host, node), *owner)))
        })
    }

    fn wrong_map(
        &self,
        (host, node): (&Host, &Core),
        (owner_host, owner): (&Host, &Core),
    ) -> Option<String> {
        let (at, of) = (node.me(), owner.me());
        let (member, own) = (node.members().get(of)?, owner.members().own());
        let (held, written) = (member.progress(), own.progress());
        if held != written {
            return Some(format!("{at} has the map of {of} at {held:?}, not {written:?}"));
        }
        let (here, there) = (host.clock.at(self.now), owner_host.clock.at(self.now));
        let mut held = member.map().readable("", here);
        let mut written = own.map().readable("", there);
        loop {
            let (held, written) = (held.next(), written.next());
            let is_same = match (held, written) {
                (None, None) => {
                    // Otherwise the two compare their records for ever.
                    let (here, there) = (member.record(of).sum, own.map().sum());
                    let differs = format!("{at} has the checksum {here:?} of {of}, not {there}");
                    return (here != Some(there)).then_some(differs);
                }
                (Some((key, held, value)), Some((other, written, its_value))) => {
                    (key, value, held.version) == (other, its_value, written.version)
                        && self.ttls_agree(
                            held.deadline.map(|deadline| deadline - here),
                            written.deadline.map(|deadline| deadline - there),
                        )
                }
                _ => false,
            };
            if !is_same {
                let outline = |entry: Option<(&Key, &Entry, &Value)>| {
                    entry.map(|(key, entry, value)| {
                        (key.clone(), entry.version, value.as_bytes().len())
                    })
                };
                let (held, written) = (outline(held), outline(written));
                return Some(format!(
                    "{at} has (key, version, size) {held:?} of {of}, not {written:?}; its copy: {:?}",
                    member.record(of)
                ));
            }
        }
    }

    fn ttls_agree(&self, held: Option<Duration>, written: Option<Duration>) -> bool {
        let (Some(held), Some(written)) = (held, written) else { return held == written };
        let checker = self.checker.as_ref();
        checker.is_none_or(|checker| held.abs_diff(written) <= checker.tolerance(held.max(written)))
    }
}

/// Returns the first difference between the live peers of a node and the other members.
fn wrong_peer(node: &Core, others: &[(&Host, &Core)]) -> Option<String> {
    let alive = node.peers().filter(|(_, state)| *state == PeerState::Alive);
    let alive: BTreeSet<Peer> = alive.map(|(peer, _)| peer).collect();
    let others: BTreeSet<Peer> = others.iter().map(|(_, other)| other.me()).collect();
    let peer = alive.symmetric_difference(&others).next()?;
    let (at, is_alive) = (node.me(), others.contains(peer));
    Some(format!(
        "{at} is wrong about {peer}, which is {}alive",
        if is_alive { "" } else { "not " }
    ))
}

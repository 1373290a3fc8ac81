//! Checks on one node's view of the cluster. A failed check describes what the node saw instead.

use std::collections::BTreeMap;

use grapevine_cluster::Key;
use grapevine_cluster::{MemberFilter, MemberState, Node, PeerAddr, Value};

pub fn sees_alive(node: &Node, others: usize) -> Result<(), String> {
    match node.members(MemberFilter::alive().without_self()).len() {
        alive if alive == others => Ok(()),
        alive => Err(format!("sees {alive} of {others} others alive")),
    }
}

pub fn sees_state(node: &Node, peer: PeerAddr, state: MemberState) -> Result<(), String> {
    match node.member(peer) {
        Some(info) if info.state == state => Ok(()),
        Some(info) => Err(format!("lists it as {}", info.state)),
        None => Err("does not know it".to_owned()),
    }
}

pub fn sees_value(
    node: &Node,
    peer: PeerAddr,
    key: &str,
    expected: Option<&str>,
) -> Result<(), String> {
    let found = node.get::<String>(peer, key).map_err(|error| error.to_string())?;
    if found.as_deref() == expected {
        return Ok(());
    }
    match found {
        Some(value) => Err(format!("has {key} = {value}")),
        None => Err(format!("has no {key}")),
    }
}

pub fn sees_shared(node: &Node, key: &str, expected: &str) -> Result<(), String> {
    match node.shared().get::<String>(key).map_err(|error| error.to_string())? {
        Some(value) if value == expected => Ok(()),
        Some(value) => Err(format!("has the shared key {key} = {value}")),
        None => Err(format!("has no shared key {key}")),
    }
}

/// One node's copy of a peer's map.
#[derive(Debug, Default, PartialEq)]
pub struct Map {
    pub generation: u64,
    pub version: u64,
    pub entries: BTreeMap<Key, Value>,
}

impl Map {
    pub fn seen_by(node: &Node, peer: PeerAddr) -> Map {
        let Some(info) = node.member(peer) else { return Map::default() };
        let entries = node.entries(peer);
        Map {
            generation: info.generation,
            version: info.version,
            entries: entries.into_iter().map(|entry| (entry.key, entry.value)).collect(),
        }
    }
}

//! The value in a node's map that tells other nodes about its actions.

use std::net::SocketAddr;

use grapevine_cluster::PeerAddr;
use serde::Deserialize;

use crate::pattern::Pattern;

/// The name of the [extension](grapevine_cluster::Node::extension) that owns [`KEY`].
pub(crate) const EXTENSION: &str = "service";
/// The reserved key under which a node publishes its actions.
pub(crate) const KEY: &str = "grapevine/service";
/// The number of patterns that one node can publish.
pub(crate) const PATTERNS: usize = 1_024;

/// The value stored under [`KEY`], which a [`Listing`](super::listing::Listing) writes.
#[derive(Deserialize)]
pub(crate) struct Advertisement {
    /// The address at which the node accepts calls, `ADDRESS:PORT`.
    pub(crate) addr: String,
    /// The patterns that have a handler.
    pub(crate) patterns: Vec<String>,
    /// The patterns that have lost their last worker, but are expected to get another.
    #[serde(default)]
    pub(crate) vacant: Vec<String>,
    /// The patterns on offer that may take the calls of more specific ones.
    #[serde(default)]
    pub(crate) fallbacks: Vec<String>,
}

/// A valid [`Advertisement`], with its patterns sorted.
pub(super) struct Advertised {
    pub(super) addr: String,
    /// These include the vacant ones.
    pub(super) patterns: Vec<Pattern>,
    pub(super) vacant: Vec<Pattern>,
    pub(super) fallbacks: Vec<Pattern>,
}

/// Validates the actions that a node publishes.
pub(super) fn read(peer: PeerAddr, published: &Advertisement) -> Result<Advertised, String> {
    let mut addr: SocketAddr =
        published.addr.parse().map_err(|_| format!("{:?} is not ADDRESS:PORT", published.addr))?;
    if addr.ip().is_unspecified() {
        addr.set_ip(peer.ip());
    }
    if addr.port() == 0 {
        return Err("the port is 0".to_owned());
    }
    let count = published.patterns.len() + published.vacant.len();
    if count > PATTERNS {
        return Err(format!("{count} patterns exceed the limit of {PATTERNS}"));
    }
    let patterns = parse_sorted(published.patterns.iter().chain(&published.vacant))?;
    let mut fallbacks = parse_sorted(published.fallbacks.iter().take(PATTERNS))?;
    fallbacks.retain(|pattern| patterns.binary_search(pattern).is_ok());
    let vacant = parse_sorted(published.vacant.iter())?;
    Ok(Advertised { addr: addr.to_string(), patterns, vacant, fallbacks })
}

fn parse_sorted<'a>(texts: impl Iterator<Item = &'a String>) -> Result<Vec<Pattern>, String> {
    let mut patterns = Vec::new();
    for text in texts {
        patterns.push(Pattern::from_canonical(text).map_err(|error| error.to_string())?);
    }
    patterns.sort();
    patterns.dedup();
    Ok(patterns)
}

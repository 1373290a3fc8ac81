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
    /// Identifies this run of the service. A pattern that the same run no longer lists has been
    /// retired, whereas the key is only deleted in a stop. Without this field, the two can't be
    /// told apart, so the patterns never become absent.
    #[serde(default)]
    pub(crate) instance: Option<String>,
    /// The patterns that the application has withdrawn, but whose withdrawal may yet turn out to be
    /// part of a stop.
    #[serde(default)]
    pub(crate) withdrawing: Vec<String>,
    /// The patterns whose last worker has stopped, and that are no longer vacant.
    #[serde(default)]
    pub(crate) absent: Vec<String>,
    /// The patterns on offer that won't become absent, because an operator has retired them.
    #[serde(default)]
    pub(crate) retiring: Vec<String>,
}

/// A valid [`Advertisement`], with its patterns sorted.
pub(super) struct Advertised {
    pub(super) addr: String,
    /// These include the vacant ones.
    pub(super) patterns: Vec<Pattern>,
    pub(super) vacant: Vec<Pattern>,
    pub(super) instance: Option<String>,
    pub(super) withdrawing: Vec<Pattern>,
    pub(super) absent: Vec<Pattern>,
    pub(super) retiring: Vec<Pattern>,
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
    Ok(Advertised {
        addr: addr.to_string(),
        patterns: parse_sorted(published.patterns.iter().chain(&published.vacant))?,
        vacant: parse_sorted(published.vacant.iter())?,
        instance: published.instance.clone(),
        withdrawing: parse_sorted(published.withdrawing.iter())?,
        absent: parse_sorted(published.absent.iter())?,
        retiring: parse_sorted(published.retiring.iter())?,
    })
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

//! The health of a node.

use std::fmt;

use serde::Serialize;
use strum::IntoStaticStr;

use crate::node::Node;
use crate::protocol::Phase;

/// Whether a node is participating in its cluster, as returned by [`Node::health`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum Health {
    /// The node hasn't received the cluster's state yet; see [`Node::wait_joined`].
    Joining,
    /// The node has joined, and at least one other member is alive.
    Joined,
    /// The node is the only live member, either the first to start or the last one remaining.
    Alone,
    /// No other member is reachable. The node will rejoin automatically.
    ///
    /// An isolated node still counts as ready, because it can't tell whether it is cut off or its
    /// peers have all failed. Otherwise, the last survivor of a cluster would stop receiving
    /// requests.
    Isolated,
    /// The node has begun to leave. It may still be finishing calls or handing over its data.
    Leaving,
    /// The node has left, was stopped or has panicked. [`Node::ensure_running`] tells a panic from
    /// the others.
    Stopped,
    /// The node has joined, but another member had its name first, so nobody can find or call it.
    ///
    /// A [duplicate](crate::member::Member::duplicate) keeps running, and can read and write. It
    /// isn't ready until the other member has left or failed.
    Duplicate,
}

impl Node {
    /// Returns this node's health, for use in a readiness probe or status page.
    ///
    /// ```
    /// # let node = grapevine_cluster::Node::builder().start()?;
    /// let status = if node.health().is_ready() { 200 } else { 503 };
    /// # assert_eq!(status, 200);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn health(&self) -> Health {
        if self.ensure_running().is_err() {
            return Health::Stopped;
        }
        self.with_core(|core, _| match core.members().alive() {
            _ if core.phase() > Phase::Running => Health::Leaving,
            _ if !core.has_joined(None) => Health::Joining,
            _ if core.members().is_duplicate(core.me()) => Health::Duplicate,
            _ if core.is_isolated() => Health::Isolated,
            [] => Health::Alone,
            _ => Health::Joined,
        })
    }
}

impl Health {
    /// Returns `true` if your application should receive requests. A node is ready from the moment
    /// it has received the cluster's state until it begins to leave, or stops, except while it is a
    /// [duplicate](Health::Duplicate). To find out whether it has joined, use [`Node::wait_joined`].
    pub fn is_ready(self) -> bool {
        self.is_participating() && self != Health::Duplicate
    }

    /// Whether the node has joined and hasn't begun to leave, even as a duplicate. Not public API.
    #[doc(hidden)]
    pub fn is_participating(self) -> bool {
        !matches!(self, Health::Joining | Health::Leaving | Health::Stopped)
    }

    /// Returns the lowercase name, such as `joined`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

//! The health of a node.

use serde::Serialize;
use strum::IntoStaticStr;

use crate::node::Node;

/// Whether a node takes part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum Health {
    /// The node does not have the state of its cluster yet; see [`Node::wait_joined`].
    Joining,
    /// The node has joined, and another member is alive.
    Joined,
    /// The node is the only member: the first one, or the last one.
    Alone,
    /// No other member can be reached. The node rejoins by itself.
    ///
    /// It cannot know whether the others have failed, so it stays ready. Otherwise the last member
    /// of a cluster would get no requests.
    Isolated,
    /// The node is leaving, or has stopped.
    Leaving,
}

impl Node {
    /// Returns whether this node takes part in its cluster, for example for a readiness probe.
    ///
    /// ```
    /// # let node = grapevine::Node::builder().start()?;
    /// let status = if node.health().is_ready() { 200 } else { 503 };
    /// # assert_eq!(status, 200);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn health(&self) -> Health {
        if self.ensure_running().is_err() {
            return Health::Leaving;
        }
        self.with_core(|core, _| match core.members().alive() {
            _ if core.has_left() => Health::Leaving,
            _ if !core.has_joined(None) => Health::Joining,
            _ if core.is_isolated() => Health::Isolated,
            [] => Health::Alone,
            _ => Health::Joined,
        })
    }
}

impl Health {
    /// Returns whether the program of this node should receive requests: from the moment the node
    /// has the state of its cluster until it leaves.
    pub fn is_ready(self) -> bool {
        !matches!(self, Health::Joining | Health::Leaving)
    }

    /// Returns the name in lower case, for example `joined`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

//! The health of a node.

use serde::Serialize;

use crate::member::PeerState;
use crate::node::Node;
use crate::protocol::Core;
use crate::protocol::state::Members;

/// Whether a node takes part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Health {
    /// The node knows another member that is alive.
    Joined,
    /// The node is the first one, without seeds except itself, or the last one: all others have
    /// left.
    Alone,
    /// No seed has answered yet, or the last other member was forgotten after a failure.
    Joining,
    /// No other member can be reached.
    ///
    /// Do not restart the node for that reason: it rejoins by itself. In a cluster of two, this is
    /// also the state after the other node has failed.
    Isolated,
    /// The node is leaving, or has stopped.
    Leaving,
}

impl Node {
    /// Returns whether this node takes part in its cluster, for example for a load balancer.
    ///
    /// ```
    /// # let node = grapevine::Node::builder().start()?;
    /// let status = if node.health().is_good() { 200 } else { 503 };
    /// # assert_eq!(status, 200);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn health(&self) -> Health {
        if self.check().is_err() {
            return Health::Leaving;
        }
        let has_other_seeds = |core: &Core| match self.threads() {
            Some(threads) => threads.has_other_seeds(),
            None => core.config().seeds.iter().any(|seed| seed.parse() != Ok(core.me())),
        };
        self.with_core(|core, _| match core.members() {
            _ if core.has_left() => Health::Leaving,
            members if !members.alive().is_empty() && core.stats().isolated => Health::Isolated,
            members if !members.alive().is_empty() => Health::Joined,
            members if !members.in_state(PeerState::Failed).is_empty() => Health::Isolated,
            members if has_other_seeds(core) && !has_outlived_others(members) => Health::Joining,
            _ => Health::Alone,
        })
    }
}

impl Health {
    /// Returns whether the program of this node should receive requests.
    pub fn is_good(self) -> bool {
        matches!(self, Health::Joined | Health::Alone)
    }
}

/// Whether the last other member has left. It may be forgotten since then.
fn has_outlived_others(members: &Members) -> bool {
    let last = |state| members.in_state(state).last().and_then(|peer| members.get(*peer));
    let last = last(PeerState::Left).or_else(|| last(PeerState::Forgotten));
    let has_left = [PeerState::Left, PeerState::Forgotten];
    last.is_some_and(|member| has_left.contains(&member.status().state()))
}

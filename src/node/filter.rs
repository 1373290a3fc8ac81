//! Selects members by their state, zone and entries.

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::Core;
use crate::value::{IntoValue, RESERVED_PREFIX, Value};

/// Selects members for [`Node::members`](crate::node::Node::members) and
/// [`Node::owners`](crate::node::Node::owners). A member must match every condition.
///
/// ```
/// use grapevine_cluster::{MemberFilter, Node};
///
/// let node = Node::builder().initial("role", "web").initial("port", 80).start()?;
/// let web_servers = MemberFilter::alive().with_value("role", "web").with_key("port");
/// assert_eq!(node.members(&web_servers).len(), 1);
/// assert_eq!(node.members(&web_servers.without_self()).len(), 0);
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MemberFilter {
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug)]
enum Condition {
    State(MemberState),
    IsPeer,
    HoldsItsName,
    Zone(String),
    HasKey(String),
    HasValue {
        key: String,
        /// One of these has to match. A value that could not be encoded is left out.
        wanted: Vec<(Value, Comparison)>,
    },
}

/// A pointer, so that only the programs that compare values contain the code for it.
type Comparison = fn(&Value, &Value) -> bool;

impl MemberFilter {
    /// Selects the members that are alive, including this node. Like
    /// [`Node::find`](crate::node::Node::find), it leaves out
    /// [duplicates](crate::member::Member::duplicate), so each name appears once.
    pub fn alive() -> Self {
        Self::in_state(MemberState::Alive).and(Condition::HoldsItsName)
    }

    /// Selects all members, whatever their state, including this node.
    pub fn all() -> Self {
        MemberFilter { conditions: Vec::new() }
    }

    /// Selects the members in this state, including duplicates.
    pub fn in_state(state: MemberState) -> Self {
        Self::all().and(Condition::State(state))
    }

    /// Excludes this node, leaving only its peers.
    pub fn without_self(self) -> Self {
        self.and(Condition::IsPeer)
    }

    /// Keeps only the members in this [zone](crate::Builder::zone).
    pub fn in_zone(self, zone: impl Into<String>) -> Self {
        self.and(Condition::Zone(zone.into()))
    }

    /// Keeps only the members that have this key, with any value.
    pub fn with_key(self, key: impl Into<String>) -> Self {
        self.and(Condition::HasKey(key.into()))
    }

    /// Keeps only the members that have `key` set to `value`.
    ///
    /// Values are compared as in JSON: `80` equals `80.0` but not `"80"`, and the order of the
    /// fields in a map doesn't matter.
    pub fn with_value(self, key: impl Into<String>, value: impl IntoValue) -> Self {
        let wanted = value.into_value().map(|it| (it, Value::means_the_same_as as Comparison));
        self.and(Condition::HasValue { key: key.into(), wanted: Vec::from_iter(wanted) })
    }

    /// Keeps only the members whose value for `key` matches `text`, either as a string or when
    /// printed as compact JSON, or is the same as `value`, which is what the text stands for.
    ///
    /// This is meant for filters typed by a user, where `80` should match `80`, `80.0` and `"80"`.
    #[doc(hidden)]
    pub fn with_text(self, key: &str, text: &str, value: Option<Value>) -> Self {
        let mut wanted = Vec::<(Value, Comparison)>::new();
        wanted.extend(Value::encode(text).map(|it| (it, has_text as Comparison)));
        wanted.extend(value.map(|it| (it, Value::means_the_same_as as Comparison)));
        self.and(Condition::HasValue { key: key.into(), wanted })
    }

    fn and(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Whether it looks for members with a certain zone or application keys.
    pub(super) fn is_search(&self) -> bool {
        self.conditions.iter().any(|condition| match condition {
            Condition::State(_) | Condition::IsPeer | Condition::HoldsItsName => false,
            Condition::Zone(_) => true,
            Condition::HasKey(key) | Condition::HasValue { key, .. } => {
                !key.starts_with(RESERVED_PREFIX)
            }
        })
    }

    pub(super) fn selects(&self, core: &Core, now: Instant, peer: PeerAddr) -> bool {
        self.conditions.iter().all(|condition| condition.holds(core, now, peer))
    }
}

impl Condition {
    fn holds(&self, core: &Core, now: Instant, peer: PeerAddr) -> bool {
        let read = |key: &str| core.map(peer)?.get(key)?.readable(now);
        match self {
            Condition::State(state) => core.listed_state(peer) == Some(*state),
            Condition::IsPeer => peer != core.me(),
            Condition::HoldsItsName => !core.members().is_duplicate(peer),
            Condition::Zone(wanted) => {
                core.members().zone(peer).is_some_and(|zone| zone.as_str() == wanted)
            }
            Condition::HasKey(key) => read(key).is_some(),
            Condition::HasValue { key, wanted } => read(key)
                .is_some_and(|found| wanted.iter().any(|(wanted, matches)| matches(found, wanted))),
        }
    }
}

fn has_text(value: &Value, text: &Value) -> bool {
    text.as_str().is_some_and(|text| value.as_str() == Some(text) || value.to_string() == text)
}

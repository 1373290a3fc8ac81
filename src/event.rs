//! The events that a node reports to the program.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use strum::{EnumDiscriminants, IntoStaticStr, VariantArray};

use crate::member::{Name, PeerAddr, milliseconds, milliseconds_if_any};
use crate::value::{Key, Value, is_listed};

/// An event: a change of a member, of a key, or of the node itself.
///
/// The events of one node arrive in the order in which they happened.
///
/// With serde, the field `event` has the [name](EventKind::as_str), and times are whole
/// milliseconds in the fields `ttl_ms` and `duration_ms`.
#[derive(Clone, Debug, PartialEq, Serialize, EnumDiscriminants)]
#[serde(tag = "event", rename_all = "snake_case")]
#[strum_discriminants(
    name(EventKind),
    doc = "The kind of an [`Event`], for [`EventFilter::kinds`].",
    derive(Hash, IntoStaticStr, VariantArray),
    strum(serialize_all = "snake_case"),
    non_exhaustive
)]
#[non_exhaustive]
pub enum Event {
    /// A peer is new or has restarted. Its name is not known yet. An [`Event::Update`] follows for
    /// each of its keys, even if the value is the same as before a restart, and an
    /// [`Event::Delete`] for each key that it no longer has. Then [`Event::PeerAlive`] follows,
    /// unless the peer fails or leaves first.
    ///
    /// If a peer returns with its name before its failure was detected, there is no
    /// [`Event::PeerFailed`], and it counts as alive throughout. If the new process has another
    /// name, the old name is reported as failed and forgotten, and this event follows once more.
    #[non_exhaustive]
    NewPeer {
        /// The peer.
        peer: PeerAddr,
        /// The generation of the peer.
        generation: u64,
    },
    /// A peer is alive, for the first time or again. Its name and its
    /// [initial keys](crate::config::Config::initial) can be read.
    #[non_exhaustive]
    PeerAlive {
        /// The peer.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the peer.
        generation: u64,
    },
    /// A peer has failed: it stopped without leaving, or cannot be reached.
    #[non_exhaustive]
    PeerFailed {
        /// The peer.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the peer.
        generation: u64,
        /// The suspicion level φ, if this node detected the failure by missing heartbeats.
        #[serde(skip_serializing_if = "Option::is_none")]
        phi: Option<f64>,
    },
    /// A peer has left the cluster.
    #[non_exhaustive]
    PeerLeft {
        /// The peer.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the peer.
        generation: u64,
    },
    /// A peer and its map were removed, after the grace period, by
    /// [`Node::forget`](crate::node::Node::forget), or because its name or its address has passed
    /// to another member. This event also ends an [`Event::NewPeer`] that never showed a sign of
    /// life.
    ///
    /// `peer` is this node itself if it turns out that another member had its name first. Its
    /// entries are reported again when the name passes to it.
    #[non_exhaustive]
    PeerForgotten {
        /// The peer.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the peer.
        generation: u64,
    },
    /// A key was set.
    #[non_exhaustive]
    Update {
        /// The member that owns the key.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the member.
        generation: u64,
        /// The key.
        key: Key,
        /// The new value.
        value: Value,
        /// The version of the value.
        version: u64,
        /// The rest of the TTL when the event happened. `None` if the value has no TTL.
        #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<Duration>,
    },
    /// A key was deleted, or a restarted member no longer has it.
    #[non_exhaustive]
    Delete {
        /// The member that owned the key.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the member.
        generation: u64,
        /// The key.
        key: Key,
        /// The version of the deletion.
        version: u64,
    },
    /// The TTL of a key has ended.
    #[non_exhaustive]
    Expire {
        /// The member that owned the key.
        peer: PeerAddr,
        /// Its name.
        name: Name,
        /// The generation of the member.
        generation: u64,
        /// The key.
        key: Key,
        /// The expired value.
        value: Value,
        /// The version of the expired value. 0 if the member has restarted since.
        version: u64,
    },
    /// Another node uses the address that this node advertises. Give one of them another
    /// [`advertise`](crate::config::Config::advertise) address.
    #[non_exhaustive]
    AddressConflict {
        /// The address that the report of the other node came from.
        addr: SocketAddr,
        /// The generation of the other node.
        generation: u64,
    },
    /// This node receives no datagram from any member. If that lasts for
    /// [some more intervals](crate::config::DetectorConfig::isolation), it reports all peers as
    /// failed. They may report this node as failed before.
    ///
    /// The last member that is left after failures gets this event too: it cannot know whether the
    /// others have failed or are out of reach.
    ///
    /// A program that acts for the whole cluster should stop doing so.
    Isolated,
    /// Datagrams arrive again after [`Event::Isolated`].
    Reconnected,
    /// This node did not run for a second or longer: it was suspended, or had no CPU time. Its
    /// peers may have reported it as failed meanwhile.
    #[non_exhaustive]
    Paused {
        /// The duration of the pause.
        #[serde(rename = "duration_ms", serialize_with = "milliseconds")]
        duration: Duration,
    },
    /// A node of another cluster sent a datagram to this node, which ignored it. This event occurs
    /// at most once a minute.
    #[non_exhaustive]
    WrongCluster {
        /// The address of the sender.
        addr: SocketAddr,
        /// The name of the other cluster.
        cluster: String,
    },
    /// The subscriber read too slowly and lost the oldest events. Read the current state again.
    #[non_exhaustive]
    Missed {
        /// The number of lost events.
        count: u64,
    },
    /// The node has stopped. This is the last event.
    #[non_exhaustive]
    Stopped {
        /// The name of the thread whose panic stopped the node, if any.
        #[serde(skip_serializing_if = "Option::is_none")]
        panicked: Option<&'static str>,
    },
    /// A live peer has the name of this node. Both get this event, at most once a minute, and both
    /// stay members, but the one that had the name first keeps it, and the other one is a
    /// [duplicate](crate::member::Member::duplicate). Give one of them another
    /// [`name`](crate::config::Config::name).
    #[non_exhaustive]
    NameConflict {
        /// The peer.
        peer: PeerAddr,
        /// The name of both.
        name: Name,
    },
}

impl EventKind {
    /// All kinds, in the order of this type.
    pub const ALL: &[EventKind] = EventKind::VARIANTS;

    /// Returns the name in lower case, for example `peer_failed`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Event {
    /// Returns the kind of the event.
    pub fn kind(&self) -> EventKind {
        self.into()
    }

    /// Returns the member that the event is about, if any.
    pub fn peer(&self) -> Option<PeerAddr> {
        match self {
            Event::NewPeer { peer, .. }
            | Event::PeerAlive { peer, .. }
            | Event::PeerFailed { peer, .. }
            | Event::PeerLeft { peer, .. }
            | Event::PeerForgotten { peer, .. }
            | Event::Update { peer, .. }
            | Event::Delete { peer, .. }
            | Event::Expire { peer, .. }
            | Event::NameConflict { peer, .. } => Some(*peer),
            _ => None,
        }
    }

    /// Returns the name of the member that the event is about, if it is known.
    pub fn name(&self) -> Option<&Name> {
        match self {
            Event::PeerAlive { name, .. }
            | Event::PeerFailed { name, .. }
            | Event::PeerLeft { name, .. }
            | Event::PeerForgotten { name, .. }
            | Event::Update { name, .. }
            | Event::Delete { name, .. }
            | Event::Expire { name, .. }
            | Event::NameConflict { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns the key that the event is about, if any.
    pub fn key(&self) -> Option<&str> {
        match self {
            Event::Update { key, .. } | Event::Delete { key, .. } | Event::Expire { key, .. } => {
                Some(key)
            }
            _ => None,
        }
    }
}

/// Selects events for [`Node::subscribe`](crate::node::Node::subscribe). The default is all
/// events, except those about the keys of this library: they start with `grapevine/`.
///
/// ```
/// use grapevine::{EventFilter, EventKind};
///
/// let kinds = [EventKind::Update, EventKind::Delete];
/// let filter = EventFilter::all().kinds(kinds).key_prefix("service/");
/// # let _ = filter;
/// ```
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    kinds: Option<Vec<EventKind>>,
    key_prefix: Option<String>,
    wants_current_state: bool,
}

impl EventFilter {
    /// Selects all events.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects only events of these kinds. [`Event::Stopped`] and [`Event::Missed`] are always
    /// included.
    #[must_use]
    pub fn kinds(mut self, kinds: impl IntoIterator<Item = EventKind>) -> Self {
        self.kinds = Some(kinds.into_iter().collect());
        self
    }

    /// Excludes events about keys without this prefix. Events that are not about a key are still
    /// included.
    #[must_use]
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.key_prefix = Some(prefix.into());
        self
    }

    /// Begins the subscription with the current state, so that you need no separate read.
    ///
    /// The state is an [`Event::PeerAlive`] for each live peer, and an [`Event::Update`] for each
    /// entry that [`Node::find`](crate::node::Node::find) returns. It follows again after
    /// [`Event::Missed`], so clear your table then. The entries of a peer also follow when it is
    /// alive again. An update may be reported twice.
    #[must_use]
    pub fn with_current_state(mut self) -> Self {
        self.wants_current_state = true;
        self
    }

    pub(crate) fn wants_current_state(&self) -> bool {
        self.wants_current_state
    }

    /// Also selects the events of this kind.
    pub(crate) fn and(mut self, kind: EventKind) -> Self {
        if let Some(kinds) = &mut self.kinds {
            kinds.push(kind);
        }
        self
    }

    pub(crate) fn prefix(&self) -> &str {
        self.key_prefix.as_deref().unwrap_or_default()
    }

    /// Whether the filter selects this event.
    pub(crate) fn selects(&self, event: &Event) -> bool {
        let kind = event.kind();
        if kind == EventKind::Stopped {
            return true;
        }
        let kind_fits = self.kinds.as_ref().is_none_or(|kinds| kinds.contains(&kind));
        let prefix = self.prefix();
        let key_fits =
            event.key().is_none_or(|key| key.starts_with(prefix) && is_listed(key, prefix));
        kind_fits && key_fits
    }
}

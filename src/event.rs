//! The events that a node reports to the application.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use strum::IntoStaticStr;

use crate::member::{Name, PeerAddr, milliseconds, milliseconds_if_any};
use crate::value::{Key, Value, is_listed};

/// Something that happened to a member, a key, or this node.
///
/// Use [`Node::subscribe`](crate::node::Node::subscribe) to receive events. A node delivers its
/// events in the order in which they happened.
///
/// When serialized, the `event` field holds the event's [name](EventKind::as_str), and durations
/// become `ttl_ms` and `duration_ms` fields in whole milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Event {
    /// A peer was discovered or has restarted. Its name isn't known yet.
    ///
    /// An [`Event::Update`] follows for each of its keys, even if the value is the same as before a
    /// restart, and an [`Event::Delete`] for each key that it no longer has. Then
    /// [`Event::PeerAlive`] follows, unless the peer fails or leaves first.
    ///
    /// If a peer restarts under the same name before its failure was detected, there is no
    /// [`Event::PeerFailed`], and it counts as alive throughout. If the new process has a different
    /// name, the old name is reported as failed and forgotten, and this event is emitted again.
    #[non_exhaustive]
    NewPeer {
        /// The peer's address.
        peer: PeerAddr,
        /// The peer's generation.
        generation: u64,
    },
    /// A peer has joined or come back. Its name and [initial keys](crate::Builder::initial)
    /// are now available.
    #[non_exhaustive]
    PeerAlive {
        /// The peer's address.
        peer: PeerAddr,
        /// The peer's name.
        name: Name,
        /// The peer's generation.
        generation: u64,
    },
    /// A peer has failed: it stopped without leaving, or cannot be reached.
    #[non_exhaustive]
    PeerFailed {
        /// The peer's address.
        peer: PeerAddr,
        /// The peer's name.
        name: Name,
        /// The peer's generation.
        generation: u64,
        /// The suspicion level φ, if this node detected the failure itself from missed heartbeats.
        #[serde(skip_serializing_if = "Option::is_none")]
        phi: Option<f64>,
    },
    /// A peer has left the cluster.
    #[non_exhaustive]
    PeerLeft {
        /// The peer's address.
        peer: PeerAddr,
        /// The peer's name.
        name: Name,
        /// The peer's generation.
        generation: u64,
    },
    /// A peer and its map were removed, after the grace period, by
    /// [`Node::forget`](crate::node::Node::forget), or because its name or its address has passed
    /// to another member. This event also follows an [`Event::NewPeer`] if the peer never showed a
    /// sign of life.
    ///
    /// `peer` is this node itself if it turns out that another member had its name first. Its
    /// entries are reported again when the name passes to it.
    #[non_exhaustive]
    PeerForgotten {
        /// The peer's address.
        peer: PeerAddr,
        /// The peer's name.
        name: Name,
        /// The peer's generation.
        generation: u64,
    },
    /// A key was set.
    #[non_exhaustive]
    Update {
        /// The member that owns the key.
        peer: PeerAddr,
        /// The owner's name.
        name: Name,
        /// The owner's generation.
        generation: u64,
        /// The key.
        key: Key,
        /// The new value.
        value: Value,
        /// The version of the value.
        version: u64,
        /// The TTL that remained when the event happened, or `None` if the value never expires.
        #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl: Option<Duration>,
    },
    /// A key was deleted, or a restarted member no longer has it.
    #[non_exhaustive]
    Delete {
        /// The member that owned the key.
        peer: PeerAddr,
        /// The owner's name.
        name: Name,
        /// The owner's generation.
        generation: u64,
        /// The key.
        key: Key,
        /// The version of the deletion.
        version: u64,
    },
    /// A key's TTL has expired.
    #[non_exhaustive]
    Expire {
        /// The member that owned the key.
        peer: PeerAddr,
        /// The owner's name.
        name: Name,
        /// The owner's generation.
        generation: u64,
        /// The key.
        key: Key,
        /// The expired value.
        value: Value,
        /// The version of the expired value, or 0 if the member has restarted since.
        version: u64,
    },
    /// Another node uses the address that this node advertises. Give one of them a different
    /// [`advertise`](crate::Builder::advertise) address.
    #[non_exhaustive]
    AddressConflict {
        /// The address that the conflict was reported from.
        addr: SocketAddr,
        /// The other node's generation.
        generation: u64,
    },
    /// This node has stopped hearing from all of its peers. If that continues for [a few more
    /// intervals](crate::config::DetectorConfig::isolation), it reports them all as failed. They
    /// may report this node as failed sooner.
    ///
    /// The last survivor of a cluster gets this event too, because it can't tell whether its peers
    /// have failed or are just unreachable.
    ///
    /// If your application acts on behalf of the whole cluster, it should stop doing so now.
    Isolated,
    /// This node is hearing from peers again after [`Event::Isolated`].
    Reconnected,
    /// This node was suspended or starved of CPU time for a second or more. Its peers may have
    /// reported it as failed during the pause.
    #[non_exhaustive]
    Paused {
        /// The duration of the pause.
        #[serde(rename = "duration_ms", serialize_with = "milliseconds")]
        duration: Duration,
    },
    /// This node ignored a datagram from a different cluster. Emitted at most once a minute.
    #[non_exhaustive]
    WrongCluster {
        /// The sender's address.
        addr: SocketAddr,
        /// The name of the other cluster.
        cluster: String,
    },
    /// The subscriber fell behind, so its oldest events were dropped. Reread the current state to
    /// catch up.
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
    /// A live peer is using this node's name. Give one of them a different
    /// [`name`](crate::Builder::name).
    ///
    /// Both nodes get this event, at most once a minute, and both remain members. Whichever had the
    /// name first keeps it, and the other becomes a [duplicate](crate::member::Member::duplicate).
    #[non_exhaustive]
    NameConflict {
        /// The peer's address.
        peer: PeerAddr,
        /// The name that both nodes claim.
        name: Name,
    },
    /// This node has the state of its cluster, or has started one, so
    /// [`Node::wait_joined`](crate::node::Node::wait_joined) no longer blocks.
    ///
    /// You can't subscribe too late: if the node is ready already, a new subscription gets this
    /// event right away, after the [current state](EventFilter::with_current_state).
    Ready,
    /// A peer has emitted [`Event::PeerFailed`] for this node, so it may have taken over this
    /// node's work. Give that work up, or claim it again.
    ///
    /// The event comes once the peer lists this node as alive again, and also during the failure if
    /// the peer's datagrams still get through. One event can stand for many peers, and there is at
    /// most one per interval. The fault may be the peer's: a member that was cut off has reported
    /// everyone else as failed.
    #[non_exhaustive]
    ReportedFailed {
        /// The address of a peer that has reported this node.
        peer: PeerAddr,
        /// That peer's name.
        name: Name,
    },
}

/// strum could derive these, but its traits would then be part of our public API.
macro_rules! event_kinds {
    ($($kind:ident)*) => {
        /// The kind of an [`Event`], for [`EventFilter::kinds`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, IntoStaticStr)]
        #[strum(serialize_all = "snake_case")]
        #[non_exhaustive]
        pub enum EventKind {
            $(#[doc = concat!("See [`Event::", stringify!($kind), "`].")] $kind),*
        }

        impl EventKind {
            /// Every kind, in declaration order.
            pub const ALL: &[EventKind] = &[$(EventKind::$kind),*];
        }

        impl Event {
            /// Returns the kind of the event.
            pub fn kind(&self) -> EventKind {
                match self {
                    $(Event::$kind { .. } => EventKind::$kind),*
                }
            }
        }
    };
}

event_kinds! {
    NewPeer PeerAlive PeerFailed PeerLeft PeerForgotten Update Delete Expire AddressConflict
    Isolated Reconnected Paused WrongCluster Missed Stopped NameConflict Ready ReportedFailed
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl EventKind {
    /// Returns the name in snake case, such as `peer_failed`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Event {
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
            | Event::NameConflict { peer, .. }
            | Event::ReportedFailed { peer, .. } => Some(*peer),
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
            | Event::NameConflict { name, .. }
            | Event::ReportedFailed { name, .. } => Some(name),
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

/// Selects events for [`Node::subscribe`](crate::node::Node::subscribe).
///
/// The default filter matches everything except changes to reserved keys, which start with
/// `grapevine/`.
///
/// ```
/// use grapevine_cluster::{EventFilter, EventKind};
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
    is_for_watch: bool,
}

impl EventFilter {
    /// Selects all events.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects only events of these kinds, and of those from earlier calls. [`Event::Stopped`] and
    /// [`Event::Missed`] are always included.
    #[must_use]
    pub fn kinds(self, kinds: impl IntoIterator<Item = EventKind>) -> Self {
        let kinds = self.kinds.into_iter().flatten().chain(kinds).collect();
        EventFilter { kinds: Some(kinds), ..self }
    }

    /// Limits key events to keys that start with `prefix`. Other events are unaffected.
    ///
    /// A filter has one prefix, so this replaces an earlier one. For several, subscribe to each.
    #[must_use]
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.key_prefix = Some(prefix.into());
        self
    }

    /// Starts the subscription with the current state, so that you don't have to read it
    /// separately.
    ///
    /// The state arrives as an [`Event::PeerAlive`] for each live peer and an [`Event::Update`] for
    /// each entry that [`Node::find`](crate::node::Node::find) would return. It is replayed after
    /// [`Event::Missed`], so clear your own copy when you see that event. A peer's entries are also
    /// replayed when it comes back.
    ///
    /// A replay can be ahead of the events that are still queued, so you may receive an update
    /// more than once. It takes the place of the key's older updates, so the value never goes back.
    /// Deletions and expiries stay, so one may come between the update and its repetition.
    #[must_use]
    pub fn with_current_state(mut self) -> Self {
        self.wants_current_state = true;
        self
    }

    pub(crate) fn wants_current_state(&self) -> bool {
        self.wants_current_state
    }

    /// Selects what a watch needs, which is only where to look again.
    pub(crate) fn for_watch(prefix: &str) -> Self {
        let kinds = EventKind::ALL.iter().copied().filter(|kind| *kind != EventKind::Ready);
        EventFilter { is_for_watch: true, ..EventFilter::all().kinds(kinds).key_prefix(prefix) }
    }

    pub(crate) fn is_for_watch(&self) -> bool {
        self.is_for_watch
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_add_up() {
        let filter = EventFilter::all().kinds([EventKind::Update]).kinds([EventKind::Delete]);
        assert_eq!(filter.kinds, Some(vec![EventKind::Update, EventKind::Delete]));
    }
}

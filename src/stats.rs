//! Node statistics.

use std::fmt;

use serde::{Serialize, Serializer};
use strum::IntoStaticStr;

/// Why a node ignored a received datagram, or a part of it.
///
/// The reasons follow the wire protocol, so they may change in a minor release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, IntoStaticStr)]
// Outside of tests, this would make strum part of our public API.
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum Refusal {
    /// The datagram doesn't belong to this protocol.
    UnknownProtocol,
    /// The checksum does not match: the datagram was corrupted.
    Checksum,
    /// The datagram uses an unsupported protocol version.
    UnknownVersion,
    /// The datagram is encrypted with a key that this node does not have.
    UnknownKey,
    /// The datagram was altered or forged, or comes from another cluster with the same key.
    AuthenticationFailed,
    /// The datagram is not encrypted, but this node requires encryption.
    Unencrypted,
    /// This version doesn't recognize the message type.
    UnknownKind,
    /// The message is malformed.
    Malformed,
    /// The sender belongs to another cluster.
    WrongCluster,
    /// The datagram was sent to another node, or to this one before a restart. It may be a replay.
    WrongReceiver,
    /// The sender has restarted since it sent the datagram, or its clock was set back before a
    /// restart.
    FormerGeneration,
    /// The datagram doesn't match any pending request. It may be a duplicate, very late, or a
    /// replay.
    Unsolicited,
    /// The datagram names this node as its sender. A seed leads back to this node, or another node
    /// advertises the same address.
    OwnMessage,
    /// The message contains an address that no member can have.
    BadAddress,
    /// The message claims to change this node's own map.
    OwnState,
    /// A member's generation or a shared key's timestamp is centuries ahead of this node's clock.
    FarFuture,
    /// A new peer was not added, because [`Limits::peers`](crate::config::Limits::peers) is reached
    /// and all known peers are alive.
    TooManyPeers,
    /// A key is longer than 256 bytes.
    KeyTooLong,
    /// A value is larger than [`Limits::value_bytes`](crate::config::Limits::value_bytes).
    ValueTooLarge,
    /// An entry exceeds [`Limits::keys`](crate::config::Limits::keys) or
    /// [`Limits::map_bytes`](crate::config::Limits::map_bytes).
    MapFull,
    /// There is no memory left for an entry: the maps of live peers, or the shared keys, exceed
    /// [`Limits::total_bytes`](crate::config::Limits::total_bytes).
    MemoryFull,
    /// The sender's address hasn't been validated yet, so it was given a token and asked to retry.
    /// This prevents amplification attacks.
    UnvalidatedAddress,
}

impl Refusal {
    /// All reasons, in the order of their counters.
    pub(crate) const ALL: &[Refusal] = &[
        Refusal::UnknownProtocol,
        Refusal::Checksum,
        Refusal::UnknownVersion,
        Refusal::UnknownKey,
        Refusal::AuthenticationFailed,
        Refusal::Unencrypted,
        Refusal::UnknownKind,
        Refusal::Malformed,
        Refusal::WrongCluster,
        Refusal::WrongReceiver,
        Refusal::FormerGeneration,
        Refusal::Unsolicited,
        Refusal::OwnMessage,
        Refusal::BadAddress,
        Refusal::OwnState,
        Refusal::FarFuture,
        Refusal::TooManyPeers,
        Refusal::KeyTooLong,
        Refusal::ValueTooLarge,
        Refusal::MapFull,
        Refusal::MemoryFull,
        Refusal::UnvalidatedAddress,
    ];

    /// Returns the name in snake case, such as `map_full`.
    ///
    /// Use `Display` for a human-readable explanation.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns `true` if this refusal is expected when members join, restart, lose datagrams or are
    /// upgraded, and doesn't indicate a problem.
    pub fn is_usual(self) -> bool {
        matches!(
            self,
            Refusal::UnvalidatedAddress
                | Refusal::WrongReceiver
                | Refusal::FormerGeneration
                | Refusal::Unsolicited
                | Refusal::UnknownKind
        )
    }
}

/// Explains the refusal and what to do about it.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::UnknownProtocol => "not a Grapevine datagram",
            Refusal::Checksum => "the checksum does not match: the datagram was corrupted",
            Refusal::UnknownVersion => "unknown protocol version; upgrade the older node",
            Refusal::UnknownKey => "encrypted with an unknown key; use the same keys on all nodes",
            Refusal::AuthenticationFailed => {
                "authentication failed: altered, forged, or from another cluster"
            }
            Refusal::Unencrypted => {
                "not encrypted, but this node requires it; give the sender this cluster's key"
            }
            Refusal::UnknownKind => "unknown message type, probably from a later version",
            Refusal::Malformed => "malformed message",
            Refusal::WrongCluster => {
                "the sender belongs to another cluster; check `cluster` and `seed` on both nodes"
            }
            Refusal::WrongReceiver => "sent to another node, or to this one before a restart",
            Refusal::FormerGeneration => "the sender has since restarted",
            Refusal::Unsolicited => "a duplicate, or a response without a pending request",
            Refusal::OwnMessage => {
                "it names this node as its sender: a seed leads back to this node, or another node \
                 has the same `advertise`"
            }
            Refusal::BadAddress => {
                "the message contains a member address that peers cannot reach, or only one of the \
                 two nodes is on loopback, which a loopback seed can cause; check `seed`, `bind` \
                 and `advertise` on both"
            }
            Refusal::OwnState => "the message claims to change this node's own map",
            Refusal::FarFuture => {
                "a member's start time or a shared key's timestamp is centuries ahead; check the \
                 clocks of this host and of the sender"
            }
            Refusal::TooManyPeers => "`limits.peers` has been reached; raise it on every node",
            Refusal::KeyTooLong => "a key is longer than 256 bytes; check the sender's software",
            Refusal::ValueTooLarge => {
                "a value is larger than `limits.value_bytes`; use the same limits on all nodes"
            }
            Refusal::MapFull => {
                "a map exceeds `limits.keys` or `limits.map_bytes`; use the same limits on all \
                 nodes"
            }
            Refusal::MemoryFull => {
                "the maps of all peers together exceed `limits.total_bytes`, counting the \
                 tombstones of recently deleted or expired keys; raise it on this node"
            }
            Refusal::UnvalidatedAddress => {
                "the sender's address has not been validated yet, so it was asked to retry"
            }
        })
    }
}

/// Refusal counts by reason. Serializes as a map from reason to count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refused([u64; Refusal::ALL.len()]);

impl Refused {
    /// Returns the number of refusals for one reason.
    pub fn get(&self, reason: Refusal) -> u64 {
        self.0[reason as usize]
    }

    /// Returns the total number of refusals.
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns an iterator over every reason and its count.
    pub fn iter(&self) -> impl Iterator<Item = (Refusal, u64)> + '_ {
        Refusal::ALL.iter().map(|reason| (*reason, self.get(*reason)))
    }

    pub(crate) fn count(&mut self, reason: Refusal) -> u64 {
        let counter = &mut self.0[reason as usize];
        *counter = counter.saturating_add(1);
        *counter
    }
}

impl Serialize for Refused {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter().map(|(reason, count)| (reason.as_str(), count)))
    }
}

/// A node's counters and gauges, returned by [`Node::stats`](crate::node::Node::stats). Counters
/// start at zero when the node starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Stats {
    /// The number of intervals in which this node sent heartbeats.
    pub heartbeats: u64,
    /// The number of datagrams sent.
    pub datagrams_sent: u64,
    /// The number of UDP payload bytes sent.
    pub bytes_sent: u64,
    /// The number of datagrams received.
    pub datagrams_received: u64,
    /// The number of UDP payload bytes received.
    pub bytes_received: u64,
    /// The number of datagrams received that were encrypted with one of this node's keys.
    pub encrypted_received: u64,
    /// The number of datagrams that the transport could not send.
    pub send_errors: u64,
    /// The number of errors that the transport returned while receiving.
    pub receive_errors: u64,
    /// The number of datagrams that the kernel dropped because the receive buffer was full, or
    /// `None` if the count is unavailable.
    pub dropped_by_kernel: Option<u64>,
    /// The number of ignored datagrams, or parts of them, by reason.
    pub refused: Refused,
    /// The number of deltas that could not be applied immediately because an earlier one was lost
    /// or late.
    pub gaps: u64,
    /// The number of rumors and requests that were resent because no response arrived.
    pub retries: u64,
    /// The number of times that this node was paused, for example because its process was
    /// suspended.
    pub pauses: u64,
    /// The number of times that a peer was reported as failed.
    pub failures: u64,
    /// The number of times that a peer restarted, either at the same address or under the same name
    /// at a new one. This includes a name passing to a duplicate. If a differently named node takes
    /// over the address first, the old member counts toward `failures` instead.
    pub restarts: u64,
    /// The number of [`Event::NameConflict`](crate::event::Event::NameConflict)s. It increases once
    /// a minute for as long as another live member uses this node's name.
    pub name_conflicts: u64,
    /// The number of successful saves to the [data directory](crate::Builder::data_dir).
    pub saves: u64,
    /// The number of bytes that those saves wrote.
    pub saved_bytes: u64,
    /// The number of saves that failed.
    pub save_errors: u64,
    /// Whether the latest save failed, or the current one has been running for 10 seconds.
    pub save_failing: bool,
    /// The number of events that slow subscribers lost.
    pub events_missed: u64,
    /// The number of this node's writes to shared keys that have provably lost to a concurrent one.
    pub shared_writes_lost: u64,
    /// The number of messages that this node has published to topics.
    pub messages_published: u64,
    /// The number of messages on all topics, including this node's, since it first used a topic.
    pub messages_received: u64,
    /// The number of times that messages may have been lost on their way to this node, or were
    /// dropped because a subscriber's queue was full.
    pub message_losses: u64,
    /// The number of times that publishing was held back by this node's backlog of messages.
    pub publish_waits: u64,
    /// The current number of this node's messages that haven't expired.
    pub messages_retained: usize,
    /// The current number of members with changes that this node has yet to send or fetch.
    pub backlog: usize,
    /// Whether members are writing faster than this node or its neighbors can forward the changes.
    /// While that lasts, changes arrive late and overwritten values are skipped.
    pub overloaded: bool,
    /// Whether this node is [isolated](crate::event::Event::Isolated), or all its peers have
    /// failed.
    pub isolated: bool,
    /// The current number of peers.
    pub peers: usize,
    /// The current number of live peers, not counting peers that are still joining.
    pub alive: usize,
    /// The current number of keys in this node's map, including tombstones and reserved keys.
    pub own_keys: usize,
    /// The number of shared keys.
    pub shared_keys: usize,
    /// The size of the shared keys as their limit counts it: keys and values, plus 200 bytes each.
    pub shared_bytes: usize,
    /// The number of deleted and expired shared keys that this node remembers.
    pub shared_tombstones: usize,
    /// The number of saved shared keys that this node is [withholding](crate::SharedKeys::withheld).
    pub shared_keys_withheld: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_its_own_counter() {
        let mut refused = Refused::default();
        for (i, reason) in Refusal::ALL.iter().copied().enumerate() {
            assert_eq!(reason as usize, i);
            for _ in 0..=i {
                refused.count(reason);
            }
        }
        for (i, (_, count)) in refused.iter().enumerate() {
            assert_eq!(count, i as u64 + 1);
        }
    }

    #[test]
    fn every_refusal_has_a_counter() {
        assert_eq!(Refusal::ALL, <Refusal as strum::VariantArray>::VARIANTS);
    }
}

//! Member records: everything that members tell each other about a member, apart from its map.

use std::fmt;
use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::member::{MemberState, PeerAddr};
use crate::protocol::state::progress::Progress;
use crate::zone::Zone;

/// The status of one generation of a member: an incarnation and a state.
///
/// The higher status always wins. Statuses are ordered by incarnation, and then by state: alive <
/// failed < left < forgotten. Only the member itself raises its incarnation, which it does to
/// refute a false claim (as in SWIM: Das, Gupta, Motivala 2002, section 4.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Status(u32);

impl Status {
    /// The status at the start of a generation.
    pub const ALIVE: Status = Status(0);
    /// The highest incarnation. To refute a claim beyond it, a member takes a new generation.
    pub const MAX_INCARNATION: u32 = (1 << 30) - 1;

    /// Creates a status, capping the incarnation at the maximum.
    pub fn new(incarnation: u32, state: MemberState) -> Status {
        let incarnation = incarnation.min(Status::MAX_INCARNATION);
        Status((incarnation << 2) | state as u32)
    }

    /// The incarnation, which the member raises each time it refutes a false claim.
    pub fn incarnation(self) -> u32 {
        self.0 >> 2
    }

    /// The member's state.
    pub fn state(self) -> MemberState {
        match self.0 & 3 {
            0 => MemberState::Alive,
            1 => MemberState::Failed,
            2 => MemberState::Left,
            _ => MemberState::Forgotten,
        }
    }

    /// The same incarnation in another state.
    pub fn with(self, state: MemberState) -> Status {
        Status::new(self.incarnation(), state)
    }

    /// The *alive* status that overrides this one, or `None` if the incarnations have run out.
    pub fn refuted(self) -> Option<Status> {
        let next = self.incarnation() + 1;
        (next <= Status::MAX_INCARNATION).then(|| Status::new(next, MemberState::Alive))
    }

    /// The wire encoding: 4 × incarnation + state.
    pub(crate) fn to_wire(self) -> u64 {
        u64::from(self.0)
    }

    pub(crate) fn from_wire(value: u64) -> Option<Status> {
        u32::try_from(value).ok().map(Status)
    }
}

/// The version of the protocol that this library speaks.
pub const PROTOCOL_VERSION: u8 = 1;

/// The software that a member runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Software {
    /// The version of the library: major, minor, patch.
    pub version: [u8; 3],
    /// The lowest and highest protocol versions that it speaks.
    pub protocols: [u8; 2],
}

impl Software {
    /// The version of this library.
    pub fn current() -> Software {
        let version = [
            env!("CARGO_PKG_VERSION_MAJOR"),
            env!("CARGO_PKG_VERSION_MINOR"),
            env!("CARGO_PKG_VERSION_PATCH"),
        ];
        let version = version.map(|number| number.parse().unwrap_or(u8::MAX));
        Software { version, protocols: [PROTOCOL_VERSION; 2] }
    }
}

impl fmt::Display for Software {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.version;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// A member's status, along with how up to date the sender's copy of its map is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The member.
    pub peer: PeerAddr,
    /// Its status in the generation given by `progress`.
    pub status: Status,
    /// The software that it runs.
    pub software: Software,
    /// The member's generation, and how up to date the sender's copy of its map is.
    pub progress: Progress,
    /// The [sum](crate::protocol::state::Map::sum) of that copy. `None` while it is incomplete.
    pub sum: Option<u32>,
    /// The zone that it runs in, which is the same for the whole generation.
    ///
    /// It is in the record because a node needs it before it has any maps, to choose its neighbors
    /// and where to fetch from. A hash would be shorter, but the name would then need a second
    /// mechanism to spread it.
    pub zone: Option<Zone>,
}

impl Record {
    /// Whether this record supersedes another record of the same member, by generation and then by
    /// status.
    pub fn is_later_than(&self, other: &Record) -> bool {
        (self.progress.generation, self.status) > (other.progress.generation, other.status)
    }

    /// The hash that the record adds to a fingerprint; see docs/internals/PROTOCOL.md.
    ///
    /// The lower half covers only the address, generation and status. Two nodes that agree on the
    /// membership therefore have fingerprints with the same lower half, even if their maps differ.
    pub fn hash(&self) -> u64 {
        let Progress { generation, max_version, gc_version } = self.progress;
        let mut hasher = SipHasher13::new();
        hasher.write(&self.peer.to_wire());
        hasher.write(&generation.to_le_bytes());
        hasher.write(&self.status.to_wire().to_le_bytes());
        let lower = hasher.finish() as u32;

        // An incomplete copy gets a number that no sum can have.
        let sum = self.sum.map_or(1 << 32, u64::from);
        hasher.write(&max_version.to_le_bytes());
        hasher.write(&gc_version.to_le_bytes());
        hasher.write(&sum.to_le_bytes());
        let upper = hasher.finish() as u32;

        (u64::from(upper) << 32) | u64::from(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_incarnation_wins_and_then_the_later_state() {
        let states =
            [MemberState::Alive, MemberState::Failed, MemberState::Left, MemberState::Forgotten];
        let all: Vec<Status> =
            (0..3).flat_map(|n| states.map(|state| Status::new(n, state))).collect();
        assert!(all.is_sorted());
        for status in all {
            assert_eq!(Status::from_wire(status.to_wire()), Some(status));
            let refuted = status.refuted().unwrap();
            assert!(refuted > status && refuted.state() == MemberState::Alive);
        }
        assert_eq!(Status::new(u32::MAX, MemberState::Failed).refuted(), None);
    }

    #[test]
    fn software_is_shown_like_the_package_version() {
        assert_eq!(Software::current().to_string(), env!("CARGO_PKG_VERSION"));
    }
}

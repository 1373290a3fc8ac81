//! The path to another member, and address and path validation as in QUIC.
//!
//! An address receives only small datagrams until a node there has echoed a token (RFC 9000,
//! section 8.1). This keeps an attacker from using a forged source address to flood a victim.
//!
//! Each side sends the other a token, which can only be echoed by someone who receives datagrams at
//! that address. A token is a keyed hash of the address and the hour, so its issuer doesn't have to
//! store it.

use std::hash::Hasher;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::member::PeerAddr;

/// How many bytes an unvalidated address may receive in reply to each byte that came from it.
pub(crate) const MAX_AMPLIFICATION: usize = 3;
/// A token is valid during the hour it was issued in, and the following hour.
const EPOCH_MICROS: u64 = 3_600_000_000;
/// A peer receives its next token this long before the previous one expires.
const OVERLAP: Duration = Duration::from_secs(1800);

/// Issues and checks this node's tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    secret: [u64; 2],
}

impl Tokens {
    pub(crate) fn new(secret: [u64; 2]) -> Self {
        Tokens { secret }
    }

    /// The token for a receiver at this address.
    pub(crate) fn give(&self, now: Instant, addr: SocketAddr) -> NonZeroU32 {
        self.of(epoch(now), addr)
    }

    /// Checks a token that came back from `addr`. Returns the time until which the address counts
    /// as validated, and needs no new token. `None` if the token is wrong or too old.
    pub(crate) fn validate(
        &self,
        now: Instant,
        addr: SocketAddr,
        token: NonZeroU32,
    ) -> Option<Instant> {
        let current = epoch(now);
        let previous = current.saturating_sub(1);
        let given = [current, previous].into_iter().find(|epoch| token == self.of(*epoch, addr))?;
        let expires = Instant::from_micros((given + 2).saturating_mul(EPOCH_MICROS));
        Some(expires - OVERLAP)
    }

    fn of(&self, epoch: u64, addr: SocketAddr) -> NonZeroU32 {
        let mut hasher = SipHasher13::new_with_keys(self.secret[0], self.secret[1]);
        hasher.write(&PeerAddr::from(addr).to_wire());
        hasher.write_u64(epoch);
        NonZeroU32::new(hasher.finish() as u32).unwrap_or(NonZeroU32::MIN)
    }
}

fn epoch(now: Instant) -> u64 {
    now.as_micros() / EPOCH_MICROS
}

/// A destination address, with the header fields to use when sending to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) to: SocketAddr,
    /// The [hash](crate::protocol::wire::generation_hash) of the receiver's generation, or 0 if it
    /// is unknown.
    pub(crate) receiver: u32,
    /// The token that proves this node's address to the receiver.
    pub(crate) echo: Option<NonZeroU32>,
    /// A new token for the receiver.
    pub(crate) token: Option<NonZeroU32>,
    /// Whether the address is validated, so that large datagrams may be sent there.
    pub(crate) is_validated: bool,
}

impl Path {
    /// The destination as the address of a member.
    pub(crate) fn peer(&self) -> PeerAddr {
        self.to.into()
    }

    /// This path without its tokens, for messages that don't need a validated address.
    pub(crate) fn bare(self) -> Path {
        Path { echo: None, token: None, ..self }
    }
}

/// How much may still be sent in reply to a datagram, unless its source address is validated.
#[derive(Debug)]
pub(crate) struct ReplyBudget {
    source: SocketAddr,
    bytes: usize,
}

impl ReplyBudget {
    pub(crate) fn new(source: SocketAddr, received: usize) -> Self {
        ReplyBudget { source, bytes: received.saturating_mul(MAX_AMPLIFICATION) }
    }

    /// Returns whether a datagram of this size may be sent, and counts it if so.
    pub(crate) fn allows(&mut self, path: &Path, size: usize) -> bool {
        if path.is_validated || path.to != self.source {
            return true;
        }
        let Some(left) = self.bytes.checked_sub(size) else { return false };
        self.bytes = left;
        true
    }
}

/// The sender of a datagram that was addressed to this node's current generation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    pub(crate) peer: PeerAddr,
    pub(crate) generation: u64,
    pub(crate) from: SocketAddr,
    /// The path for answers.
    pub(crate) path: Path,
    /// The size of the datagram in bytes.
    pub(crate) size: usize,
    /// Whether the sender was unknown to this node, or known under a different generation.
    pub(crate) is_stranger: bool,
}

//! The same data crosses a slow link for only one member at a time. The others are referred to
//! that member.
//!
//! Serving them all at once would send every copy over the slowest link, and without a referral,
//! they could take a minute to find that member at random.
//!
//! The only trigger is the pace that requests ask for, because the requester is the one who
//! measures the path.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::congestion::{LOCAL_RTT, is_much_longer};
use crate::protocol::context::Context;
use crate::protocol::replication::serve::cache_limits::{CACHE_TTL, MAX_CACHED};
use crate::protocol::wire::AnswerLimit;

/// A path is slow if it needs this long per datagram, which makes about 5 Mbit/s.
const SLOW_GAP_MICROS: u32 = 2_000;
/// It has to stay slow for this long before anyone is turned away, because even a LAN looks slow
/// while its hosts are busy.
const EXCLUSIVE_AFTER: Duration = Duration::from_secs(1);

/// What a request is about. Subjects take turns in the order of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A newcomer that fetches the whole table doesn't pass it on, so it has a turn of its own.
    SharedKeys { is_urgent: bool },
    /// The entries of a map, or its large values.
    Map { owner: PeerAddr, is_value: bool, is_transient: bool },
}

/// What a request would reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) peer: PeerAddr,
    pub(super) subject: Subject,
    pub(super) limit: AnswerLimit,
}

impl Claim {
    fn is_same(&self, other: Claim) -> bool {
        self.peer == other.peer && self.subject == other.subject
    }

    fn is_slow(&self) -> bool {
        self.limit.gap_micros >= SLOW_GAP_MICROS
    }
}

#[derive(Debug)]
struct Reservation {
    claim: Claim,
    since: Instant,
    until: Instant,
    is_exclusive: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reservations(Vec<Reservation>);

impl Reservations {
    /// Reserves the subject of a slow request for its sender. Fails with the member that has it
    /// already, if both copies would cross one slow link.
    pub(super) fn reserve(&mut self, cx: &Context, claim: Claim) -> Result<(), PeerAddr> {
        let may_be_own_link = claim.is_slow() && may_have_slow_link(cx, claim.subject);
        let site = claim.limit.site;
        let conflicts = |held: &&Reservation| {
            let is_same_site = site != 0 && held.claim.limit.site == site;
            held.claim.subject == claim.subject && (may_be_own_link || is_same_site)
        };
        if let Some(held) = self.0.iter().find(conflicts) {
            let holder = held.claim.peer;
            return if held.is_exclusive && holder != claim.peer { Err(holder) } else { Ok(()) };
        }
        if claim.is_slow() && (may_be_own_link || site != 0) {
            self.0.truncate(MAX_CACHED - 1);
            self.0.push(Reservation { claim, since: cx.now, until: cx.now, is_exclusive: false });
        }
        Ok(())
    }

    pub(super) fn release(&mut self, claim: Claim) {
        self.0.retain(|held| !held.claim.is_same(claim));
    }

    /// Whether [`Reservations::reserve`] could have any effect. On fast links, it can't.
    pub(super) fn apply_to(&self, claim: Claim) -> bool {
        claim.is_slow() || !self.0.is_empty()
    }

    /// Ends the reservations that have run out, unless their member `is_served` right now.
    pub(super) fn expire(&mut self, now: Instant, is_served: impl Fn(PeerAddr) -> bool) {
        self.0.retain(|held| now <= held.until || is_served(held.claim.peer));
    }

    /// Extends a reservation after part of a slow answer, until the next request is overdue.
    pub(super) fn extend(&mut self, cx: &Context, claim: Claim) {
        let own = self.0.iter_mut().find(|held| held.claim.is_same(claim));
        let Some(held) = own.filter(|_| claim.is_slow()) else { return };
        let cycle = cx.path_state(claim.peer).congestion_cycle();
        held.until = match claim.subject {
            // The next newcomer would have to fetch the table from its beginning.
            Subject::SharedKeys { is_urgent: true } => cx.now + cycle.max(CACHE_TTL),
            _ => cx.now + cycle,
        };
        held.is_exclusive = cx.now - held.since > EXCLUSIVE_AFTER;
    }
}

/// Whether no peer answers at once. Late answers from local peers may mean that this node is behind
/// a traffic shaper, or that they are. That guess is only worth making for entries, which a member
/// passes on as they arrive.
fn may_have_slow_link(cx: &Context, subject: Subject) -> bool {
    let local = cx.local_peers().map(|peer| cx.path_state(peer));
    let recent = local.filter(|path| path.is_fresh(cx.now));
    let quickest = recent.map(|path| path.rtt()).min();
    let seems_shaped = quickest.is_some_and(|it| is_much_longer(it, LOCAL_RTT));
    let is_for_entries = matches!(subject, Subject::Map { is_value: false, .. });
    cx.local_peers().next().is_none() || (seems_shaped && is_for_entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a request is turned away after a slow member of site 1 has been served for 2 s.
    fn is_turned_away(server_round_trip_ms: u64, gap_micros: u32, site: u16) -> bool {
        let cx = &mut Context::with_peers(3);
        let [first, second, nearest] = [0, 1, 2].map(|index| cx.members.alive()[index]);
        cx.path_state_mut(nearest)
            .sample(Instant::ZERO, Duration::from_millis(server_round_trip_ms));
        let claim = |peer, gap_micros, site| Claim {
            peer,
            subject: Subject::SharedKeys { is_urgent: false },
            limit: AnswerLimit { gap_micros, site, ..AnswerLimit::default() },
        };
        let mut reservations = Reservations::default();
        assert_eq!(reservations.reserve(cx, claim(first, 30_000, 1)), Ok(()));
        assert_eq!(reservations.reserve(cx, claim(second, gap_micros, site)), Ok(()));
        cx.now = cx.now + Duration::from_secs(2);
        reservations.extend(cx, claim(first, 30_000, 1));
        reservations.reserve(cx, claim(second, gap_micros, site)) == Err(first)
    }

    #[test]
    fn only_members_behind_the_same_slow_link_are_turned_away() {
        assert!(is_turned_away(1, 0, 1), "they share a site");
        assert!(is_turned_away(50, 30_000, 0), "the link may be the server's");
        assert!(!is_turned_away(1, 30_000, 0), "each has its own link");
        assert!(!is_turned_away(50, 0, 0), "it is fast");
    }
}

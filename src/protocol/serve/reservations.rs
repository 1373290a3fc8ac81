//! A slow or saturated uplink serves the same data to only one member at a time. The others are
//! referred to that member. A few entries are served to anyone.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::serve::kept::{KEPT_FOR, MAX_KEPT};

/// A member keeps its reservations while it uses one part in this many of the uplink.
const SMALLEST_SHARE: u32 = 8;

/// What a request is about. Subjects take turns in the order of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A newcomer that fetches the whole table doesn't pass it on, so it has a turn of its own.
    SharedKeys { is_urgent: bool },
    /// The entries of a map, or its large values.
    Map { owner: PeerAddr, is_value: bool, is_transient: bool },
}

#[derive(Debug)]
struct Reservation {
    subject: Subject,
    peer: PeerAddr,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Reservations(Vec<Reservation>);

impl Reservations {
    /// Reserves a subject for a member, or fails with the member that has it.
    pub(super) fn reserve(
        &mut self,
        now: Instant,
        peer: PeerAddr,
        subject: Subject,
    ) -> Result<(), PeerAddr> {
        if let Some(reservation) = self.0.iter().find(|it| it.subject == subject) {
            return if reservation.peer == peer { Ok(()) } else { Err(reservation.peer) };
        }
        self.0.truncate(MAX_KEPT - 1);
        self.0.push(Reservation { subject, peer, until: now });
        Ok(())
    }

    /// Ends the reservations that have run out, unless their member `is_served` right now.
    pub(super) fn expire(&mut self, now: Instant, is_served: impl Fn(PeerAddr) -> bool) {
        self.0.retain(|reservation| now <= reservation.until || is_served(reservation.peer));
    }

    /// Extends a member's reservations for the bytes that it has got, but only until its next
    /// request is overdue.
    pub(super) fn extend(&mut self, cx: &Context, peer: PeerAddr, bytes: usize) {
        for reservation in self.0.iter_mut().filter(|reservation| reservation.peer == peer) {
            let earned = cx.uplink.sending_time(cx.now, bytes) * SMALLEST_SHARE;
            let patience = match reservation.subject {
                // The next newcomer would have to fetch the table from its beginning.
                Subject::SharedKeys { is_urgent: true } => KEPT_FOR,
                _ => cx.estimate(peer).timeout(Duration::ZERO, 0),
            };
            let overdue = cx.now + patience;
            reservation.until = (reservation.until.max(cx.now) + earned).min(overdue);
        }
    }
}

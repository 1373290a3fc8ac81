//! The same data crosses a slow link for only one member at a time. The others are referred to
//! that member. A few entries are served to anyone.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::serve::kept::{KEPT_FOR, MAX_KEPT};
use crate::protocol::serve::{LONGEST_WAIT, Request};

/// A member keeps its reservations while it uses one part in this many of the uplink.
const SMALLEST_SHARE: u32 = 8;
/// One that will pass the data on to its site first gets this many round trips to open its window.
const SLOW_START: u32 = 4;

/// What a request is about. Subjects take turns in the order of this type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// A newcomer that fetches the whole table doesn't pass it on, so it has a turn of its own.
    SharedKeys { is_urgent: bool },
    /// The entries of a map, or its large values.
    Map { owner: PeerAddr, is_value: bool, is_transient: bool },
}

/// The members at the other end of a slow link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    /// The link is this node's uplink.
    Everyone,
    /// The link is somewhere on the way to the members whose requests name this site.
    Site(u16),
}

#[derive(Debug)]
struct Reservation {
    subject: Subject,
    audience: Audience,
    peer: PeerAddr,
    since: Instant,
    until: Instant,
    /// Whether others are turned away. A site's path has to stay slow for a while first, because
    /// even a LAN looks slow while its hosts are busy.
    is_exclusive: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reservations(Vec<Reservation>);

impl Reservations {
    /// Reserves the subject of a request for its sender, or fails with the member that has it.
    pub(super) fn reserve(
        &mut self,
        now: Instant,
        request: &Request,
        audience: Audience,
    ) -> Result<(), PeerAddr> {
        let subject = request.subject();
        let peer = request.path.peer();
        let is_same = |it: &&Reservation| it.subject == subject && it.audience == audience;
        if let Some(held) = self.0.iter().find(is_same) {
            return if held.is_exclusive && held.peer != peer { Err(held.peer) } else { Ok(()) };
        }
        let is_exclusive = audience == Audience::Everyone;
        if is_exclusive || request.is_slow() {
            self.0.truncate(MAX_KEPT - 1);
            self.0.push(Reservation {
                subject,
                audience,
                peer,
                since: now,
                until: now,
                is_exclusive,
            });
        }
        Ok(())
    }

    /// Ends the reservations that have run out, unless their member `is_served` right now.
    pub(super) fn expire(&mut self, now: Instant, is_served: impl Fn(PeerAddr) -> bool) {
        self.0.retain(|reservation| now <= reservation.until || is_served(reservation.peer));
    }

    /// Extends a member's reservations for the bytes that it has got, but only until its next
    /// request is overdue.
    pub(super) fn extend(&mut self, cx: &Context, request: &Request, bytes: usize) {
        let peer = request.path.peer();
        for reservation in self.0.iter_mut().filter(|reservation| reservation.peer == peer) {
            let patience = match reservation.subject {
                // The next newcomer would have to fetch the table from its beginning.
                Subject::SharedKeys { is_urgent: true } => KEPT_FOR,
                _ => cx.estimate(peer).timeout(Duration::ZERO, 0),
            };
            if reservation.audience == Audience::Everyone {
                let is_starting =
                    cx.now - reservation.since < cx.estimate(peer).round_trip() * SLOW_START;
                let share = cx.uplink.sending_time(cx.now, bytes) * SMALLEST_SHARE;
                let earned = if is_starting && request.limit.site != 0 { patience } else { share };
                reservation.until = (reservation.until.max(cx.now) + earned).min(cx.now + patience);
            } else if reservation.subject == request.subject() && request.is_slow() {
                // No other member would be faster, and this node can't see the link's queue.
                reservation.until = cx.now + patience.max(cx.estimate(peer).congestion_cycle());
                reservation.is_exclusive = cx.now - reservation.since > LONGEST_WAIT;
            }
        }
    }
}

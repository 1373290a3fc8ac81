//! Congestion control of one transfer: the number and the size of the datagrams that a request
//! allows, and the time after which it is repeated.
//!
//! The window grows while nothing is lost, and shrinks after losses. It is limited on a slow link,
//! which other traffic needs too.

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::context::Context;
use crate::protocol::wire::{AnswerLimit, End, Fragment, SAFE_DATAGRAM};

/// The largest first window in datagrams: about 64 kB, so that most values need one round trip.
pub(super) const FIRST_WINDOW: usize = 64;
pub(super) const MIN_WINDOW: usize = 4;
/// The factor by which the window grows while nothing is lost.
const GROWTH: usize = 4;
/// The window is halved if more than one in this many datagrams is lost, or after two requests in a
/// row without an answer. After a single one, probably only the request was lost.
const MUCH_LOSS: usize = 8;
/// The window grows as long as at most one in this many datagrams is lost.
const LITTLE_LOSS: usize = 32;
/// An answer may occupy a slow link for this time.
const OCCUPANCY: Duration = Duration::from_millis(50);
/// Entries may take two round trips instead, up to this time. Unlike the values of a map, they have
/// a single window, so the link is idle for a round trip after each answer.
const MAX_OCCUPANCY: Duration = Duration::from_millis(200);
/// A transfer ends after this many requests in a row that brought nothing. It also accepts late
/// answers to as many.
const MAX_ATTEMPTS: u32 = 10;
/// The shortest wait for datagrams that others have overtaken. It is a quarter of a round trip if
/// that is longer (RFC 8985, section 7.1).
const MIN_REORDERING: Duration = Duration::from_millis(3);
/// The additional wait for the rest of an answer, in case the server was interrupted.
const MAX_STALL: Duration = Duration::from_millis(20);
/// The additional wait for data that is still on its way to the server.
const UPSTREAM_DELAY: Duration = Duration::from_millis(100);
/// The additional wait for an answer that the server has queued.
const QUEUE_DELAY: Duration = Duration::from_secs(1);

/// Whether datagrams above [`SAFE_DATAGRAM`] pass the path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mtu {
    /// Short transfers do not find out.
    #[default]
    Unknown,
    Large,
    Small,
}

/// The part of the last answer that has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Answer {
    first: Option<Instant>,
    /// The mean time between the datagrams in its first half. Stragglers don't distort that.
    pace: Duration,
    count: usize,
    /// The number of datagrams sent, as far as it is known.
    sent: usize,
    /// The number of datagrams of earlier answers that arrived meanwhile. They were taken for lost.
    stragglers: usize,
    /// How it ended, if the last datagram has arrived.
    end: Option<End>,
    has_large: bool,
    /// Whether it brought anything that was missing.
    is_useful: bool,
    /// Whether the server does not have the data, or has rejected the request.
    is_refused: bool,
    /// Whether the server will send the data as soon as it has it.
    is_promised: bool,
    /// Whether the server will send the data as soon as its send budget allows.
    is_queued: bool,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    size: usize,
    /// The number of datagrams that the last request allows.
    in_flight: usize,
    max_occupancy: Duration,
    mtu: Mtu,
    /// The number of requests in a row that brought nothing.
    attempts: u32,
    /// The ids of the requests, the last one first. They have their times and servers until they
    /// are answered.
    requests: VecDeque<(u32, Option<(Instant, Peer)>)>,
    requested: Instant,
    answer: Answer,
    deadline: Instant,
}

impl Window {
    pub(super) fn new(size: usize) -> Self {
        Window { size, max_occupancy: OCCUPANCY, ..Window::default() }
    }

    pub(super) fn for_entries(size: usize) -> Self {
        Window { max_occupancy: MAX_OCCUPANCY, ..Window::new(size) }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The time of the last request.
    pub(super) fn requested(&self) -> Instant {
        self.requested
    }

    pub(super) fn has_request(&self, id: u32) -> bool {
        self.requests.iter().any(|(other, _)| *other == id)
    }

    /// Refuses the answers to all requests so far.
    pub(super) fn cancel_requests(&mut self) {
        self.requests.clear();
    }

    /// Begins a request for at most this number of datagrams. Returns its id and its limit.
    pub(super) fn request(
        &mut self,
        cx: &mut Context,
        server: Peer,
        most: usize,
    ) -> (u32, AnswerLimit) {
        let id = cx.next_request();
        self.requests.truncate(MAX_ATTEMPTS as usize);
        self.requests.push_front((id, Some((cx.now, server))));
        (self.in_flight, self.answer) = (self.size.min(most), Answer::default());
        self.requested = cx.now;
        self.wait(cx, Duration::ZERO);
        let size = if self.mtu == Mtu::Large { usize::MAX } else { SAFE_DATAGRAM };
        let size = size.min(cx.config.max_datagram) as u16;
        (id, AnswerLimit { datagrams: self.in_flight as u16, size, is_exempt: false })
    }

    /// Each attempt waits longer than the one before, up to four times as long as the first.
    fn wait(&mut self, cx: &Context, more: Duration) {
        self.deadline = cx.now + (cx.round_trip.timeout() + more) * (self.attempts + 1).min(4);
    }

    /// Waits for data that will come without another request.
    pub(super) fn wait_for_data(&mut self, cx: &Context) {
        self.answer = Answer { is_promised: true, ..Answer::default() };
        self.wait(cx, UPSTREAM_DELAY);
    }

    /// Notes any answer to a request. Returns whether that was the last request.
    fn answered(&mut self, cx: &mut Context, id: u32) -> bool {
        let request = self.requests.iter_mut().find(|(other, _)| *other == id);
        if let Some((sent, server)) = request.and_then(|(_, sent)| sent.take()) {
            cx.note_round_trip(server, cx.now - sent);
        }
        self.requests.front().is_some_and(|(last, _)| *last == id)
    }

    /// Notes that the server does not have the value. It may promise to send it later.
    pub(super) fn refused(&mut self, cx: &mut Context, fragment: &Fragment) {
        if self.answered(cx, fragment.id) && self.answer.count == 0 && !self.answer.is_refused {
            if fragment.end == End::No {
                self.wait_for_data(cx);
            }
            self.answer.is_refused = true;
        }
    }

    /// Notes that a request won't be answered, although the server is there.
    pub(super) fn rejected(&mut self, cx: &mut Context, id: u32) {
        self.answer.is_refused |= self.answered(cx, id);
    }

    /// Notes that the server has queued a request.
    pub(super) fn queued(&mut self, cx: &mut Context, id: u32) {
        if self.answered(cx, id) && self.answer.count == 0 && !self.answer.is_queued {
            self.answer.is_queued = true;
            self.wait(cx, QUEUE_DELAY);
        }
    }

    /// Notes a datagram of an answer, with its size.
    pub(super) fn arrived(
        &mut self,
        cx: &mut Context,
        fragment: &Fragment,
        size: usize,
        is_useful: bool,
    ) {
        self.answer.is_useful |= is_useful;
        if !self.answered(cx, fragment.id) {
            self.answer.stragglers += 1;
            if is_useful && self.answer.count == 0 {
                // The last answer is behind this one on a slow link. Another request would only
                // make the queue longer.
                let waited = cx.now - self.requested;
                self.deadline = self.deadline.max(cx.now + waited.min(MAX_OCCUPANCY));
            }
            return;
        }
        let answer = &mut self.answer;
        let first = *answer.first.get_or_insert(cx.now);
        if (1..=self.in_flight / 2).contains(&answer.count) {
            answer.pace = (cx.now - first) / answer.count as u32;
        }
        answer.count += 1;
        answer.sent = answer.sent.max(usize::from(fragment.sequence) + 1).max(answer.count);
        answer.has_large |= size > SAFE_DATAGRAM;
        answer.end = answer.end.or(Some(fragment.end).filter(|end| *end != End::No));
        let reordering = (cx.round_trip.mean() / 4).max(MIN_REORDERING);
        self.deadline = match answer.end {
            Some(_) if answer.count == answer.sent && answer.is_useful => cx.now,
            Some(_) => cx.now + reordering,
            // An answer is sent all at once, so the rest follows at the same pace or is lost.
            None if answer.count > 1 => cx.now + reordering + answer.pace * 2 + MAX_STALL,
            None => cx.now + cx.round_trip.timeout(),
        };
    }

    /// Whether the whole answer has arrived, and the server has no more.
    pub(super) fn is_complete(&self) -> bool {
        self.answer.end == Some(End::Complete) && self.answer.count == self.answer.sent
    }

    /// Adapts to the last answer, which has ended. Returns whether to try another request.
    pub(super) fn adapt(&mut self, cx: &mut Context) -> bool {
        let answer = &self.answer;
        if self.is_queued() {
            // The server is there, and just busy.
            self.in_flight = 0;
            return true;
        }
        self.attempts = if answer.is_useful { 0 } else { self.attempts + 1 };
        let is_whole = answer.count == answer.sent && answer.end.is_some();
        // About as many datagrams of this answer are only late as there were of the last one.
        let lost = (answer.sent - answer.count).saturating_sub(answer.stragglers);
        cx.stats.retries += u64::from(!is_whole && !answer.is_promised);
        // A single silence more likely means that the request was lost.
        let has_failed_twice = self.attempts > 1 && !answer.is_promised && !answer.is_refused;
        let has_lost_large = answer.count > 0 && !is_whole && !answer.has_large;
        self.mtu = match self.mtu {
            Mtu::Unknown if answer.end == Some(End::LimitReached) => Mtu::Large,
            Mtu::Large if has_lost_large || has_failed_twice && answer.count == 0 => Mtu::Small,
            mtu => mtu,
        };
        let occupancy = (cx.round_trip.mean() * 2).clamp(OCCUPANCY, self.max_occupancy);
        let link_limit = (occupancy.as_nanos() / answer.pace.as_nanos().max(1)) as usize;
        let size = if has_failed_twice || lost > (answer.sent / MUCH_LOSS).max(1) {
            self.size / 2
        } else if lost <= answer.sent / LITTLE_LOSS && answer.count > 1 {
            let limit = cx.config.limits.transfer_datagrams;
            self.size.max((answer.count * GROWTH).min(limit - limit / 4))
        } else {
            self.size
        };
        self.size = size.min(link_limit).max(MIN_WINDOW);
        self.in_flight = 0;
        self.attempts < MAX_ATTEMPTS
    }

    /// Whether the server has sent all that it has, and promised nothing more.
    pub(super) fn has_no_more(&self) -> bool {
        self.is_complete() || self.answer.is_refused && !self.answer.is_promised
    }

    /// Whether the last request is still waiting for the send budget of its server.
    pub(super) fn is_queued(&self) -> bool {
        self.answer.is_queued && self.answer.count == 0
    }

    /// Whether the last attempt brought nothing.
    pub(super) fn has_failed(&self) -> bool {
        self.attempts > 0
    }

    /// The number of requests in a row that brought nothing, once another server should be tried.
    pub(super) fn failures(&self) -> Option<u32> {
        let tolerated = if self.answer.is_promised { MAX_ATTEMPTS / 2 } else { 1 };
        (self.attempts > tolerated).then_some(self.attempts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a request whose answer loses so many datagrams, and has this gap between the others.
    fn round(cx: &mut Context, window: &mut Window, lost: u16, gap_ms: u64) -> (u16, u16) {
        let (id, AnswerLimit { datagrams, size, .. }) = window.request(cx, cx.me(), 192);
        for sequence in lost..datagrams {
            cx.now = cx.now + Duration::from_millis(gap_ms);
            let end = if sequence + 1 == datagrams { End::LimitReached } else { End::No };
            window.arrived(cx, &Fragment { id, sequence, end }, size.into(), true);
        }
        assert!(window.adapt(cx));
        (datagrams, size)
    }

    #[test]
    fn window_grows_without_loss_and_shrinks_after_losses_and_on_a_slow_link() {
        let (cx, window) = (&mut Context::with_peers(0), &mut Window::new(16));
        let rounds = [(0, 0), (0, 0), (1, 0), (50, 0), (0, 5), (0, 5)];
        let sizes = rounds.map(|(lost, gap)| round(cx, window, lost, gap).0);
        assert_eq!(sizes, [16, 64, 192, 192, 96, 10]);
    }

    #[test]
    fn long_transfer_uses_large_datagrams_until_all_of_them_get_lost_twice() {
        let (cx, window) = (&mut Context::with_peers(0), &mut Window::new(16));
        let sizes =
            [0, 3, u16::MAX, 0, u16::MAX, u16::MAX, 0, 0].map(|lost| round(cx, window, lost, 0).1);
        assert_eq!(sizes, [1_152, 1_400, 1_400, 1_400, 1_400, 1_400, 1_152, 1_152]);
    }

    #[test]
    fn requests_without_an_answer_end_and_late_answers_count() {
        let (cx, window) = (&mut Context::with_peers(0), &mut Window::new(16));
        let (first, _) = window.request(cx, cx.me(), 16);
        let repeated =
            (0..100).map_while(|_| window.adapt(cx).then(|| window.request(cx, cx.me(), 16)));
        assert_eq!(repeated.count(), 9);
        assert!(window.has_request(first));
    }
}

//! Congestion control for one transfer: how many datagrams each request asks for, how large they
//! may be, and when to retry.
//!
//! The window grows while nothing is lost, and shrinks after losses. On a slow link, it is capped
//! to leave room for other traffic.

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Limits;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::path::RoundTrip;
use crate::protocol::wire::{AnswerLimit, End, Fragment, SAFE_DATAGRAM};

/// The maximum initial window in datagrams: about 64 kB, so that most values take one round trip.
pub(crate) const FIRST_WINDOW: usize = 64;
pub(super) const MIN_WINDOW: usize = 4;
/// The factor by which the window grows while nothing is lost.
const GROWTH: usize = 4;
/// The window is halved if more than one in this many datagrams is lost, or if two consecutive
/// requests go unanswered.
const MUCH_LOSS: usize = 8;
/// The window grows as long as at most one in this many datagrams is lost.
const LITTLE_LOSS: usize = 32;
/// How long one answer may occupy a slow link.
const OCCUPANCY: Duration = Duration::from_millis(50);
/// An answer with entries may occupy the link for two round trips instead, up to this limit. Unlike
/// a map's values, its entries use a single window, so the link sits idle for a round trip after
/// each answer.
const MAX_OCCUPANCY: Duration = Duration::from_millis(200);
/// A transfer gives up after this many consecutive requests without progress. It also accepts late
/// answers to this many earlier requests.
const MAX_ATTEMPTS: u32 = 10;
/// The last of those requests waits at least this long. Timeouts follow the round trip to a typical
/// peer, so all the others may end before a distant server's first answer arrives.
const FINAL_WAIT: Duration = Duration::from_secs(2);
/// The minimum wait for reordered datagrams. The wait is a quarter of a round trip if that is
/// longer (RFC 8985, section 7.1).
const MIN_REORDERING: Duration = Duration::from_millis(3);
/// The additional wait for the rest of an answer, in case the server was interrupted.
const MAX_STALL: Duration = Duration::from_millis(20);
/// The additional wait for data that is still on its way to the server.
const UPSTREAM_DELAY: Duration = Duration::from_millis(100);
/// The additional wait for an answer that the server has queued.
const QUEUE_DELAY: Duration = Duration::from_secs(1);

/// Whether datagrams larger than [`SAFE_DATAGRAM`] get through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mtu {
    /// Short transfers never find out.
    #[default]
    Unknown,
    Large,
    Small,
}

/// The part of the last answer that has arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Answer {
    first: Option<Instant>,
    /// The mean time between datagrams, measured over the first half so that stragglers don't skew
    /// it.
    pace: Duration,
    count: usize,
    /// The number of datagrams known to have been sent.
    sent: usize,
    /// The number of datagrams from earlier answers that have turned up after being presumed lost.
    stragglers: usize,
    /// How it ended, if the last datagram has arrived.
    end: Option<End>,
    has_large: bool,
    /// Whether it contained anything new.
    is_useful: bool,
    /// Whether the server does not have the data, or has rejected the request.
    is_refused: bool,
    /// Whether the server will send the data as soon as it has it.
    is_promised: bool,
    /// Whether the server will send the data as soon as its send budget allows.
    is_queued: bool,
}

impl Answer {
    /// Whether every datagram has arrived.
    fn is_whole(&self) -> bool {
        self.end.is_some() && self.count == self.sent
    }

    /// Counts a datagram of `size` bytes. The request allowed `allowed` datagrams.
    fn add(&mut self, now: Instant, fragment: &Fragment, size: usize, allowed: usize) {
        let first = *self.first.get_or_insert(now);
        if (1..=allowed / 2).contains(&self.count) {
            self.pace = (now - first) / self.count as u32;
        }
        self.count += 1;
        self.sent = self.sent.max(usize::from(fragment.sequence) + 1).max(self.count);
        if size > SAFE_DATAGRAM {
            self.has_large = true;
        }
        if self.end.is_none() && fragment.end != End::No {
            self.end = Some(fragment.end);
        }
    }

    /// When to stop waiting for the rest, if a datagram has arrived `now`.
    fn deadline(&self, now: Instant, round_trip: &RoundTrip) -> Instant {
        let reordering = (round_trip.mean() / 4).max(MIN_REORDERING);
        if self.is_whole() && self.is_useful {
            now
        } else if self.end.is_some() {
            now + reordering
        } else if self.count > 1 {
            // An answer is sent in one burst, so the rest either follows at the same pace or is
            // lost.
            now + reordering + self.pace * 2 + MAX_STALL
        } else {
            now + round_trip.timeout()
        }
    }
}

#[derive(Debug)]
struct Request {
    id: u32,
    server: PeerAddr,
    /// When the request was sent. The first answer consumes this to measure the round trip.
    sent: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct Window {
    size: usize,
    /// The number of datagrams that the last request allows.
    in_flight: usize,
    max_occupancy: Duration,
    mtu: Mtu,
    /// The number of consecutive requests without progress.
    attempts: u32,
    /// The requests whose answers are still accepted, latest first.
    requests: VecDeque<Request>,
    requested: Instant,
    answer: Answer,
    deadline: Instant,
}

impl Window {
    pub(super) fn new(size: usize) -> Self {
        Window { size, max_occupancy: OCCUPANCY, ..Window::default() }
    }

    pub(crate) fn for_entries(size: usize) -> Self {
        Window { max_occupancy: MAX_OCCUPANCY, ..Window::new(size) }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// The time of the last request.
    pub(super) fn requested(&self) -> Instant {
        self.requested
    }

    pub(crate) fn has_request(&self, id: u32) -> bool {
        self.requests.iter().any(|request| request.id == id)
    }

    /// Whether one of the recent requests went to this server.
    pub(super) fn has_asked(&self, server: PeerAddr) -> bool {
        self.requests.iter().any(|request| request.server == server)
    }

    /// Stops accepting answers from the server that got this request.
    pub(super) fn cancel_server_of(&mut self, id: u32) {
        let server = self.requests.iter().find(|request| request.id == id).map(|it| it.server);
        self.requests.retain(|request| Some(request.server) != server);
    }

    /// Stops accepting answers to any request sent so far.
    pub(crate) fn cancel_requests(&mut self) {
        self.requests.clear();
    }

    /// Stops waiting for answers, so that the next request is due.
    pub(crate) fn end_answer(&mut self, now: Instant) {
        self.cancel_requests();
        self.deadline = now;
    }

    /// Begins a request for at most `most` datagrams.
    pub(super) fn request(
        &mut self,
        now: Instant,
        round_trip: &RoundTrip,
        id: u32,
        server: PeerAddr,
        most: usize,
    ) {
        self.requests.truncate(MAX_ATTEMPTS as usize);
        self.requests.push_front(Request { id, server, sent: Some(now) });
        self.in_flight = self.size.min(most);
        self.answer = Answer::default();
        self.requested = now;
        self.wait(now, round_trip.timeout());
        if self.is_final_attempt() {
            self.deadline = self.deadline.max(now + FINAL_WAIT);
        }
    }

    /// The limits on the answer to the last request.
    pub(super) fn answer_limit(&self, max_datagram: usize) -> AnswerLimit {
        let size =
            if self.mtu == Mtu::Large { max_datagram } else { SAFE_DATAGRAM.min(max_datagram) };
        AnswerLimit { datagrams: self.in_flight as u16, size: size as u16, is_exempt: false }
    }

    /// Each attempt waits longer than the one before, up to four times as long as the first.
    fn wait(&mut self, now: Instant, timeout: Duration) {
        let backoff = (self.attempts + 1).min(4);
        self.deadline = now + timeout * backoff;
    }

    /// Waits for data that will come without another request.
    pub(super) fn wait_for_data(&mut self, now: Instant, round_trip: &RoundTrip) {
        self.answer = Answer { is_promised: true, ..Answer::default() };
        self.wait(now, round_trip.timeout() + UPSTREAM_DELAY);
    }

    /// Returns the server of a request and the time since it was sent, but only for the first
    /// answer to it.
    pub(super) fn take_round_trip(
        &mut self,
        now: Instant,
        id: u32,
    ) -> Option<(PeerAddr, Duration)> {
        let request = self.requests.iter_mut().find(|request| request.id == id)?;
        let sent = request.sent.take()?;
        Some((request.server, now - sent))
    }

    fn is_last_request(&self, id: u32) -> bool {
        self.requests.front().is_some_and(|request| request.id == id)
    }

    /// Whether this is the last request, and no data has arrived for it.
    fn awaits_data(&self, id: u32) -> bool {
        self.is_last_request(id) && self.answer.count == 0
    }

    /// Notes that the server does not have the value. It may promise to send it later.
    pub(super) fn refused(&mut self, now: Instant, round_trip: &RoundTrip, fragment: &Fragment) {
        if self.awaits_data(fragment.id) && !self.answer.is_refused {
            if fragment.end == End::No {
                self.wait_for_data(now, round_trip);
            }
            self.answer.is_refused = true;
        }
    }

    /// Notes that a request won't be answered, although the server is there.
    pub(crate) fn rejected(&mut self, id: u32) {
        if self.is_last_request(id) {
            self.answer.is_refused = true;
        }
    }

    /// Notes that the server has queued a request.
    pub(crate) fn queued(&mut self, now: Instant, round_trip: &RoundTrip, id: u32) {
        if self.awaits_data(id) && !self.answer.is_queued {
            self.answer.is_queued = true;
            self.wait(now, round_trip.timeout() + QUEUE_DELAY);
        }
    }

    /// Records one datagram of an answer. Set `is_useful` if it contained anything new.
    pub(crate) fn arrived(
        &mut self,
        now: Instant,
        round_trip: &RoundTrip,
        fragment: &Fragment,
        size: usize,
        is_useful: bool,
    ) {
        if is_useful {
            self.answer.is_useful = true;
        }
        if self.is_last_request(fragment.id) {
            self.answer.add(now, fragment, size, self.in_flight);
            self.deadline = self.answer.deadline(now, round_trip);
            return;
        }
        self.answer.stragglers += 1;
        if is_useful && self.answer.count == 0 {
            // The latest answer is queued behind this one on a slow link. Another request would
            // only make the queue longer.
            let waited = now - self.requested;
            self.deadline = self.deadline.max(now + waited.min(MAX_OCCUPANCY));
        }
    }

    /// Whether the whole answer has arrived, and the server has nothing more.
    pub(super) fn is_complete(&self) -> bool {
        self.answer.is_whole() && self.answer.end == Some(End::Complete)
    }

    /// Whether part of the last answer is missing, and the server hasn't promised to send it later.
    pub(super) fn has_timed_out(&self) -> bool {
        !self.answer.is_whole() && !self.answer.is_promised && !self.is_queued()
    }

    /// Adjusts the window once an answer is over. Returns whether to try another request.
    pub(crate) fn adapt(&mut self, round_trip: &RoundTrip, limits: &Limits) -> bool {
        self.in_flight = 0;
        if self.is_queued() {
            // The server has the data and is just busy. Other members may have had nothing to offer
            // in the meantime, but giving up because of that would discard the pieces received so
            // far.
            self.attempts = 0;
            return true;
        }
        self.attempts = if self.answer.is_useful { 0 } else { self.attempts + 1 };
        self.mtu = self.next_mtu();
        self.size = self.next_size(limits).min(self.link_limit(round_trip)).max(MIN_WINDOW);
        self.attempts < MAX_ATTEMPTS
    }

    /// One missing answer most likely means that the request was lost, so only react to the second.
    fn has_failed_twice(&self) -> bool {
        self.attempts > 1 && !self.answer.is_promised && !self.answer.is_refused
    }

    fn next_mtu(&self) -> Mtu {
        let answer = &self.answer;
        let has_lost_large = if answer.count == 0 {
            self.has_failed_twice()
        } else {
            !answer.is_whole() && !answer.has_large
        };
        match self.mtu {
            Mtu::Unknown if answer.end == Some(End::LimitReached) => Mtu::Large,
            Mtu::Large if has_lost_large => Mtu::Small,
            mtu => mtu,
        }
    }

    /// The next window size, based on the losses in the last answer.
    fn next_size(&self, limits: &Limits) -> usize {
        let answer = &self.answer;
        // Assume that this answer has about as many stragglers as the previous one did.
        let lost = (answer.sent - answer.count).saturating_sub(answer.stragglers);
        let has_much_loss = lost > (answer.sent / MUCH_LOSS).max(1);
        let has_little_loss = lost <= answer.sent / LITTLE_LOSS;
        if has_much_loss || self.has_failed_twice() {
            self.size / 2
        } else if has_little_loss && answer.count > 1 {
            let largest = limits.transfer_datagrams - limits.transfer_datagrams / 4;
            let grown = (answer.count * GROWTH).min(largest);
            self.size.max(grown)
        } else {
            self.size
        }
    }

    /// The number of datagrams that the link carries in the time that an answer may occupy it.
    fn link_limit(&self, round_trip: &RoundTrip) -> usize {
        let occupancy = (round_trip.mean() * 2).clamp(OCCUPANCY, self.max_occupancy);
        (occupancy.as_nanos() / self.answer.pace.as_nanos().max(1)) as usize
    }

    /// Whether the server has sent everything it has, and promised nothing more.
    pub(super) fn has_no_more(&self) -> bool {
        let is_refused_for_good = self.answer.is_refused && !self.answer.is_promised;
        self.is_complete() || is_refused_for_good
    }

    /// Whether the last request is still waiting for its server's send budget.
    pub(super) fn is_queued(&self) -> bool {
        self.answer.is_queued && self.answer.count == 0
    }

    /// Whether there was no answer at all, although the previous attempt had failed already.
    pub(super) fn is_server_silent(&self) -> bool {
        let Answer { count, stragglers, is_refused, .. } = self.answer;
        self.has_failed() && count + stragglers == 0 && !is_refused && !self.is_postponed()
    }

    /// Whether the server has put off its answer to the last request.
    pub(super) fn is_postponed(&self) -> bool {
        self.answer.is_queued || self.answer.is_promised
    }

    /// Whether one more request without progress ends the transfer.
    pub(super) fn is_final_attempt(&self) -> bool {
        self.attempts + 1 == MAX_ATTEMPTS
    }

    /// Whether the last attempt made no progress.
    pub(super) fn has_failed(&self) -> bool {
        self.attempts > 0
    }

    /// The number of consecutive requests without progress, if it is time to try another server.
    pub(crate) fn failures(&self) -> Option<u32> {
        let tolerated = if self.answer.is_promised { MAX_ATTEMPTS / 2 } else { 1 };
        (self.attempts > tolerated).then_some(self.attempts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::context::Context;
    use crate::protocol::transfer::{begin_request, measure_round_trip};

    /// Makes a request whose answer loses `lost` datagrams, with the rest arriving `gap_ms` apart.
    fn round(cx: &mut Context, window: &mut Window, lost: u16, gap_ms: u64) -> (u16, u16) {
        let (id, AnswerLimit { datagrams, size, .. }) = begin_request(cx, window, cx.me(), 192);
        for sequence in lost..datagrams {
            cx.now = cx.now + Duration::from_millis(gap_ms);
            let end = if sequence + 1 == datagrams { End::LimitReached } else { End::No };
            measure_round_trip(cx, window, id);
            let fragment = Fragment { id, sequence, end };
            window.arrived(cx.now, &cx.round_trip, &fragment, size.into(), true);
        }
        assert!(window.adapt(&cx.round_trip, &cx.config.limits));
        (datagrams, size)
    }

    #[test]
    fn window_grows_without_loss_and_shrinks_after_losses_and_on_a_slow_link() {
        let cx = &mut Context::with_peers(0);
        let window = &mut Window::new(16);
        let rounds = [(0, 0), (0, 0), (1, 0), (50, 0), (0, 5), (0, 5)];
        let sizes = rounds.map(|(lost, gap)| round(cx, window, lost, gap).0);
        assert_eq!(sizes, [16, 64, 192, 192, 96, 10]);
    }

    #[test]
    fn long_transfer_uses_large_datagrams_until_all_of_them_get_lost_twice() {
        let cx = &mut Context::with_peers(0);
        let window = &mut Window::new(16);
        let sizes =
            [0, 3, u16::MAX, 0, u16::MAX, u16::MAX, 0, 0].map(|lost| round(cx, window, lost, 0).1);
        assert_eq!(sizes, [1_152, 1_400, 1_400, 1_400, 1_400, 1_400, 1_152, 1_152]);
    }

    #[test]
    fn requests_without_an_answer_end_and_late_answers_count() {
        let cx = &mut Context::with_peers(0);
        let window = &mut Window::new(16);
        let (first, _) = begin_request(cx, window, cx.me(), 16);
        let mut repeated = 0;
        while repeated < 100 && window.adapt(&cx.round_trip, &cx.config.limits) {
            begin_request(cx, window, cx.me(), 16);
            repeated += 1;
        }
        assert_eq!(repeated, 9);
        assert!(window.has_request(first));
    }
}

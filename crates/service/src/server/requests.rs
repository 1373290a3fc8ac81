//! Checks incoming requests against the pins, runs them on a pool, and sends the answers.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::actions::{Action, Delivery, Target};
use crate::answers::Key;
use crate::config::LONGEST;
use crate::context::{Context, Metadata};
use crate::error::{ActError, code};
use crate::local::{self, LocalCall, Origin};
use crate::net::budget::Reservation;
use crate::net::encryption::{Protection, Refused};
use crate::net::handshake::{self, Handshake};
use crate::net::lines::{BUDGET_TIMEOUT, Ending, Line, LineRefused, Lines};
use crate::net::outbox::Unsent;
use crate::pool::{Admission, Task};
use crate::seneca::{self, Envelope, Mode, Outcome, Request};
use crate::server::ServerKind;
use crate::server::caller::Caller;
use crate::shared::{Pending, Shared};
use crate::stats::count;
use crate::sync;

/// How long an outdated connection stays open after its caller has been asked to reconnect.
const LEAVING_TIME: Duration = Duration::from_secs(5);

/// Enough for the part of an answer that is neither its head nor its result.
const TAIL_BYTES: usize = 64;

const NO_MEMORY: &str = "waiting messages use the whole memory budget (`service.buffered_bytes`)";

/// The connection's key was removed, or the connection is plain although encryption is now
/// required.
const KEYS_CHANGED: Refused =
    Refused { reason: "keys_changed", problem: "the keys have changed; open another connection" };
const LATE: Refused = Refused {
    reason: "late_request",
    problem: "a request arrived after its caller had given up; open another connection",
};

/// Reads the requests of a connection, and queues them for handlers.
pub(crate) struct Requests<'a> {
    caller: &'a Arc<Caller>,
    shared: &'a Arc<Shared>,
    clock: ClockOffset,
    protection: Protection,
    /// The keyring version that `protection` was checked against.
    version: u64,
    outdated: Option<Outdated>,
}

/// When and why a connection became unusable.
#[derive(Clone, Copy)]
struct Outdated {
    since: Instant,
    why: Refused,
}

impl<'a> Requests<'a> {
    /// Serves a connection until it closes.
    pub(crate) fn serve(
        handshake: Handshake,
        caller: &'a Arc<Caller>,
        shared: &'a Arc<Shared>,
        kind: ServerKind,
    ) {
        let Handshake { incoming, protection, version, .. } = handshake;
        let clock = ClockOffset::default();
        let mut requests = Requests { caller, shared, clock, protection, version, outdated: None };
        let config = &shared.config;
        let mut lines = Lines::new(incoming, config.line_bytes, config.line_time, &shared.budget);
        match requests.read_all(&mut lines, kind) {
            // The caller may have closed only its sending side.
            Ending::Closed => {}
            Ending::Broken(_) => return,
            Ending::Unauthentic(error) => {
                shared.counters.refuse(handshake::UNAUTHENTIC, Some(caller.addr), &error);
                return;
            }
            Ending::TooSlow => {
                let problem = format!("the limit is {:?} (`service.line_time`)", config.line_time);
                requests.refuse(&Envelope::default(), "line_too_slow", &problem);
            }
        }
        // Answer the pending requests.
        caller.wait_until_done();
    }

    /// Handles lines until there are no more. Even a closed service keeps reading, so that it can
    /// refuse requests and let them fail over.
    fn read_all(&mut self, lines: &mut Lines, kind: ServerKind) -> Ending {
        loop {
            let line = match lines.next() {
                Ok(line) => line,
                Err(ending) => return ending,
            };
            // Read and ignore further requests. If the socket were closed with unread data, the
            // system would reset the connection, and the caller would lose the last answers.
            if self.shared.is_closed() && self.caller.outbox.is_closed() {
                continue;
            }
            let now = sync::now();
            if kind == ServerKind::Cluster {
                self.check_keys(now);
            }
            if self.outdated.is_some_and(|outdated| now - outdated.since > LEAVING_TIME) {
                return Ending::Closed;
            }
            if line != Line::None {
                self.caller.use_at(self.shared.milliseconds(now));
            }
            match line {
                Line::None => {}
                Line::Beginning(line, why) => self.refuse_beginning(line, why),
                Line::Whole(line) => match Request::read(line, &self.shared.instance) {
                    Ok(request) => self.handle(&request, now),
                    Err(refused) => {
                        self.refuse(&refused.envelope, refused.code, &refused.problem);
                        // The lines after invalid JSON may be the rest of it.
                        if refused.code == seneca::INVALID_JSON {
                            return Ending::Closed;
                        }
                    }
                },
            }
        }
    }

    fn check_keys(&mut self, now: Instant) {
        let version = self.shared.keys.version();
        if version != self.version {
            self.version = version;
            if !self.shared.keys.accepts(self.protection) {
                self.ask_to_reconnect(now, KEYS_CHANGED);
            }
        }
    }

    /// Asks the caller to open another connection before it sends the next request.
    fn ask_to_reconnect(&mut self, now: Instant, why: Refused) {
        // A late request is the weaker reason, so any other reason replaces it.
        let is_news = self.outdated.is_none_or(|before| before.why == LATE && why != LATE);
        if is_news {
            self.outdated = Some(Outdated { since: now, why });
            self.caller.outbox.send_or_close(&please_reconnect(self.shared, why.problem));
        }
    }

    /// Queues a request, or answers it with an error.
    fn handle(&mut self, request: &Request<'_>, now: Instant) {
        let shared = self.shared;
        let received = shared.milliseconds(now);
        let time_left = self.time_left(request, now, received);
        if time_left.is_none() {
            // Usually the caller has given up. But if its clock merely paused, it is still waiting
            // and will retry over a new connection.
            count(&shared.counters.requests_expired);
            self.ask_to_reconnect(now, LATE);
        }
        if let Some(Outdated { why, .. }) = self.outdated {
            // After a late request, one-way messages that arrive on time still run, because their
            // senders wouldn't retry them.
            let runs_anyway = why == LATE && !request.sync && time_left.is_some();
            if !runs_anyway {
                shared.counters.refuse(why.reason, Some(self.caller.addr), &why.problem);
                if request.sync {
                    self.answer_refused(&request.envelope, code::RECONNECT, why.problem);
                }
                return;
            }
        }
        count(&shared.counters.requests);
        let head = || request.envelope.head(&shared.instance, received);
        let deadline = now + time_left.unwrap_or_default();
        if let Err(error) = self.queue(request, head(), now, deadline) {
            count(&shared.counters.request_errors);
            if request.sync {
                let now = shared.milliseconds(sync::now());
                self.caller.outbox.send_or_close(&seneca::answer(&head(), now, &Err(error)));
            }
        }
    }

    /// Returns what is left of the request's timeout, or `None` if the request is late.
    fn time_left(
        &mut self,
        request: &Request<'_>,
        now: Instant,
        received: u64,
    ) -> Option<Duration> {
        let timeout = request.timeout.unwrap_or(self.shared.config.timeout).min(LONGEST);
        // A late request is refused and must be retried. Seneca clients can't do that, but they
        // send no timeout, so their requests never count as late.
        if request.timeout.is_some()
            && let Some(sent) = request.sent
        {
            return timeout.checked_sub(self.clock.delay(now, sent, received as f64));
        }
        Some(timeout)
    }

    /// Queues a request for a handler, unless it was answered before.
    fn queue(
        &self,
        request: &Request<'_>,
        head: String,
        now: Instant,
        deadline: Instant,
    ) -> Result<(), ActError> {
        let shared = self.shared;
        let caller = self.caller;
        let unreadable = |problem: String| {
            shared.counters.refuse(code::INVALID_MESSAGE, Some(caller.addr), &problem);
            ActError::InvalidMessage(format!("`act` cannot be read: {problem}"))
        };
        let fields = request.message().map_err(unreadable)?;
        let metadata = request.metadata(&fields).map_err(unreadable)?;
        let fields = fields.with_pattern_keys(metadata.pattern_keys.clone());
        let not_found = || ActError::NotFound { message: fields.shown() };
        let is_open = |pattern: &_| shared.is_open_to_others(pattern, &fields);
        let targets = if request.mode.is_for_all() {
            shared.actions.find_all(&fields, &metadata.passed, is_open)
        } else {
            Vec::from_iter(shared.actions.find_open(&fields, &metadata.passed, is_open))
        };
        let action = targets.first().ok_or_else(not_found)?.action.clone();
        let message = fields.without_directives();
        let Some(reservation) = Reservation::take(&shared.budget, message.len()) else {
            shared.counters.refuse(code::OVERLOADED, Some(caller.addr), &NO_MEMORY);
            return Err(shared.overloaded());
        };
        let key = shared.answers.key(&request.envelope.key(caller.id));
        if shared.answers.is_repeated(key, &caller.outbox) {
            return Ok(());
        }
        caller.begin();
        let pool = if request.mode == Mode::Act { &action.pool } else { &action.waiters }.clone();
        let bytes = message.len();
        let job = Job {
            key,
            head,
            sync: request.sync,
            received: now,
            deadline,
            action,
            message: message.into(),
            mode: request.mode,
            targets,
            metadata,
            caller: Arc::downgrade(caller),
            pending: Pending::begin(shared),
            reservation,
        };
        pool.run(Task::new(deadline, bytes, move |admission| job.run(admission)));
        Ok(())
    }

    /// Refuses a line, echoing its ID if it is known.
    fn refuse(&self, envelope: &Envelope<'_>, code: &'static str, problem: &str) {
        self.shared.counters.refuse(code, Some(self.caller.addr), &problem);
        self.answer_refused(envelope, code, problem);
    }

    fn answer_refused(&self, envelope: &Envelope<'_>, code: &str, problem: &str) {
        let now = self.shared.milliseconds(sync::now());
        let head = envelope.head(&self.shared.instance, now);
        self.caller.outbox.send_or_close(&seneca::refusal(&head, now, code, problem));
    }

    /// Refuses a truncated line.
    fn refuse_beginning(&self, line: &[u8], why: LineRefused) {
        let envelope = Envelope::of_beginning(line);
        if why == LineRefused::NoMemory {
            self.refuse(&envelope, code::OVERLOADED, NO_MEMORY);
            return;
        }
        let limit = self.shared.config.line_bytes;
        let problem = format!("it is longer than {limit} bytes (`service.line_bytes`)");
        self.shared.counters.refuse(code::LINE_TOO_LONG, Some(self.caller.addr), &problem);
        let now = self.shared.milliseconds(sync::now());
        let head = envelope.head(&self.shared.instance, now);
        self.caller.outbox.send_or_close(&seneca::too_long(&head, now, limit));
    }
}

/// Returns a line that asks a caller to send its next requests over another connection.
pub(crate) fn please_reconnect(shared: &Shared, problem: &str) -> Vec<u8> {
    let now = shared.milliseconds(sync::now());
    let head = Envelope::default().head(&shared.instance, now);
    seneca::refusal(&head, now, code::RECONNECT, problem)
}

/// A queued request, with its message still unparsed.
struct Job {
    key: Key,
    /// The beginning of the answer.
    head: String,
    /// Whether the caller waits for an answer.
    sync: bool,
    received: Instant,
    deadline: Instant,
    /// The action with the most specific pattern.
    action: Arc<Action>,
    message: Arc<str>,
    mode: Mode,
    targets: Vec<Target>,
    metadata: Metadata,
    /// Weak, so that a closed connection frees its descriptor.
    caller: Weak<Caller>,
    pending: Pending,
    /// The part of the memory budget that the message takes.
    reservation: Reservation,
}

impl Job {
    fn run(mut self, admission: Admission) {
        let shared = self.pending.shared.clone();
        let ready = self.prepare(admission, &shared);
        let was_run = ready.is_ok();
        let outcome = ready.and_then(|()| self.deliver(&shared));
        if outcome.is_err() {
            count(&shared.counters.request_errors);
        }
        let finished = sync::now();
        shared.counters.request_time.add(finished - self.received);
        let answer = if self.sync { self.answer(&outcome, finished, &shared) } else { Vec::new() };
        let answer = Arc::new(answer);
        // Store the answer before sending it, so that a repeated request finds it.
        shared.answers.finish(self.key, &answer, was_run);
        let Some(caller) = self.caller.upgrade() else { return };
        if self.sync {
            // `finished` has passed, so this does not wait.
            let sent = caller.outbox.send(&answer, finished);
            if sent == Err(Unsent::Full) {
                self.send_to_slow_reader(&caller, &answer, admission, &shared);
            }
        }
        caller.finish();
    }

    fn deliver(&mut self, shared: &Arc<Shared>) -> Outcome {
        let targets = std::mem::take(&mut self.targets);
        let metadata = std::mem::take(&mut self.metadata);
        if let (Mode::Act, [target]) = (self.mode, targets.as_slice()) {
            let pattern = target.pattern.clone();
            return target.run(Delivery {
                caller: None,
                message: &self.message,
                context: &Context::new(metadata, self.deadline, pattern, &self.action.pool),
                accept_by: self.deadline,
                on_accepted: &mut || {},
            });
        }
        // The handlers run on other threads, and may keep running after we answer.
        let call = LocalCall {
            shared,
            message: &self.message,
            metadata: &metadata,
            mode: self.mode,
            timeout: self.deadline - self.received,
            deadline: self.deadline,
            caller: None,
            origin: Origin::Remote { _memory: Arc::new(self.reservation.split_off()) },
        };
        let mut started: Vec<_> = targets.into_iter().map(|target| call.start(target)).collect();
        self.action.waiters.wait(|| {
            if self.mode == Mode::Tell
                && let Some(only) = started.pop()
            {
                return only.wait();
            }
            let room = shared.config.line_bytes.saturating_sub(self.head.len() + TAIL_BYTES);
            Ok(seneca::write_outcomes(&local::wait_for_all(started), room))
        })
    }

    /// Checks that the handler should run, and reserves the memory for its parsed message.
    fn prepare(&mut self, admission: Admission, shared: &Shared) -> Result<(), ActError> {
        if admission == Admission::Refused {
            return Err(shared.overloaded());
        }
        if admission == Admission::Granted {
            let bytes = self.message.len() + (self.action.parsed_bytes)(&self.message);
            if !self.reservation.resize(bytes, BUDGET_TIMEOUT) {
                shared.counters.refuse(code::OVERLOADED, None, &NO_MEMORY);
                return Err(shared.overloaded());
            }
        }
        // Waiting for memory takes time, so this check comes last.
        if sync::now() >= self.deadline {
            count(&shared.counters.requests_expired);
            return Err(ActError::TimedOut { after: self.deadline - self.received });
        }
        Ok(())
    }

    /// Returns the line with the outcome, or with an error if the outcome is too long to send.
    fn answer(&self, outcome: &Outcome, now: Instant, shared: &Shared) -> Vec<u8> {
        let now = shared.milliseconds(now);
        let answer = seneca::answer(&self.head, now, outcome);
        // The newline doesn't count.
        let len = answer.len() - 1;
        let limit = shared.config.line_bytes;
        if len <= limit {
            return answer;
        }
        let problem = format!(
            "it is {len} bytes long (the limit is {limit}); split it, or raise \
             `service.line_bytes` on both nodes"
        );
        seneca::answer(&self.head, now, &Err(ActError::InvalidResult(problem)))
    }

    fn send_to_slow_reader(
        &mut self,
        caller: &Caller,
        answer: &[u8],
        admission: Admission,
        shared: &Shared,
    ) {
        let bytes = self.message.len() + answer.len();
        let is_closing = admission == Admission::Refused && shared.is_closed();
        if is_closing || admission == Admission::Expired {
            // Don't block, because this thread may be serving another caller or closing the
            // service.
            caller.outbox.send_or_close_by(answer, sync::now());
        } else if admission == Admission::Granted && self.reservation.resize(bytes, Duration::ZERO)
        {
            // The answer fits in the budget, so other handlers can run while we wait.
            let Action { pool, waiters, .. } = &*self.action;
            let pool = if self.mode == Mode::Act { pool } else { waiters };
            pool.wait(|| caller.outbox.send_or_close(answer));
        } else {
            caller.outbox.send_or_close(answer);
        }
    }
}

/// Estimates how long a connection's requests spent in transit.
///
/// For each request, we subtract the send time on the caller's clock from the arrival time on ours.
/// Two hosts' clocks can differ by any amount, but they run at nearly the same speed, so the
/// fastest request has the smallest difference and anything above that is delay.
///
/// Only the last couple of minutes count, because clock drift would otherwise make requests look
/// late after a few days.
#[derive(Debug, Default)]
pub(crate) struct ClockOffset {
    period: Option<Period>,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    start: Instant,
    /// The smallest difference in this period, in milliseconds.
    smallest: f64,
    /// The smallest difference in the previous period.
    smallest_before: f64,
}

impl ClockOffset {
    const PERIOD: Duration = Duration::from_secs(60);

    /// Returns how much longer a request took than the fastest one. `sent` is on the caller's clock
    /// and `received` is on ours, both in milliseconds.
    fn delay(&mut self, now: Instant, sent: f64, received: f64) -> Duration {
        let offset = received - sent;
        let first = Period { start: now, smallest: offset, smallest_before: offset };
        let period = self.period.get_or_insert(first);
        let fastest = period.smallest.min(period.smallest_before);
        if now.saturating_duration_since(period.start) < Self::PERIOD {
            period.smallest = period.smallest.min(offset);
        } else {
            *period = Period { start: now, smallest: offset, smallest_before: period.smallest };
        }
        let delay_ms = (offset - fastest).max(0.0);
        Duration::try_from_secs_f64(delay_ms / 1_000.0).unwrap_or(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delayed_requests_are_noticed_despite_clock_differences() {
        let start = sync::now();
        for difference in [0.0, 1e12, -1e12] {
            let mut clock = ClockOffset::default();
            let mut delay = |seconds: u32, sent: f64| {
                let received = f64::from(seconds) * 1_000.0;
                clock
                    .delay(start + seconds * SECOND, sent * 1_000.0 + difference, received)
                    .as_secs_f64()
                    .round()
            };
            assert_eq!(delay(1, 1.0), 0.0);
            assert_eq!(delay(7, 2.0), 5.0);
            assert_eq!(delay(7, 7.0), 0.0);
            // The first request after a long pause is compared as well.
            assert_eq!(delay(1_000, 960.0), 40.0);
        }
    }

    #[test]
    fn slow_clocks_do_not_make_requests_late() {
        let (start, mut clock) = (sync::now(), ClockOffset::default());
        for n in 0..100_000 {
            let now = f64::from(n) * 10_000.0;
            // The clocks differ by 500 ms per 1,000 s, which is more than real ones do.
            let delay = clock.delay(start + n * 10 * SECOND, now * 0.9995, now);
            assert!(delay < SECOND, "{delay:?} after {n} requests");
        }
    }
}

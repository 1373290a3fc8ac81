//! The requests of an incoming connection: they are checked against the pins, run by the pool, and
//! answered.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::config::LONGEST;
use crate::context::Context;
use crate::error::{ActError, code};
use crate::net::budget::Reservation;
use crate::net::encryption::{Protection, Refused};
use crate::net::handshake::{self, Handshake};
use crate::net::lines::{BUDGET_TIMEOUT, Ending, Line, LineRefused, Lines};
use crate::net::outbox::Unsent;
use crate::seneca::{self, Envelope, Request};
use crate::server::actions::Action;
use crate::server::answers::Key;
use crate::server::caller::Caller;
use crate::shared::{Pending, Shared};
use crate::stats::count;
use crate::sync;

/// A connection that must not be used any more is closed after this time. Its caller was asked to
/// open another one.
const LEAVING_TIME: Duration = Duration::from_secs(5);

const NO_MEMORY: &str = "waiting messages use the whole memory budget (`buffered_bytes`)";

/// The connection's key was removed, or the connection is plain although encryption is now
/// required.
const KEYS_CHANGED: Refused =
    Refused("keys_changed", "the keys have changed; open another connection");
const LATE: Refused = Refused(
    "late_request",
    "a request arrived after its caller had given up; open another connection",
);

/// Reads the requests of a connection, and queues them for handlers.
pub(crate) struct Requests<'a> {
    caller: &'a Arc<Caller>,
    shared: &'a Arc<Shared>,
    clock: ClockOffset,
    protection: Protection,
    /// The version of the keys for which the protection was checked.
    version: u64,
    /// The time since which the connection must not be used any more, and the reason.
    outdated: Option<(Instant, Refused)>,
}

impl<'a> Requests<'a> {
    /// Serves a connection until it ends. `is_plain` tells whether it needs no encryption, whatever
    /// the keys are.
    pub(crate) fn serve(
        handshake: Handshake,
        caller: &'a Arc<Caller>,
        shared: &'a Arc<Shared>,
        is_plain: bool,
    ) {
        let Handshake { incoming, protection, version, .. } = handshake;
        let clock = ClockOffset::default();
        let mut requests = Requests { caller, shared, clock, protection, version, outdated: None };
        let config = &shared.config;
        let mut lines = Lines::new(incoming, config.line_bytes, config.line_time, &shared.budget);
        // A closed service still refuses requests, so that they move to other providers.
        let ending = loop {
            let line = match lines.next() {
                // Read and ignore further requests. If the socket were closed with unread data, the
                // system would reset the connection, and the caller would lose the last answers.
                Ok(_) if shared.is_closed() && caller.outbox.is_closed() => continue,
                Ok(line) => line,
                Err(ending) => break ending,
            };
            let now = sync::now();
            if !is_plain {
                requests.check_keys(now);
            }
            if requests.outdated.is_some_and(|(since, _)| now - since > LEAVING_TIME) {
                break Ending::Closed;
            }
            if line != Line::None {
                caller.use_at(shared.milliseconds(now));
            }
            match line {
                Line::None => {}
                Line::Whole(line) if requests.take(line, now) => {}
                Line::Whole(_) => break Ending::Closed,
                Line::Beginning(line, why) => requests.refuse_beginning(line, why),
            }
        };
        match ending {
            // The caller may have closed only its sending side.
            Ending::Closed => {}
            Ending::Broken(_) => return,
            Ending::Unauthentic(error) => {
                return shared.counters.refuse(handshake::UNAUTHENTIC, Some(caller.addr), &error);
            }
            Ending::TooSlow => {
                let problem = format!("the limit is {:?} (`line_time`)", config.line_time);
                requests.refuse(&Envelope::default(), "line_too_slow", &problem);
            }
        }
        // Answer the pending requests.
        caller.wait_until_done();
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
    fn ask_to_reconnect(&mut self, now: Instant, outdated: Refused) {
        if self.outdated.is_none_or(|(_, before)| before == LATE && outdated != LATE) {
            self.outdated = Some((now, outdated));
            self.caller.outbox.send_or_close(&please_reconnect(self.shared, outdated.1));
        }
    }

    /// Takes a line. Returns `false` if the connection must be closed.
    fn take(&mut self, line: &[u8], now: Instant) -> bool {
        let shared = self.shared;
        let request = match Request::read(line, &shared.instance) {
            Ok(request) => request,
            Err(refused) => {
                self.refuse(&refused.envelope, refused.code, &refused.problem);
                // The lines after invalid JSON may be the rest of it.
                return refused.code != seneca::INVALID_JSON;
            }
        };
        let received = shared.milliseconds(now);
        let timeout = request.timeout.unwrap_or(shared.config.timeout).min(LONGEST);
        // A late request is refused, and its caller has to repeat the call. Seneca's clients cannot
        // do that. They send no time-out, so their requests never count as late.
        let sent = request.timeout.and(request.sent);
        let delay = sent.map(|sent| self.clock.delay(now, sent, received as f64));
        let time_left = timeout.checked_sub(delay.unwrap_or_default());
        if time_left.is_none() {
            // The caller has usually given up. If only its clock stopped for a while, it still
            // waits, and repeats the call over a new connection.
            count(&shared.counters.requests_expired);
            self.ask_to_reconnect(now, LATE);
        }
        // After a late request, messages that expect no answer still run: their senders would not
        // repeat them.
        let is_valid_message = !request.sync && time_left.is_some();
        let outdated = self.outdated.filter(|(_, why)| *why != LATE || !is_valid_message);
        if let Some((_, Refused(reason, problem))) = outdated {
            shared.counters.refuse(reason, Some(self.caller.addr), &problem);
            if request.sync {
                self.answer_refused(&request.envelope, code::RECONNECT, problem);
            }
            return true;
        }
        count(&shared.counters.requests);
        let head = || request.envelope.head(&shared.instance, received);
        let deadline = now + time_left.unwrap_or_default();
        if let Err(error) = self.queue(&request, head(), now, deadline) {
            count(&shared.counters.request_errors);
            if request.sync {
                let now = shared.milliseconds(sync::now());
                self.caller.outbox.send_or_close(&seneca::answer(&head(), now, &Err(error)));
            }
        }
        true
    }

    /// Queues a request for a handler, unless it was answered before.
    fn queue(
        &self,
        request: &Request<'_>,
        head: String,
        now: Instant,
        deadline: Instant,
    ) -> Result<(), ActError> {
        let (shared, caller) = (self.shared, self.caller);
        let unreadable = |problem: String| {
            shared.counters.refuse(code::INVALID_MESSAGE, Some(caller.addr), &problem);
            ActError::InvalidMessage(format!("`act` cannot be read: {problem}"))
        };
        let fields = request.message().map_err(unreadable)?;
        let metadata = request.metadata(&fields).map_err(unreadable)?;
        let action = match shared.is_open_to_others(&fields) {
            true => shared.actions.find(&fields, &metadata.passed),
            false => None,
        };
        let not_found = || ActError::NotFound { message: fields.shown() };
        let (own, action) = action.ok_or_else(not_found)?;
        let message = fields.without_directives();
        let reservation = Reservation::take(&shared.budget, message.len()).ok_or_else(|| {
            shared.counters.refuse(code::OVERLOADED, Some(caller.addr), &NO_MEMORY);
            shared.overloaded()
        })?;
        let key = shared.answers.key(&request.envelope.key(caller.id));
        if shared.answers.is_repeated(key, &caller.outbox) {
            return Ok(());
        }
        caller.begin();
        let job = Job {
            key,
            head,
            sync: request.sync,
            now,
            deadline,
            action,
            message: message.into(),
            context: Context::new(metadata, deadline, own, &shared.pool),
            caller: Arc::downgrade(caller),
            pending: Pending::begin(shared),
            reservation,
        };
        shared.pool.run(move |may_run| job.run(may_run));
        Ok(())
    }

    /// Refuses a line. The answer has its id, if that is known.
    fn refuse(&self, envelope: &Envelope<'_>, code: &'static str, problem: &str) {
        self.shared.counters.refuse(code, Some(self.caller.addr), &problem);
        self.answer_refused(envelope, code, problem);
    }

    fn answer_refused(&self, envelope: &Envelope<'_>, code: &str, problem: &str) {
        let now = self.shared.milliseconds(sync::now());
        let head = envelope.head(&self.shared.instance, now);
        self.caller.outbox.send_or_close(&seneca::refusal(&head, now, code, problem));
    }

    /// Refuses a line of which only the beginning was kept.
    fn refuse_beginning(&self, line: &[u8], why: LineRefused) {
        let envelope = Envelope::of_beginning(line);
        if why == LineRefused::NoMemory {
            return self.refuse(&envelope, code::OVERLOADED, NO_MEMORY);
        }
        let limit = self.shared.config.line_bytes;
        let problem = format!("it is longer than {limit} bytes (`line_bytes`)");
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

/// A request that waits for a thread, with its message as text.
struct Job {
    key: Key,
    head: String,
    sync: bool,
    now: Instant,
    deadline: Instant,
    action: Arc<Action>,
    message: String,
    context: Context,
    /// Weak, so that a closed connection frees its descriptor.
    caller: Weak<Caller>,
    pending: Pending,
    /// The part of the memory budget that the message takes.
    reservation: Reservation,
}

impl Job {
    fn run(mut self, may_run: bool) {
        let shared = self.pending.shared.clone();
        let not_run = if !may_run {
            Some(shared.overloaded())
        } else if sync::now() > self.deadline {
            count(&shared.counters.requests_expired);
            Some(ActError::TimedOut { after: self.deadline - self.now })
        } else {
            let bytes = self.message.len() + (self.action.parsed_bytes)(&self.message);
            (!self.reservation.resize(bytes, BUDGET_TIMEOUT)).then(|| {
                shared.counters.refuse(code::OVERLOADED, None, &NO_MEMORY);
                shared.overloaded()
            })
        };
        let was_run = not_run.is_none();
        let outcome =
            not_run.map_or_else(|| self.action.run(&self.message, self.context.clone()), Err);
        if outcome.is_err() {
            count(&shared.counters.request_errors);
        }
        let sent = sync::now();
        shared.counters.request_time.add(sent - self.now);
        let mut answer = Vec::new();
        if self.sync {
            answer = seneca::answer(&self.head, shared.milliseconds(sent), &outcome);
            let limit = shared.config.line_bytes;
            if answer.len() > limit + 1 {
                let error = ActError::InvalidResult(format!(
                    "it has {} bytes, but the limit is {limit}; \
                     split it, or raise `line_bytes` on both nodes",
                    answer.len() - 1
                ));
                answer = seneca::answer(&self.head, shared.milliseconds(sent), &Err(error));
            }
        }
        let answer = Arc::new(answer);
        // Store the answer before sending it, so that a repeated request finds it.
        shared.answers.finish(self.key, &answer, was_run);
        let Some(caller) = self.caller.upgrade() else { return };
        // `sent` has passed, so this does not wait.
        if self.sync && caller.outbox.send(&answer, sent) == Err(Unsent::Full) {
            let bytes = self.message.len() + answer.len();
            if !may_run && shared.is_closed() {
                // The service was closed, usually by this thread. Do not wait for a slow reader.
                caller.outbox.send_or_close_by(&answer, sent);
            } else if may_run && self.reservation.resize(bytes, Duration::ZERO) {
                // There is memory for this answer, so other handlers may run meanwhile.
                shared.pool.wait(|| caller.outbox.send_or_close(&answer));
            } else {
                caller.outbox.send_or_close(&answer);
            }
        }
        caller.finish();
    }
}

/// Estimates how long the requests of a connection were on their way.
///
/// For each request, it computes the difference between the time of arrival here and the time at
/// which the caller sent it, by the caller's clock. The clocks of two hosts can differ by any
/// amount, but they run at nearly the same speed. So the smallest difference is that of the fastest
/// request, and a larger one is a delay.
///
/// Only the last minutes count, because a clock that is slightly too fast would otherwise make
/// requests look late after some days.
#[derive(Debug, Default)]
pub(crate) struct ClockOffset {
    /// The start of the current period, and the smallest difference in this and in the previous
    /// one, in milliseconds.
    period: Option<(Instant, f64, f64)>,
}

impl ClockOffset {
    const PERIOD: Duration = Duration::from_secs(60);

    /// Returns how much longer a request took than the fastest one. `sent` and `received` are the
    /// clocks of the caller and of this program, in milliseconds.
    fn delay(&mut self, now: Instant, sent: f64, received: f64) -> Duration {
        let offset = received - sent;
        let (since, current, previous) = self.period.unwrap_or((now, offset, offset));
        let fastest = current.min(previous);
        self.period = Some(match now.saturating_duration_since(since) < Self::PERIOD {
            true => (since, current.min(offset), previous),
            false => (now, offset, current),
        });
        Duration::try_from_secs_f64((offset - fastest).max(0.0) / 1_000.0).unwrap_or(Duration::ZERO)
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

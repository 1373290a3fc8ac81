//! Checks incoming requests against the pins, runs them on a pool, and sends the answers.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use log::Level;
use serde_json::Value;

use crate::actions::queue::gone_before;
use crate::actions::{Action, Delivery, Target};
use crate::answers::Key;
use crate::config::LONGEST;
use crate::context::{Context, Metadata};
use crate::error::{ActError, code};
use crate::handling::{Assignment, Received};
use crate::local::{self, LocalCall, Origin, Timing};
use crate::logging::log_limited;
use crate::net::budget::Reservation;
use crate::net::encryption::{Protection, Refused};
use crate::net::handshake::{self, Handshake};
use crate::net::lines::{BUDGET_TIMEOUT, Ending, Line, Lines};
use crate::net::outbox::Unsent;
use crate::net::pieces::LineRefused;
use crate::pool::{Admission, Task};
use crate::routing::{Constraints, Destination};
use crate::runtime::Runtime;
use crate::seneca::{self, Envelope, Mode, Outcome, Request};
use crate::server::ServerKind;
use crate::server::caller::{Caller, Stage};
use crate::server::receivers::Receivers;
use crate::stats::count;
use crate::sync::{self, Ordering};
use crate::work::{Cause, Need, Permit, Role};

/// How long an outdated connection stays open after its caller has been asked to reconnect. Closing
/// it at once would let a key rotation cut off the calls in progress.
const LEAVING_TIME: Duration = Duration::from_secs(5);

/// Enough for the part of an answer that is neither its head nor its result.
const TAIL_BYTES: usize = 64;

const NO_MEMORY: &str = "waiting messages use the whole memory budget (`service.buffered_bytes`)";
const STOPPING: &str = "the service is stopping, and the sender doesn't wait for an answer; stop \
                        the sender first, or have it make calls";

/// The connection's key was removed, or the connection is plain although encryption is now
/// required.
const KEYS_CHANGED: Refused =
    Refused { reason: "keys_changed", problem: "the keys have changed; open another connection" };
/// A handler's own calls would have to wait for the join.
const JOINING: Refused =
    Refused { reason: code::NOT_JOINED, problem: "this member is still joining" };
const LATE: Refused =
    Refused { reason: seneca::LATE_REQUEST, problem: "the request arrived after its deadline" };
const WRONG_RECEIVER: Refused = Refused {
    reason: seneca::WRONG_RECEIVER,
    problem: "the request is meant for another member; if this persists, check that no two \
              members advertise the same address (`service.advertise`)",
};

/// Reads the requests of a connection, and queues them for handlers.
pub(crate) struct Requests<'a> {
    caller: &'a Arc<Caller>,
    runtime: &'a Arc<Runtime>,
    /// When the connection's clock started, in milliseconds since 1970.
    started: u64,
    /// This member's `receiver` as JSON, cached so that we needn't ask the node every time.
    known_receiver: String,
    protection: Protection,
    /// The keyring version that `protection` was checked against.
    version: u64,
    /// When the keyring stopped accepting `protection`.
    outdated_since: Option<Instant>,
}

/// Why a request wasn't queued.
struct Refusal {
    error: ActError,
    /// The actions that it was for, if that is known.
    targets: Vec<Target>,
}

impl From<ActError> for Refusal {
    fn from(error: ActError) -> Refusal {
        Refusal { error, targets: Vec::new() }
    }
}

impl<'a> Requests<'a> {
    /// Serves a connection until it closes.
    pub(crate) fn serve(
        handshake: Handshake,
        caller: &'a Arc<Caller>,
        runtime: &'a Arc<Runtime>,
        kind: ServerKind,
    ) {
        let Handshake { protection, version, started, .. } = handshake;
        let mut requests = Requests {
            caller,
            runtime,
            started: runtime.milliseconds(started),
            known_receiver: String::new(),
            protection,
            version,
            outdated_since: None,
        };
        let budget = if protection == Protection::Plain {
            caller.outbox.reduce_allowance();
            &runtime.plain_budget
        } else {
            &runtime.budget
        };
        if handshake.is_with_node {
            caller.outbox.split_long_lines();
        }
        let config = &runtime.config;
        let mut lines = Lines::new(handshake, config, budget);
        match requests.read_all(&mut lines, kind) {
            // The caller may have closed only its sending side.
            Ending::Closed => {}
            Ending::Broken(error) => {
                if !caller.is_idle() {
                    log_limited!(
                        Level::Debug,
                        caller.addr.ip(),
                        "the connection from {} broke with calls in progress: {error}",
                        caller.addr
                    );
                }
                return;
            }
            Ending::Unauthentic(error) => {
                runtime.counters.refuse(handshake::UNAUTHENTIC, Some(caller.addr), &error);
                return;
            }
            Ending::TooSlow => {
                let problem = format!("the limit is {:?}", config.line_time);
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
            if self.runtime.is_closed() && self.caller.outbox.is_closed() {
                continue;
            }
            let now = sync::now();
            if kind == ServerKind::Cluster {
                self.check_keys(now);
            }
            if self.outdated_since.is_some_and(|since| now - since > LEAVING_TIME) {
                return Ending::Closed;
            }
            if let Line::Whole(_) = line {
                self.caller.reach(Stage::Established, self.runtime.milliseconds(now));
            }
            match line {
                Line::None => {}
                Line::Beginning(line, why) => self.refuse_beginning(line, why),
                Line::Whole(line) => match Request::read(line, &self.runtime.instance) {
                    Ok(request) if kind == ServerKind::Plain => {
                        self.handle(&request.of_outsider(), now);
                    }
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
        let version = self.runtime.keys.version();
        if version != self.version {
            self.version = version;
            if self.outdated_since.is_none() && !self.runtime.keys.accepts(self.protection) {
                self.outdated_since = Some(now);
                let line = please_reconnect(self.runtime, KEYS_CHANGED.problem);
                self.caller.outbox.send_or_close(&line);
            }
        }
    }

    /// Queues a request, or answers it with an error.
    fn handle(&mut self, request: &Request<'_>, now: Instant) {
        let runtime = self.runtime;
        let received = runtime.milliseconds(now);
        let started = self.started;
        let head = || {
            let mut head = request.envelope.head(&runtime.instance, received);
            if request.deadline.is_some() {
                seneca::add_clock_start(&mut head, started);
            }
            head
        };
        let deadline = match self.admit(request, received) {
            Ok(time_left) => now + time_left,
            Err(Refused { reason, problem }) => {
                if request.sync {
                    let line = seneca::refusal(&head(), received, reason, problem);
                    self.caller.outbox.send_or_close(&line);
                }
                return;
            }
        };
        runtime.counters.has_had_callers.store(true, Ordering::Relaxed);
        if let Err(Refusal { error, targets }) = self.queue(request, head(), now, deadline) {
            Received::refuse(runtime, now, targets);
            if request.sync {
                let now = runtime.milliseconds(sync::now());
                self.caller.outbox.send_or_close(&seneca::answer(&head(), now, &Err(error)));
            }
        }
    }

    /// Checks that a request may run here and now, and returns how much time it has left.
    fn admit(&mut self, request: &Request<'_>, received: u64) -> Result<Duration, Refused> {
        let counters = &self.runtime.counters;
        let addr = self.caller.addr;
        let report = |why: Refused| counters.refuse(why.reason, Some(addr), &why.problem);
        if self.outdated_since.is_some() {
            report(KEYS_CHANGED);
            return Err(Refused { reason: code::RECONNECT, ..KEYS_CHANGED });
        }
        if request.receiver.is_some_and(|receiver| !self.is_this_member(receiver)) {
            report(WRONG_RECEIVER);
            return Err(WRONG_RECEIVER);
        }
        if request.unless_joining && self.runtime.why_not_joined().is_some() {
            return Err(JOINING);
        }
        let timeout = request.timeout.unwrap_or(self.runtime.config.timeout).min(LONGEST);
        let Some(deadline) = request.deadline else { return Ok(timeout) };
        // Round up, because `received` was rounded down.
        let clock = received.saturating_sub(self.started) + 1;
        if deadline > clock {
            return Ok(timeout.min(Duration::from_millis(deadline - clock)));
        }
        // With a deadline of zero, the caller is merely asking for our clock.
        if deadline > 0 {
            Received::refuse(self.runtime, sync::now(), Vec::new());
            count(&counters.requests_expired);
            let late = clock - deadline;
            counters.refuse(
                LATE.reason,
                Some(addr),
                &format_args!("{}, by {late} ms", LATE.problem),
            );
        }
        Err(LATE)
    }

    fn is_this_member(&mut self, receiver: &str) -> bool {
        if receiver == self.known_receiver {
            return true;
        }
        let node = &self.runtime.node;
        let own = seneca::receiver(&node.cluster(), &node.name(), node.addr());
        let named = serde_json::from_str::<[String; 3]>(receiver).map(Value::from);
        self.known_receiver = own.to_string();
        named.is_ok_and(|named| named == own)
    }

    /// Queues a request for a handler, unless it was answered before.
    fn queue(
        &self,
        request: &Request<'_>,
        head: String,
        now: Instant,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let runtime = self.runtime;
        let caller = self.caller;
        let unreadable = |problem: String| {
            runtime.counters.refuse(code::INVALID_MESSAGE, Some(caller.addr), &problem);
            ActError::invalid_message(format!("`act` cannot be read: {problem}"))
        };
        let fields = request.message().map_err(unreadable)?;
        let chosen = request.chosen().map_err(unreadable)?;
        let mut budget = &runtime.budget;
        if caller.kind == ServerKind::Plain {
            // Outsiders cannot use up the members' memory.
            budget = &runtime.plain_budget;
        }
        let mut metadata = request.metadata(&fields, budget).map_err(unreadable)?;
        let fields = fields.with_pattern_keys(metadata.pattern_keys.clone());
        metadata.is_routed = chosen.is_some();
        let pins = runtime.config.pins.iter();
        metadata.pins = pins.filter(|pin| pin.matches_fields(&fields)).cloned().collect();
        let not_found = || ActError::not_found(fields.shown());
        let protected = request.protected().map_err(unreadable)?;
        let constraints = Constraints {
            destination: Destination::Incoming { chosen: chosen.as_ref() },
            is_exact: metadata.is_exact,
            as_fallback: request.as_fallback && metadata.is_routed,
            is_for_observers: protected.is_none(),
            passed: &metadata.passed,
            ..Constraints::default()
        };
        let Receivers { action, targets, refusals } = if request.mode.is_for_all() {
            Receivers::all(runtime, &fields, &constraints, protected.unwrap_or_default())?
        } else {
            Receivers::one(runtime, &fields, &constraints)?
        };
        let cause = if request.sync { Cause::New } else { Cause::Unconfirmed };
        if cause != Cause::New || request.mode.is_for_all() {
            metadata.need = Need::Certain;
        }
        let Some(permit) = runtime.work.admit(Role::Provider, cause) else {
            if !request.sync {
                runtime.counters.refuse("message_dropped", Some(caller.addr), &STOPPING);
            }
            let error = if metadata.is_routed {
                ActError::vacant()
            } else if request.receiver.is_some() {
                // A member gets the same error as if it had already heard of the withdrawal.
                not_found()
            } else {
                gone_before().into_error()
            };
            return Err(Refusal { error, targets });
        };
        let message = fields.without_directives();
        let bytes = head.len() + message.len() + metadata.bytes();
        let Some(reservation) = Reservation::take(budget, bytes) else {
            remove_expired(runtime);
            runtime.counters.refuse(code::OVERLOADED, Some(caller.addr), &NO_MEMORY);
            return Err(Refusal { error: runtime.overloaded(), targets });
        };
        let key = runtime.answers.key(&request.envelope.key(caller.id));
        if runtime.answers.is_repeated(key, &caller.outbox) {
            return Ok(());
        }
        let tally = Received::new(runtime, now);
        let assignments = Assignment::all(runtime, targets, Some(&tally));
        caller.begin(|| remove_expired(runtime));
        let pool = if request.mode == Mode::Act { &action.pool } else { &action.waiters }.clone();
        let job = Job {
            key,
            head,
            sync: request.sync,
            received: now,
            deadline,
            action,
            message: message.into(),
            mode: request.mode,
            assignments,
            refusals,
            metadata,
            caller: Arc::downgrade(caller),
            runtime: runtime.clone(),
            permit,
            bytes,
            reservation,
        };
        let need = job.metadata.need;
        let mut task = Task::new(deadline, bytes, move |admission| job.run(admission, tally));
        task.need = need;
        pool.run(task);
        Ok(())
    }

    /// Refuses a line, echoing its ID if it is known.
    fn refuse(&self, envelope: &Envelope<'_>, code: &'static str, problem: &str) {
        self.runtime.counters.refuse(code, Some(self.caller.addr), &problem);
        let now = self.runtime.milliseconds(sync::now());
        let head = envelope.head(&self.runtime.instance, now);
        self.caller.outbox.send_or_close(&seneca::refusal(&head, now, code, problem));
    }

    /// Refuses a truncated line.
    fn refuse_beginning(&self, line: &[u8], why: LineRefused) {
        let envelope = Envelope::of_beginning(line);
        if why == LineRefused::NoMemory {
            remove_expired(self.runtime);
            self.refuse(&envelope, code::OVERLOADED, NO_MEMORY);
            return;
        }
        let limit = self.runtime.config.message_bytes;
        let problem = format!("it is longer than {limit} bytes (`service.message_bytes`)");
        self.runtime.counters.refuse(code::LINE_TOO_LONG, Some(self.caller.addr), &problem);
        let now = self.runtime.milliseconds(sync::now());
        let head = envelope.head(&self.runtime.instance, now);
        self.caller.outbox.send_or_close(&seneca::too_long(&head, now, limit));
    }
}

/// Returns a line that asks a caller to send its next requests over another connection.
pub(crate) fn please_reconnect(runtime: &Runtime, problem: &str) -> Vec<u8> {
    let now = runtime.milliseconds(sync::now());
    let head = Envelope::default().head(&runtime.instance, now);
    seneca::refusal(&head, now, code::RECONNECT, problem)
}

/// Drops the calls that have expired behind hung handlers. A pool only does so when it gets another
/// call, and without memory or room on its connection, no call gets that far.
fn remove_expired(runtime: &Runtime) {
    for pool in runtime.pools.all() {
        pool.remove_expired();
    }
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
    assignments: Vec<Assignment>,
    /// See [`Receivers::refusals`].
    refusals: Vec<ActError>,
    metadata: Metadata,
    /// Weak, so that a closed connection frees its descriptor.
    caller: Weak<Caller>,
    runtime: Arc<Runtime>,
    permit: Permit,
    /// The memory that the request takes until it is parsed.
    bytes: usize,
    /// The part of the memory budget that the request takes.
    reservation: Reservation,
}

impl Job {
    fn run(mut self, admission: Admission, tally: Arc<Received>) {
        let runtime = self.runtime.clone();
        let timing =
            Timing { queued: self.received, dequeued: sync::now(), deadline: self.deadline };
        let has_handler = !self.assignments.is_empty();
        let ready = self.prepare(admission, &runtime);
        let was_run = ready.is_ok();
        let mut outcome = ready.and_then(|()| self.deliver(&runtime));
        // If the call was handed to other threads, those log it and say how it has ended.
        if let Some(own) = self.assignments.first() {
            timing.log(admission, &own.target.pattern, &runtime);
        }
        let finished = sync::now();
        let answer =
            if self.sync { self.answer(&mut outcome, finished, &runtime) } else { Vec::new() };
        let is_late = self.sync && finished >= self.deadline;
        self.count(tally, outcome.is_ok() && has_handler && !is_late);
        let answer = Arc::new(answer);
        // Store the answer before sending it, so that a repeated request finds it.
        runtime.answers.finish(self.key, &answer, was_run);
        let Some(caller) = self.caller.upgrade() else { return };
        if self.sync {
            // `finished` has passed, so this does not wait.
            let sent = caller.outbox.send(&answer, finished);
            if sent == Err(Unsent::Full) {
                self.send_to_slow_reader(&caller, &answer, admission, &runtime);
            }
        }
        caller.finish();
    }

    fn count(&mut self, tally: Arc<Received>, has_succeeded: bool) {
        let assignments = std::mem::take(&mut self.assignments);
        if has_succeeded {
            return;
        }
        tally.fail();
        for assignment in assignments {
            assignment.handling.fail();
        }
    }

    fn deliver(&mut self, runtime: &Arc<Runtime>) -> Outcome {
        let metadata = std::mem::take(&mut self.metadata);
        if let (Mode::Act, [Assignment { target, .. }]) = (self.mode, self.assignments.as_slice()) {
            let pattern = target.pattern.clone();
            return target.run(Delivery {
                caller: None,
                need: metadata.need,
                message: &self.message,
                context: &Context::new(
                    self.message.clone(),
                    metadata,
                    self.deadline,
                    pattern,
                    &self.action.pool,
                    &runtime.work,
                ),
                accept_by: self.deadline,
                on_accepted: &mut || {},
            });
        }
        // The handlers run on other threads, and may keep running after we answer.
        let call = LocalCall {
            runtime,
            permit: &self.permit,
            message: &self.message,
            metadata: &metadata,
            mode: self.mode,
            timeout: self.deadline - self.received,
            deadline: self.deadline,
            caller: None,
            origin: Origin::Remote { _memory: Arc::new(self.reservation.split_off()) },
        };
        let assignments = std::mem::take(&mut self.assignments);
        let refusals = std::mem::take(&mut self.refusals);
        let mut started: Vec<_> = assignments.into_iter().map(|it| call.start(it)).collect();
        self.action.waiters.wait(|| {
            if self.mode == Mode::Tell
                && let Some(only) = started.pop()
            {
                return only.wait();
            }
            let room = runtime.config.message_bytes.saturating_sub(self.head.len() + TAIL_BYTES);
            let mut outcomes = local::wait_for_all(started);
            outcomes.extend(refusals.into_iter().map(Err));
            Ok(seneca::write_outcomes(&outcomes, room))
        })
    }

    /// Checks that the handler should run, and reserves the memory for its parsed message.
    fn prepare(&mut self, admission: Admission, runtime: &Runtime) -> Result<(), ActError> {
        if admission == Admission::Refused {
            return Err(runtime.overloaded());
        }
        if admission == Admission::Withdrawn {
            return Err(gone_before().into_error());
        }
        if admission == Admission::Granted {
            let parsed_bytes = self.action.parsed_bytes;
            let custom = self.metadata.custom.as_deref().unwrap_or_default();
            let bytes = self.bytes + parsed_bytes(&self.message) + parsed_bytes(custom);
            if !self.reservation.resize(bytes, BUDGET_TIMEOUT) {
                remove_expired(runtime);
                runtime.counters.refuse(code::OVERLOADED, None, &NO_MEMORY);
                return Err(runtime.overloaded());
            }
        }
        // Waiting for memory takes time, so this check comes last.
        if sync::now() >= self.deadline {
            count(&runtime.counters.requests_expired);
            return Err(ActError::TimedOut { after: self.deadline - self.received });
        }
        Ok(())
    }

    /// Returns the line with the outcome, after replacing one that is too long to send.
    fn answer(&self, outcome: &mut Outcome, now: Instant, runtime: &Runtime) -> Vec<u8> {
        let now = runtime.milliseconds(now);
        let answer = seneca::answer(&self.head, now, outcome);
        // The newline doesn't count.
        let len = answer.len() - 1;
        let limit = runtime.config.message_bytes;
        if len <= limit {
            return answer;
        }
        let problem = format!(
            "it is {len} bytes long (the limit is {limit}); split it, or raise \
             `service.message_bytes` on both nodes"
        );
        let action = self
            .assignments
            .first()
            .map_or("a call to all".into(), |it| it.target.pattern.to_string());
        log_limited!(Level::Warn, action, "cannot send the result of {action}: {problem}");
        *outcome = Err(ActError::invalid_result(problem));
        seneca::answer(&self.head, now, outcome)
    }

    fn send_to_slow_reader(
        &mut self,
        caller: &Caller,
        answer: &[u8],
        admission: Admission,
        runtime: &Runtime,
    ) {
        let bytes = self.bytes + answer.len();
        let is_closing = admission == Admission::Refused && runtime.is_closed();
        if is_closing || matches!(admission, Admission::Expired | Admission::Withdrawn) {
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

//! Makes a call: runs a handler of this program, or sends the message to a provider. A call moves
//! to the next provider if the first one cannot take it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::Name;
use serde_json::Value;

use crate::actions::Action;
use crate::client::connection::{Mode, Reply};
use crate::client::provider::Provider;
use crate::context::{Context, Metadata};
use crate::error::ActError;
use crate::lock::Oneshot;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;
use crate::pool::Admission;
use crate::seneca::json::Fields;
use crate::seneca::{self, Outcome};
use crate::shared::{Pending, Shared};
use crate::stats::count;
use crate::sync;

/// The number of times that a call is repeated over a new connection to the same provider.
const RECONNECTIONS: usize = 16;
/// The number of connections that are opened at the same time, to send one message to all nodes.
const OPENING: usize = 64;

/// A call that is being made.
pub(crate) struct Attempt<'a> {
    pub(crate) shared: &'a Arc<Shared>,
    /// The message: a JSON object without directives.
    pub(crate) message: Arc<str>,
    pub(crate) metadata: Metadata,
    /// The context of the handler that makes the call, if any.
    pub(crate) context: Option<Context>,
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
    pub(crate) mode: Mode,
    pub(crate) idempotent: bool,
    pub(crate) shard: Option<Vec<u8>>,
    /// The only node that may run the action.
    pub(crate) to: Option<Name>,
    /// The result if no node has the action.
    pub(crate) default: Option<Value>,
}

/// The place where an action runs: this program or a provider.
enum Place {
    Local(Pattern, Arc<Action>),
    Remote(Arc<Provider>),
}

/// A place that may get a sharded call.
struct Candidate {
    place: Place,
    /// `false` for a provider in backoff.
    is_ready: bool,
    /// The rendezvous hash of the place's name and the shard key.
    weight: u64,
}

/// The providers that were tried.
#[derive(Default)]
struct Tried {
    /// The addresses that must not be tried again.
    excluded: Vec<String>,
    /// The addresses whose connection broke, perhaps due to a restart. They are tried once more if
    /// there are no others.
    broken: Vec<String>,
    /// Whether this program has refused the call.
    is_refused_here: bool,
    /// The addresses that failed, each with its reason.
    problems: Vec<(String, String)>,
    reconnections: usize,
    /// The last connection that was lost after the message had been sent.
    lost: Option<ActError>,
    /// The most specific refusal.
    refused: Option<ActError>,
}

impl Attempt<'_> {
    pub(crate) fn make(&self) -> Outcome {
        self.within_service(|fields| self.try_all(fields))
    }

    /// Sends the message to every node that has an action for it. Returns their number.
    pub(crate) fn tell_all(&self) -> Result<usize, ActError> {
        self.within_service(|fields| self.send_to_all(fields))
    }

    fn within_service<R>(
        &self,
        call: impl FnOnce(&Fields<'_>) -> Result<R, ActError>,
    ) -> Result<R, ActError> {
        let shared = self.shared;
        if shared.is_closed() {
            return Err(ActError::Stopped);
        }
        let _under_way = Pending::begin(shared);
        let fields = Fields::read(&self.message).map_err(ActError::InvalidMessage)?;
        match call(&fields) {
            // The service was closed during the call, and that caused the error.
            Err(
                ActError::NotFound { .. }
                | ActError::Unreachable { .. }
                | ActError::Overloaded { .. },
            ) if shared.is_closed() => Err(ActError::Stopped),
            outcome => outcome,
        }
    }

    /// Tries one place after another, until one of them takes the call.
    fn try_all(&self, fields: &Fields<'_>) -> Outcome {
        let mut tried = Tried::default();
        let mut is_failover = false;
        while let Some(place) = self.next_place(fields, &tried) {
            if is_failover {
                count(&self.shared.counters.failovers);
            }
            match place {
                Place::Local(own, action) => match self.run_local(own, action) {
                    Err(error) if seneca::is_not_run(&error) => tried.refused_here(error),
                    outcome => return outcome,
                },
                Place::Remote(provider) => {
                    if let Some(result) = self.try_provider(fields, &provider, &mut tried)? {
                        return Ok(result);
                    }
                }
            }
            if sync::now() >= self.deadline {
                return Err(ActError::TimedOut { after: self.timeout });
            }
            is_failover = true;
        }
        let error = tried.conclude(fields);
        if let ActError::NotFound { .. } = error
            && let Some(default) = &self.default
            && self.mode == Mode::Ask
        {
            return Ok(default.to_string());
        }
        Err(error)
    }

    fn send_to_all(&self, fields: &Fields<'_>) -> Result<usize, ActError> {
        let mut tried = Tried::default();
        let mut reached = 0;
        if let Some((own, action)) = self.own_action(fields) {
            match self.run_local(own, action) {
                Ok(_) => reached += 1,
                Err(error) => tried.refused_here(error),
            }
        }
        for providers in self.shared.directory.all(fields).chunks(OPENING) {
            for provider in providers {
                // The connections open at the same time.
                provider.prepare();
            }
            for provider in providers {
                if self.tell_provider(fields, provider, &mut tried) {
                    reached += 1;
                }
            }
        }
        if reached == 0 {
            return Err(tried.conclude(fields));
        }
        for (addr, problem) in &tried.problems {
            log::debug!("a message to all nodes did not reach {addr}: {problem}");
        }
        Ok(reached)
    }

    /// Sends a message that is meant for all nodes to one of them. Returns whether it was sent.
    fn tell_provider(
        &self,
        fields: &Fields<'_>,
        provider: &Arc<Provider>,
        tried: &mut Tried,
    ) -> bool {
        let mut sent = self.try_provider(fields, provider, tried);
        // An idle connection may have broken.
        let may_retry = matches!(sent, Ok(None)) && !tried.excluded.contains(&provider.addr);
        if may_retry {
            sent = self.try_provider(fields, provider, tried);
        }
        match sent {
            Ok(result) => result.is_some(),
            Err(error) => {
                tried.problems.push((provider.addr.clone(), error.to_string()));
                tried.note_refusal(error);
                false
            }
        }
    }

    /// Finds the action of this program for the message, except those that have passed it on.
    fn own_action(&self, fields: &Fields<'_>) -> Option<(Pattern, Arc<Action>)> {
        let Metadata { passed, passed_here, .. } = &self.metadata;
        let skipped = [passed.as_slice(), passed_here.as_slice()].concat();
        self.shared.actions.find(fields, &skipped)
    }

    /// Returns the next place to try. Providers whose connection broke come last.
    fn next_place(&self, fields: &Fields<'_>, tried: &Tried) -> Option<Place> {
        let all_tried = [tried.excluded.as_slice(), tried.broken.as_slice()].concat();
        self.place(fields, tried, &all_tried).or_else(|| self.place(fields, tried, &tried.excluded))
    }

    fn place(&self, fields: &Fields<'_>, tried: &Tried, excluded: &[String]) -> Option<Place> {
        if let Some(name) = &self.to {
            self.named_place(fields, name, tried, excluded)
        } else if let Some(key) = &self.shard {
            self.shard_place(fields, key, tried, excluded)
        } else {
            self.best_place(fields, tried, excluded)
        }
    }

    /// Returns the member with this name, if it has an action for the message.
    fn named_place(
        &self,
        fields: &Fields<'_>,
        name: &Name,
        tried: &Tried,
        excluded: &[String],
    ) -> Option<Place> {
        let peer = match name.as_addr() {
            Some(peer) => peer,
            None => self.shared.node.member(name.clone())?.peer,
        };
        if peer == self.shared.node.addr() {
            let (own, action) = self.own_action(fields)?;
            return tried.local_place(own, action);
        }
        let provider = self.shared.directory.at(peer, fields)?;
        if excluded.contains(&provider.addr) {
            return None;
        }
        Some(Place::Remote(provider))
    }

    /// Returns a place that has the most specific pattern for the message.
    fn best_place(&self, fields: &Fields<'_>, tried: &Tried, excluded: &[String]) -> Option<Place> {
        if let Some((own, action)) = self.own_action(fields)
            && !self.prefers_provider(fields, &own, tried)
        {
            return tried.local_place(own, action);
        }
        self.shared.directory.choose(fields, &self.metadata.passed, excluded).map(Place::Remote)
    }

    /// Returns whether the call goes to another node although this program has the action `own`.
    fn prefers_provider(&self, fields: &Fields<'_>, own: &Pattern, tried: &Tried) -> bool {
        let Some((theirs, _)) = self.shared.directory.offers(fields, &self.metadata.passed) else {
            return false;
        };
        // With `pins`, other nodes may know the same action by another pattern.
        let is_same_action = theirs == *own || self.shared.offered_as(own).contains(&theirs);
        if is_same_action { tried.is_refused_here } else { is_better(&theirs, own, fields) }
    }

    /// Returns the place with the highest weight for the key. Providers in backoff are used only if
    /// there are no others.
    fn shard_place(
        &self,
        fields: &Fields<'_>,
        key: &[u8],
        tried: &Tried,
        excluded: &[String],
    ) -> Option<Place> {
        let here = self.own_action(fields);
        let offers = self.shared.directory.offers(fields, &self.metadata.passed);
        let Some((theirs, providers)) = offers else {
            let (own, action) = here?;
            return tried.local_place(own, action);
        };
        let now = sync::now();
        let mut candidates = Vec::new();
        for provider in providers {
            if !excluded.contains(&provider.addr) {
                candidates.push(Candidate {
                    is_ready: provider.backoff(now).is_zero(),
                    weight: provider.name.weight(key),
                    place: Place::Remote(provider),
                });
            }
        }
        // All nodes must choose the same place for a key, so an action of this program is a
        // candidate only if other nodes can call it.
        if let Some((own, action)) = here
            && self.shared.addr.is_some()
            && let Some(ours) = self.offered(fields, &own)
        {
            if ours != theirs && is_better(&ours, &theirs, fields) {
                return tried.local_place(own, action);
            }
            if ours == theirs
                && let Some(place) = tried.local_place(own, action)
            {
                let weight = self.shared.node.name().weight(key);
                candidates.push(Candidate { place, is_ready: true, weight });
            }
        }
        let best = candidates.into_iter().max_by_key(|it| (it.is_ready, it.weight))?;
        Some(best.place)
    }

    /// Returns the pattern by which other nodes would send this message to the action `own`.
    fn offered(&self, fields: &Fields<'_>, own: &Pattern) -> Option<Pattern> {
        let offered = self
            .shared
            .offered_as(own)
            .into_iter()
            .filter(|pattern| pattern.matches_fields(fields));
        offered.reduce(|best, other| if is_better(&other, &best, fields) { other } else { best })
    }

    /// Sends the call to a provider. Returns `None` if another provider should be tried.
    fn try_provider(
        &self,
        fields: &Fields<'_>,
        provider: &Arc<Provider>,
        tried: &mut Tried,
    ) -> Result<Option<String>, ActError> {
        let addr = provider.addr.clone();
        let call = || provider.call(self.deadline, self.mode, self.idempotent, || self.request());
        match self.wait(call) {
            Reply::Result(result) => return Ok(Some(result)),
            Reply::Error(error) => {
                let is_not_run = error.is_not_run(fields);
                let may_fail_over = is_not_run || (self.idempotent && error.may_be_repeated());
                let error = error.into_error(is_not_run, &addr, self.timeout, self.message.len());
                if !may_fail_over {
                    return Err(error);
                }
                tried.refused(addr, error);
            }
            Reply::Dropped(problem) => return Err(ActError::InvalidResult(problem.to_owned())),
            Reply::TooLong(len) => {
                let limit = self.shared.config.line_bytes;
                return Err(ActError::MessageTooLarge { len, limit });
            }
            Reply::TimedOut | Reply::Silence => {
                return Err(ActError::TimedOut { after: self.timeout });
            }
            Reply::Lost(problem) => {
                let lost =
                    ActError::ConnectionLost { addr: addr.clone(), problem: problem.clone() };
                if !self.idempotent {
                    return Err(lost);
                }
                tried.lost = Some(lost);
                tried.broken(addr, problem);
            }
            Reply::Unreachable(problem) => tried.unreachable(addr, problem),
            Reply::NotSent(problem) => tried.broken(addr, problem),
            Reply::Reconnect => tried.reconnect(addr),
        }
        Ok(None)
    }

    /// Writes the request, with the time that is left now.
    fn request(&self) -> String {
        let now = sync::now();
        let time_left = match self.mode {
            Mode::Ask => self.deadline.saturating_duration_since(now),
            // The caller doesn't wait, so the provider gets the whole timeout, however long it took
            // to connect.
            Mode::Tell => self.timeout,
        };
        let sent = self.shared.milliseconds(now);
        let sync = self.mode == Mode::Ask;
        seneca::request(&self.shared.instance, sent, sync, time_left, &self.metadata, &self.message)
    }

    /// Waits for a result. If a handler makes the call, another handler may run meanwhile.
    fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        match &self.context {
            Some(context) => context.wait(wait),
            None => wait(),
        }
    }

    /// Runs a handler of this program on a thread of the pool, so that the call can time out.
    fn run_local(&self, own: Pattern, action: Arc<Action>) -> Outcome {
        let pool = &self.shared.pool;
        let deadline = self.deadline;
        let reply = Oneshot::new();
        let answer = reply.clone();
        let message = self.message.clone();
        let context = Context::new(self.metadata.clone(), deadline, own, pool);
        let pending = Pending::begin(self.shared);
        let task = move |admission| match admission {
            Admission::Refused => answer.give(Err(pending.shared.overloaded())),
            // After the deadline, the caller already has its error.
            Admission::Granted if sync::now() > deadline => {}
            Admission::Granted => answer.give(action.run(&message, context)),
        };
        if self.mode == Mode::Tell {
            pool.run(task);
            // The pool refuses work before `run` returns.
            return match reply.take() {
                Some(Err(error @ ActError::Overloaded { .. })) => Err(error),
                _ => Ok("null".to_owned()),
            };
        }
        // The caller counts as waiting before the task starts. Otherwise both would count as busy.
        let result = self.wait(|| {
            match self.context {
                Some(_) => pool.run_first(task),
                None => pool.run(task),
            }
            reply.wait_until(deadline)
        });
        result.unwrap_or(Err(ActError::TimedOut { after: self.timeout }))
    }
}

impl Tried {
    /// Returns this program as the place for the call, unless it has already refused the call.
    fn local_place(&self, own: Pattern, action: Arc<Action>) -> Option<Place> {
        if self.is_refused_here { None } else { Some(Place::Local(own, action)) }
    }

    fn unreachable(&mut self, addr: String, problem: String) {
        self.excluded.push(addr.clone());
        self.problems.push((addr, problem));
    }

    fn broken(&mut self, addr: String, problem: String) {
        if self.broken.contains(&addr) {
            self.excluded.push(addr.clone());
        } else {
            self.broken.push(addr.clone());
        }
        self.problems.push((addr, problem));
    }

    /// Allows the same provider to be tried over a new connection, up to a limit.
    fn reconnect(&mut self, addr: String) {
        self.reconnections += 1;
        if self.reconnections > RECONNECTIONS {
            self.broken(addr, "it keeps asking for a new connection".to_owned());
        }
    }

    fn refused_here(&mut self, error: ActError) {
        self.is_refused_here = true;
        self.note_refusal(error);
    }

    fn refused(&mut self, addr: String, error: ActError) {
        self.excluded.push(addr);
        self.note_refusal(error);
    }

    fn note_refusal(&mut self, error: ActError) {
        // "Overloaded" is more specific than "not found".
        if matches!(self.refused, None | Some(ActError::NotFound { .. })) {
            self.refused = Some(error);
        }
    }

    /// Returns the most specific error.
    fn conclude(self, fields: &Fields<'_>) -> ActError {
        if let Some(lost) = self.lost {
            return lost;
        }
        if let Some(refused) = self.refused
            && !matches!(refused, ActError::NotFound { .. })
        {
            return refused;
        }
        if !self.problems.is_empty() {
            return ActError::Unreachable { problems: self.problems };
        }
        ActError::NotFound { message: fields.shown() }
    }
}

/// Returns whether `one` takes precedence over `other` for a message that matches both.
fn is_better(one: &Pattern, other: &Pattern, message: &impl Compared) -> bool {
    let mut both = Matcher::new();
    both.insert(one.clone(), ());
    both.insert(other.clone(), ());
    both.find(message, &[]).is_some_and(|(found, ())| found == one)
}

//! Makes a call: runs a handler of this program, or sends the message to a provider. A call moves
//! to the next provider if the first one cannot take it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::Name;
use serde_json::Value;

use crate::client::connection::Reply;
use crate::client::provider::Provider;
use crate::context::{Context, Metadata};
use crate::error::ActError;
use crate::lock::Oneshot;
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;
use crate::seneca::json::Fields;
use crate::seneca::{self, Outcome};
use crate::server::actions::Action;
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
    problems: Vec<(String, String)>,
    reconnections: usize,
    lost: Option<ActError>,
    refused: Option<ActError>,
}

impl Attempt<'_> {
    pub(crate) fn make(&self, sync: bool) -> Outcome {
        self.within_service(|fields| self.try_all(fields, sync))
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
        match call(&Fields::read(&self.message).map_err(ActError::InvalidMessage)?) {
            // The service was closed during the call, and that caused the error.
            Err(
                ActError::NotFound { .. }
                | ActError::Unreachable { .. }
                | ActError::Overloaded { .. },
            ) if shared.is_closed() => Err(ActError::Stopped),
            outcome => outcome,
        }
    }

    fn try_all(&self, fields: &Fields<'_>, sync: bool) -> Outcome {
        let mut tried = Tried::default();
        let mut moves = false;
        while let Some(place) = self.next_place(fields, &tried) {
            if std::mem::replace(&mut moves, true) {
                count(&self.shared.counters.failovers);
            }
            let result = match place {
                Place::Local(own, action) => match self.run_local(own, action, sync) {
                    Err(error) if seneca::is_not_run(&error) => {
                        tried.refused_here(error);
                        None
                    }
                    outcome => return outcome,
                },
                Place::Remote(provider) => {
                    self.try_provider(fields, &provider, sync, &mut tried)?
                }
            };
            if let Some(result) = result {
                return Ok(result);
            }
            if sync::now() >= self.deadline {
                return Err(ActError::TimedOut { after: self.timeout });
            }
        }
        match (tried.conclude(fields), &self.default) {
            (ActError::NotFound { .. }, Some(default)) if sync => Ok(default.to_string()),
            (error, _) => Err(error),
        }
    }

    fn send_to_all(&self, fields: &Fields<'_>) -> Result<usize, ActError> {
        let mut tried = Tried::default();
        let mut reached = 0;
        if let Some((own, action)) = self.own_action(fields) {
            match self.run_local(own, action, false) {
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
                let mut sent = self.try_provider(fields, provider, false, &mut tried);
                // An idle connection may have broken.
                if matches!(sent, Ok(None)) && !tried.excluded.contains(&provider.addr) {
                    sent = self.try_provider(fields, provider, false, &mut tried);
                }
                match sent {
                    Ok(Some(_)) => reached += 1,
                    Ok(None) => {}
                    Err(error) => {
                        tried.problems.push((provider.addr.clone(), error.to_string()));
                        tried.note_refusal(error);
                    }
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

    /// Finds the action of this program for the message, except those that have passed it on.
    fn own_action(&self, fields: &Fields<'_>) -> Option<(Pattern, Arc<Action>)> {
        let Metadata { passed, passed_here, .. } = &self.metadata;
        self.shared.actions.find(fields, &[&**passed, &**passed_here].concat())
    }

    fn next_place(&self, fields: &Fields<'_>, tried: &Tried) -> Option<Place> {
        let untried = self.place(fields, tried, &[&*tried.excluded, &*tried.broken].concat());
        untried.or_else(|| self.place(fields, tried, &tried.excluded))
    }

    fn place(&self, fields: &Fields<'_>, tried: &Tried, excluded: &[String]) -> Option<Place> {
        let directory = &self.shared.directory;
        let here = self.own_action(fields);
        let local = |(own, action)| (!tried.is_refused_here).then_some(Place::Local(own, action));
        let select = |name: &Name| {
            name.as_peer().or_else(|| Some(self.shared.node.peer_info(name.clone())?.peer))
        };
        let to = match &self.to {
            Some(name) => Some(select(name)?),
            None => None,
        };
        match (to, &self.shard) {
            (Some(peer), _) if peer == self.shared.node.peer() => here.and_then(local),
            (Some(peer), _) => {
                let provider = directory.at(peer, fields);
                provider.filter(|there| !excluded.contains(&there.addr)).map(Place::Remote)
            }
            (None, Some(key)) => self.shard_place(fields, key, here, tried, excluded),
            (None, None) => {
                let there = || directory.choose(fields, &self.metadata.passed, excluded);
                let Some((own, action)) = here else { return there().map(Place::Remote) };
                let moves =
                    directory.offers(fields, &self.metadata.passed).is_some_and(|(pattern, _)| {
                        // If other nodes have the same action, prefer that of this program, unless
                        // it has refused the call. With `pins`, the others may know it by another
                        // pattern.
                        match pattern == own || self.shared.offered_as(&own).contains(&pattern) {
                            true => tried.is_refused_here,
                            false => is_better(&pattern, &own, fields),
                        }
                    });
                if moves { there().map(Place::Remote) } else { local((own, action)) }
            }
        }
    }

    /// Returns the place with the highest weight for the key. This program is a candidate if other
    /// nodes can call its action `here`. Providers in back-off are used only if there are no
    /// others.
    fn shard_place(
        &self,
        fields: &Fields<'_>,
        key: &[u8],
        here: Option<(Pattern, Arc<Action>)>,
        tried: &Tried,
        excluded: &[String],
    ) -> Option<Place> {
        let there = self.shared.directory.offers(fields, &self.metadata.passed);
        let may_run = !tried.is_refused_here;
        let Some((pattern, mut providers)) = there else {
            return here.filter(|_| may_run).map(|(own, action)| Place::Local(own, action));
        };
        let now = sync::now();
        providers.retain(|provider| !excluded.contains(&provider.addr));
        let there = providers.into_iter().map(|provider| {
            let is_ready = provider.back_off(now) == Duration::ZERO;
            ((is_ready, provider.name.weight(key)), Place::Remote(provider))
        });
        let mut places: Vec<((bool, u64), Place)> = there.collect();
        // All nodes must choose the same place for a key. So an action of this program is a
        // candidate only if other nodes can call it.
        if let Some((own, action)) = here
            && self.shared.addr.is_some()
            && let Some(offered) = self.offered(fields, &own)
        {
            let here = Place::Local(own, action);
            if offered != pattern && is_better(&offered, &pattern, fields) {
                return Some(here).filter(|_| may_run);
            }
            if offered == pattern && may_run {
                places.push(((true, self.shared.node.name().weight(key)), here));
            }
        }
        places.into_iter().max_by_key(|(weight, _)| *weight).map(|(_, place)| place)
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

    /// Sends the call to a provider. Returns `None` if another one is to be tried.
    fn try_provider(
        &self,
        fields: &Fields<'_>,
        provider: &Arc<Provider>,
        sync: bool,
        tried: &mut Tried,
    ) -> Result<Option<String>, ActError> {
        let (shared, message) = (self.shared, &self.message);
        let write = || {
            let now = sync::now();
            // The caller does not wait for a message without an answer. So the provider gets the
            // whole time-out, however long it took to connect.
            let time_left = match sync {
                true => self.deadline.saturating_duration_since(now),
                false => self.timeout,
            };
            let now = shared.milliseconds(now);
            seneca::request(&shared.instance, now, sync, time_left, &self.metadata, message)
        };
        let addr = provider.addr.clone();
        match self.wait(|| provider.call(self.deadline, sync, self.idempotent, write)) {
            Reply::Result(result) => return Ok(Some(result)),
            Reply::Error(error) => {
                let is_not_run = error.is_not_run(fields);
                let moves = is_not_run || self.idempotent && error.may_be_repeated();
                let error = error.into_error(is_not_run, &addr, self.timeout, message.len());
                if !moves {
                    return Err(error);
                }
                tried.refused(addr, error);
            }
            Reply::Dropped(problem) => return Err(ActError::InvalidResult(problem.to_owned())),
            Reply::TooLong(len) => {
                return Err(ActError::MessageTooLarge { len, limit: shared.config.line_bytes });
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

    /// Waits for a result. If a handler makes the call, another handler may run meanwhile.
    fn wait<R>(&self, wait: impl FnOnce() -> R) -> R {
        match &self.context {
            Some(context) => context.wait(wait),
            None => wait(),
        }
    }

    /// Runs a handler of this program on a thread of the pool, so that the call can time out.
    fn run_local(&self, own: Pattern, action: Arc<Action>, sync: bool) -> Outcome {
        let (reply, deadline, pool) = (Oneshot::new(), self.deadline, &self.shared.pool);
        let (answer, message) = (reply.clone(), self.message.clone());
        let context = Context::new(self.metadata.clone(), deadline, own, pool);
        let pending = Pending::begin(self.shared);
        let task = move |may_run: bool| {
            if !may_run {
                answer.give(Err(pending.shared.overloaded()));
            } else if sync::now() <= deadline {
                // After the deadline, the caller already has its error.
                answer.give(action.run(&message, context));
            }
        };
        if !sync {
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
    fn unreachable(&mut self, addr: String, problem: String) {
        self.excluded.push(addr.clone());
        self.problems.push((addr, problem));
    }

    fn broken(&mut self, addr: String, problem: String) {
        let is_first = !self.broken.contains(&addr);
        let addrs = if is_first { &mut self.broken } else { &mut self.excluded };
        addrs.push(addr.clone());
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
        if self.refused.as_ref().is_none_or(|before| matches!(before, ActError::NotFound { .. })) {
            self.refused = Some(error);
        }
    }

    /// Returns the most specific error.
    fn conclude(self, fields: &Fields<'_>) -> ActError {
        match (self.lost, self.refused) {
            (Some(lost), _) => lost,
            (None, Some(refused)) if !matches!(refused, ActError::NotFound { .. }) => refused,
            _ if !self.problems.is_empty() => ActError::Unreachable { problems: self.problems },
            _ => ActError::NotFound { message: fields.shown() },
        }
    }
}

/// Returns whether `one` takes precedence over `other` for a message that matches both.
fn is_better(one: &Pattern, other: &Pattern, message: &impl Compared) -> bool {
    let mut both = Matcher::new();
    both.insert(one.clone(), ());
    both.insert(other.clone(), ());
    both.find(message, &[]).is_some_and(|(found, ())| found == one)
}

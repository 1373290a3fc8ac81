//! The calls in progress, and the phase that decides whether another one may begin.
//!
//! A draining service only accepts calls while it is waiting for earlier ones, so its work comes to
//! an end however much more it is offered.

use std::sync::Arc;

use grapevine_cluster::support::CALLS_LOG_TARGET;

use crate::lock::Mutex;

/// A drain follows a chain of one-way messages or detached calls for this many steps. A handler that
/// keeps sending itself messages would otherwise never end.
const MAX_DETACHED_DEPTH: u8 = 2;

/// How far a service has come in stopping. It never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// New calls are refused, but queued ones may still start.
    Draining,
    /// Calls that haven't started fail over, and the service waits for the rest.
    Finishing,
    Closed,
}

/// Why a call is being made, as far as this service can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// It is new work.
    New,
    /// It is a message from outside the cluster, whose sender wouldn't learn of a refusal.
    Unconfirmed,
    /// It is new work from an application that outlives this service, such as an agent's client.
    /// That application would stand still for as long as someone else's slow call delays the stop.
    Bystander,
    /// It has no context, but comes from an application whose handlers may not pass theirs on.
    PossiblyNested,
    /// A handler makes it, but it can outlast that handler. Since [`Phase::Finishing`], `depth`
    /// such calls have led to this one.
    Detached { depth: u8 },
    /// A call in progress is waiting for it.
    Nested,
}

/// Whether a queued call has to run here although the service is stopping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// It can fail over.
    #[default]
    None,
    /// A handler from before [`Phase::Finishing`] may be waiting for it.
    Possible,
    /// A call in progress depends on it, or nobody could send it elsewhere.
    Certain,
}

/// Which end of a call this service is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Caller,
    Provider,
}

/// A number of calls, by role. A local call counts as both.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Calls {
    pub(crate) outgoing: usize,
    pub(crate) incoming: usize,
}

impl Calls {
    pub(crate) fn is_empty(self) -> bool {
        self.outgoing + self.incoming == 0
    }

    fn of(&mut self, role: Role) -> &mut usize {
        match role {
            Role::Caller => &mut self.outgoing,
            Role::Provider => &mut self.incoming,
        }
    }
}

#[derive(Default)]
pub(crate) struct Work(Mutex<State>);

#[derive(Default)]
struct State {
    phase: Phase,
    all: Calls,
    /// The calls that were accepted while queued ones could still start.
    early: Calls,
    /// Whether the drain is about to time out, which would cut off a call that begins now.
    is_nearly_over: bool,
}

/// Counts a call as in progress until it is dropped.
pub struct Permit {
    work: Arc<Work>,
    role: Role,
    is_early: bool,
    is_bystander: bool,
}

impl Work {
    pub(crate) fn phase(&self) -> Phase {
        self.0.lock().phase
    }

    /// Moves on to a later phase. Returns `false` if the service has already reached it.
    pub(crate) fn enter(&self, phase: Phase) -> bool {
        let mut state = self.0.lock();
        if phase <= state.phase {
            return false;
        }
        state.phase = phase;
        let Calls { outgoing, incoming } = state.all;
        drop(state);
        log::debug!(
            target: CALLS_LOG_TARGET,
            "the service's phase changes to {}, with {incoming} incoming and {outgoing} outgoing \
             calls in progress",
            format!("{phase:?}").to_lowercase()
        );
        true
    }

    pub(crate) fn calls(&self) -> Calls {
        self.0.lock().all
    }

    pub(crate) fn refuse_bystanders(&self) {
        self.0.lock().is_nearly_over = true;
    }

    /// The least need that still keeps a call in its queue.
    pub(crate) fn required_need(&self) -> Need {
        let state = self.0.lock();
        if state.phase < Phase::Finishing {
            Need::None
        } else if state.early.incoming > 0 {
            Need::Possible
        } else {
            Need::Certain
        }
    }

    /// Lets a call begin, if the phase allows it.
    pub(crate) fn admit(self: &Arc<Self>, role: Role, cause: Cause) -> Option<Permit> {
        let mut state = self.0.lock();
        let is_allowed = match (state.phase, cause) {
            (Phase::Running, _) => true,
            (Phase::Closed, _) | (_, Cause::New) => false,
            (phase, Cause::Unconfirmed) => phase == Phase::Draining || !state.early.is_empty(),
            (_, Cause::Bystander) => !state.early.is_empty() && !state.is_nearly_over,
            (_, Cause::PossiblyNested) => state.early.incoming > 0,
            (_, Cause::Detached { depth }) => depth < MAX_DETACHED_DEPTH,
            (_, Cause::Nested) => true,
        };
        if !is_allowed {
            return None;
        }
        let is_bystander = cause == Cause::Bystander;
        let is_early = state.phase < Phase::Finishing && !is_bystander;
        let mut permit = self.count(&mut state, role, is_early);
        permit.is_bystander = is_bystander;
        Some(permit)
    }

    fn count(self: &Arc<Self>, state: &mut State, role: Role, is_early: bool) -> Permit {
        *state.all.of(role) += 1;
        if is_early {
            *state.early.of(role) += 1;
        }
        Permit { work: self.clone(), role, is_early, is_bystander: false }
    }
}

impl Permit {
    /// Whether the call was accepted before [`Phase::Finishing`].
    pub(crate) fn is_early(&self) -> bool {
        self.is_early
    }

    /// See [`Cause::Bystander`].
    pub(crate) fn is_bystander(&self) -> bool {
        self.is_bystander
    }

    /// A permit for a local handler that this call runs.
    pub(crate) fn for_handler(&self) -> Permit {
        self.work.count(&mut self.work.0.lock(), Role::Provider, self.is_early)
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Permit").finish_non_exhaustive()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.work.0.lock();
        *state.all.of(self.role) -= 1;
        if self.is_early {
            *state.early.of(self.role) -= 1;
        }
    }
}

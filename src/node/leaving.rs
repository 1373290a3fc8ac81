//! Leaving the cluster: takes the node through each [`Phase`], and decides how long it may take.

use std::cell::Cell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::Error;
use crate::instant::Instant;
use crate::node::{Inner, Node};
use crate::protocol::logging::Subject;
use crate::protocol::saving::Saver;
use crate::protocol::{Core, Phase};

/// How long a node that is dropped waits for peers that don't answer.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long calls get to finish if the application hasn't chosen a timeout. It covers a call with
/// the default timeout, and fits within the 30 seconds that Kubernetes allows.
pub const DRAIN_TIME: Duration = Duration::from_secs(25);
/// The most time that is set aside for what follows the drain.
const AFTER_DRAIN: Duration = Duration::from_secs(1);
/// Not everything that a leave waits for is an event, so it has to poll.
const POLL: Duration = Duration::from_millis(10);
const SHORTEST_POLL: Duration = Duration::from_millis(1);

/// A service, whose calls have to finish before its node hands over its data.
pub trait Drain: Send + Sync {
    /// Stops accepting new calls, without blocking.
    fn begin(&self);
    /// Waits up to `timeout` for the accepted calls, and closes the service.
    fn finish(&self, timeout: Duration);
}

/// What the time that is given to a leave means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    /// The application has chosen it.
    Hard,
    /// It is a default, which is extended while the leave is making progress.
    Soft,
}

impl Node {
    /// Leaves the cluster and stops the node. Its peers report it as left, not as failed.
    ///
    /// Blocks until enough peers have acknowledged the leave or `timeout` elapses. If every peer
    /// has just failed, nobody can acknowledge it, so the call takes the full `timeout`. If every
    /// peer has left, a node with unsaved shared keys waits up to two intervals for a successor.
    ///
    /// If every peer has already been reported as failed, as after a long partition, the leave
    /// succeeds without an acknowledgment, and the node's last messages are lost.
    ///
    /// The node stops being [ready](Node::health) at once. If it has services, they first finish
    /// their calls, for which they get all but a quarter of `timeout` (or a second, if that's less).
    ///
    /// From then on, writes and messages fail with [`Error::Stopped`]. Before it announces the
    /// leave, the node hands over shared keys that no other member has copied yet, and lets
    /// recently published messages spread. That may take half of the remaining time, or nine tenths
    /// as long as it makes progress.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// # use std::time::Duration;
    /// let node = Node::builder().start()?;
    /// node.leave(Duration::from_secs(5))?;
    /// assert!(node.set("a", 1).is_err());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// The node stops, and frees its port, even if this returns an error.
    ///
    /// - [`Error::NotReplicated`] if no other member has confirmed a shared key that this node
    ///   wrote, or of which it may have the last copy.
    /// - [`Error::NotSaved`] if the last save of the shared keys failed; see [`Node::stop`].
    /// - [`Error::LeaveUnconfirmed`] if too few peers acknowledged the leave in time.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node had already stopped.
    pub fn leave(&self, timeout: Duration) -> Result<(), Error> {
        self.inner.leave(timeout, Limit::Hard)
    }

    /// Like [`Node::leave`], but gives calls 25 seconds, and goes on after `patience` while peers
    /// are still fetching this node's data. It is for leaves whose timeout the application hasn't
    /// chosen. Not public API.
    #[doc(hidden)]
    pub fn leave_patiently(&self, patience: Duration) -> Result<(), Error> {
        self.inner.leave(patience, Limit::Soft)
    }

    /// Begins a leave that another thread is going to finish. Returns `false` if it had already
    /// begun. Not public API.
    #[doc(hidden)]
    pub fn begin_leaving(&self) -> bool {
        self.ensure_running().is_ok() && self.inner.begin_draining()
    }

    /// Makes a leave drain this service first. Not public API.
    #[doc(hidden)]
    pub fn add_service(&self, service: Weak<dyn Drain>) {
        let mut services = self.inner.services.lock();
        services.retain(|service| service.strong_count() > 0);
        services.push(service);
    }
}

/// Logs the outcome of a leave whose caller gets no result, if shared keys may be lost.
pub fn log_lost_writes(left: &Result<(), Error>) {
    if let Err(error @ (Error::NotReplicated { .. } | Error::NotSaved { .. })) = left {
        let code = error.code();
        log::error!(target: Subject::Membership.target(), "while leaving: {error} ({code})");
    }
}

impl Inner {
    pub(super) fn leave_on_drop(&self) {
        log_lost_writes(&self.leave(DROP_TIMEOUT, Limit::Soft));
    }

    fn services(&self) -> Vec<Arc<dyn Drain>> {
        self.services.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn begin_draining(&self) -> bool {
        let is_first = self.backend.act(|core, _, out| core.enter_phase(Phase::Draining, out));
        for service in self.services() {
            service.begin();
        }
        is_first
    }

    /// Lets the services finish their calls, and returns the part of `timeout` that is left.
    fn drain(&self, timeout: Duration, limit: Limit) -> Duration {
        let now = || self.backend.read(|_, now| now);
        let start = now();
        let reserve = AFTER_DRAIN.min(if limit == Limit::Hard { timeout / 4 } else { timeout });
        let time_for_calls = match limit {
            Limit::Hard => timeout - reserve,
            Limit::Soft => DRAIN_TIME,
        };
        self.begin_draining();
        let mut elapsed = Duration::ZERO;
        for service in self.services() {
            service.finish(time_for_calls.saturating_sub(elapsed));
            elapsed = now() - start;
        }
        timeout.saturating_sub(elapsed).max(reserve)
    }

    fn leave(&self, total: Duration, limit: Limit) -> Result<(), Error> {
        // If a panic or another thread has stopped the node, its port may still be open and its
        // last save unfinished.
        self.run_phases(total, limit).inspect_err(|_| self.stop())
    }

    fn run_phases(&self, total: Duration, limit: Limit) -> Result<(), Error> {
        let backend = &self.backend;
        backend.check_running()?;
        let timeout = self.drain(total, limit);
        backend.check_running()?;
        let start = backend.act(|core, now, out| {
            core.begin_handover(now, out);
            now
        });
        // The announcement needs some of the time, however the handover goes.
        let reserve = timeout / 10;
        let spreading = Cell::new(Duration::ZERO);
        self.poll_until(reserve.clamp(SHORTEST_POLL, POLL), |core, now| {
            let waited = now - start;
            if core.is_spreading(now) {
                spreading.set(waited);
            }
            let has_time = limit == Limit::Soft || waited < timeout - reserve;
            let may_go_on = waited < timeout / 2 || (has_time && core.is_leave_progressing(now));
            !may_go_on || core.is_ready_to_leave(now, waited)
        })?;

        let mut announced = start;
        let handed_over = backend.act(|core, now, out| {
            let handed_over = core.check_handover();
            core.warn_if_spreading_was_slow(spreading.get(), out);
            core.warn_if_keys_end_here(out);
            core.leave(now, out);
            announced = now;
            handed_over
        });
        let mut time_left = timeout.saturating_sub(announced - start);
        if limit == Limit::Soft {
            time_left = time_left.max(timeout / 2);
        }
        let ended = self.await_confirmation(time_left, limit).and_then(|is_confirmed| {
            if is_confirmed { Ok(()) } else { Err(Error::LeaveUnconfirmed { timeout: total }) }
        });
        self.stop();
        let saved = backend.read(|core, _| core.saver().map_or(Ok(()), Saver::check_latest));
        handed_over.and(saved).and(ended)
    }

    /// Returns whether peers have confirmed the leave. They only do once they have this node's
    /// whole map, with its large values and its messages.
    fn await_confirmation(&self, timeout: Duration, limit: Limit) -> Result<bool, Error> {
        let is_confirmed = || self.backend.read(|core, _| core.is_leave_confirmed());
        if self.backend.wait_until(timeout, &mut || is_confirmed()) {
            return Ok(true);
        }
        self.backend.check_running()?;
        if limit == Limit::Soft {
            self.poll_until(POLL, |core, now| {
                core.is_leave_confirmed() || !core.is_leave_progressing(now)
            })?;
        }
        if is_confirmed() {
            return Ok(true);
        }
        if self.backend.read(|core, _| core.stats().messages_retained > 0) {
            log::warn!(
                target: Subject::Membership.target(),
                "too few peers have confirmed the leave, so subscribers may miss this node's last \
                 messages; check the network"
            );
        } else {
            log::debug!(
                target: Subject::Membership.target(),
                "too few peers have confirmed the leave within {timeout:.1?}, so some may report \
                 this node as failed"
            );
        }
        Ok(false)
    }

    /// Waits until `is_over`. Returns an error if the node stops first.
    fn poll_until(
        &self,
        period: Duration,
        is_over: impl Fn(&Core, Instant) -> bool,
    ) -> Result<(), Error> {
        loop {
            self.backend.check_running()?;
            if self.backend.read(&is_over) {
                return Ok(());
            }
            self.backend.wait_until(period, &mut || false);
        }
    }
}

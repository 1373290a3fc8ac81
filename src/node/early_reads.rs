//! Reads that come before the join, when keys and members may still be on their way.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use crate::error::Error;
use crate::instant::Instant;
use crate::node::Node;
use crate::node::layers::JOIN_TIMEOUT;
use crate::protocol::Core;
use crate::protocol::logging::Subject;

/// A logger, a transport or a seed lookup runs on these threads, which the join may depend on.
const OWN_THREADS: [&str; 6] = [
    "grapevine-receiver",
    "grapevine-gossip",
    "grapevine-detector",
    "grapevine-saver",
    "grapevine-resolver",
    "grapevine-keys",
];

thread_local! {
    static CALLBACK: Cell<Option<Callback>> = const { Cell::new(None) };
}

/// Application code that a node calls, and whose reads must not wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Callback {
    /// The node can't join before this has returned.
    Prepare,
    /// A condition runs again when more state arrives, so its reads neither wait nor fail.
    Condition,
}

impl Callback {
    pub(super) fn run<R>(self, call: impl FnOnce() -> R) -> R {
        struct Restore(Option<Callback>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CALLBACK.set(self.0);
            }
        }
        let _restore = Restore(CALLBACK.replace(Some(self)));
        call()
    }
}

/// What a node has learned about its readers. Each flag is only ever set, and takes no lock to read.
#[derive(Default)]
pub(super) struct EarlyReads {
    /// Not set in a simulation, or for the agent and the bindings, which do their own waiting.
    pub(super) should_wait: OnceLock<()>,
    pub(super) needs_no_warning: OnceLock<()>,
    has_joined: OnceLock<()>,
}

/// What a read depends on.
#[derive(Clone, Copy)]
pub(crate) enum Awaited {
    /// The members and their maps.
    Members,
    /// The shared keys, which may be the saved ones.
    SharedKeys,
}

impl Awaited {
    fn is_there(self, core: &Core) -> bool {
        match self {
            Awaited::Members => core.has_joined(None),
            Awaited::SharedKeys => core.is_table_readable(),
        }
    }
}

impl Node {
    /// Whether a read has already found this node joined.
    fn is_known_to_have_joined(&self) -> bool {
        self.inner.early_reads.has_joined.get().is_some()
    }

    /// Whether the node has joined. It only asks the core until the answer is yes.
    pub(super) fn check_joined(&self) -> bool {
        if !self.is_known_to_have_joined() && self.with_core(|core, _| core.has_joined(None)) {
            let _ = self.inner.early_reads.has_joined.set(());
        }
        self.is_known_to_have_joined()
    }

    /// Whether this node protects its readers from what it has before the join.
    pub(super) fn guards_early_reads(&self) -> bool {
        self.inner.early_reads.should_wait.get().is_some()
    }

    /// Prepares a read that can't fail, and warns once if its result may be incomplete.
    pub(crate) fn before_read(&self, awaited: Awaited) {
        if self.check_joined() || self.wait_for_early_read(awaited) {
            return;
        }
        let is_first = self.inner.early_reads.needs_no_warning.set(()).is_ok();
        if is_first {
            log::warn!(
                target: Subject::Join.target(),
                "node {} was read before it had joined its cluster, so members and keys may be \
                 missing from the result; call `wait_joined` first",
                self.addr()
            );
        }
    }

    /// Makes a read that fails rather than mislead. `is_final` tells whether a result can be
    /// returned although the node is still joining.
    pub(crate) fn read_or_fail<R>(
        &self,
        awaited: Awaited,
        read: impl Fn() -> R,
        is_final: impl Fn(&R) -> bool,
    ) -> Result<R, Error> {
        let may_fail = !self.check_joined()
            && self.guards_early_reads()
            && CALLBACK.get() != Some(Callback::Condition);
        let result = read();
        if !may_fail || is_final(&result) {
            return Ok(result);
        }
        if !self.with_core(|core, _| awaited.is_there(core)) {
            self.wait_joined(Duration::ZERO)?;
        }
        // The join may have ended since the first attempt.
        Ok(read())
    }

    /// Waits if that is allowed and there is time left, and returns whether the node has joined.
    fn wait_for_early_read(&self, awaited: Awaited) -> bool {
        let is_there = || self.with_core(|core, _| awaited.is_there(core));
        if self.may_wait() && !is_there() {
            let time_left = self.with_core(|_, now| (Instant::ZERO + JOIN_TIMEOUT) - now);
            let has_timed_out = !self.inner.backend.wait_until(time_left, &mut || is_there());
            if has_timed_out && !time_left.is_zero() {
                // The saved keys are due now, even if the gossip thread is late.
                let _ = self.write(|core, now, out| {
                    core.gossip(now, out);
                    Ok(())
                });
            }
        }
        self.check_joined()
    }

    fn may_wait(&self) -> bool {
        self.guards_early_reads()
            && CALLBACK.get().is_none()
            && !std::thread::current().name().is_some_and(|name| OWN_THREADS.contains(&name))
            && self.ensure_running().is_ok()
    }
}

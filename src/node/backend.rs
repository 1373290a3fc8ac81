//! The two ways to run a node: on three background threads, or in a simulation.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::event::EventFilter;
use crate::instant::Instant;
use crate::member::{Name, PeerAddr};
use crate::protocol::{Core, Output};
use crate::runtime::Runtime;
use crate::runtime::subscription::{Subscribers, Subscription, VirtualTime};

/// How many members a long read visits before it yields the lock to other threads.
const MEMBERS_PER_TURN: usize = 32;

pub(crate) enum Backend {
    Threads(Arc<Runtime>),
    #[cfg(feature = "sim")]
    Simulated(Arc<dyn Simulated>),
}

/// A node in a simulation.
#[cfg(feature = "sim")]
pub(crate) trait Simulated: Send + Sync {
    /// Calls `read` exactly once, with shared access to the core.
    fn read(&self, read: &mut dyn FnMut(&Core, Instant));
    /// Calls `call` exactly once, with exclusive access to the core.
    fn act(&self, call: &mut dyn FnMut(&mut Core, Instant, &mut Output));
    fn subscribe(&self, filter: EventFilter) -> Subscription;
    /// Runs the simulation until the condition holds or the node stops.
    fn wait_until(&self, timeout: Duration, condition: &mut dyn FnMut() -> bool) -> bool;
    fn is_stopped(&self) -> bool;
    fn stop(&self);
}

impl Backend {
    /// The state shared with the node's threads, or `None` in a simulation.
    pub(crate) fn threads(&self) -> Option<&Arc<Runtime>> {
        match self {
            Backend::Threads(runtime) => Some(runtime),
            #[cfg(feature = "sim")]
            Backend::Simulated(_) => None,
        }
    }

    pub(crate) fn read<R>(&self, read: impl FnOnce(&Core, Instant) -> R) -> R {
        match self {
            Backend::Threads(runtime) => runtime.read(read),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => {
                let mut read = Some(read);
                let mut result = None;
                node.read(&mut |core, now| result = read.take().map(|it| it(core, now)));
                #[expect(clippy::expect_used, reason = "a simulated node always has its core")]
                result.expect("the call was made")
            }
        }
    }

    /// [`Backend::read`] for work that grows with the cluster; see [`Runtime::read_in_turn`].
    pub(super) fn read_in_turn<R>(&self, read: impl FnOnce(&Core, Instant) -> R) -> R {
        match self {
            Backend::Threads(runtime) => runtime.read_in_turn(read),
            #[cfg(feature = "sim")]
            Backend::Simulated(_) => self.read(read),
        }
    }

    /// Calls `read` for each of these members, releasing the lock every few members.
    pub(super) fn read_each<M, R>(
        &self,
        members: &[M],
        read: impl Fn(&Core, Instant, &M) -> Option<R>,
    ) -> Vec<R> {
        let mut results = Vec::with_capacity(members.len());
        for turn in members.chunks(MEMBERS_PER_TURN) {
            self.read_in_turn(|core, now| {
                results.extend(turn.iter().filter_map(|member| read(core, now, member)));
            });
        }
        results
    }

    /// Calls `read` for each live member in address order, including this node but not duplicates.
    pub(super) fn read_each_alive<R>(
        &self,
        read: impl Fn(&Core, Instant, PeerAddr) -> Option<R>,
    ) -> Vec<R> {
        let mut alive: Vec<(PeerAddr, Name)> = self.read_in_turn(|core, _| {
            let members = core.members();
            members.listed_alive().map(|peer| (peer, members.name(peer))).collect()
        });
        alive.sort_unstable_by_key(|(peer, _)| *peer);
        self.read_each(&alive, |core, now, (peer, name)| {
            // A name may move between two turns, and must not show up at both addresses.
            let members = core.members();
            let is_unchanged = members.is_listed_alive(*peer) && members.name(*peer) == *name;
            if is_unchanged { read(core, now, *peer) } else { None }
        })
    }

    pub(super) fn act<R>(&self, call: impl FnOnce(&mut Core, Instant, &mut Output) -> R) -> R {
        match self {
            Backend::Threads(runtime) => runtime.act(&mut Output::new(), call),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => {
                let mut call = Some(call);
                let mut result = None;
                node.act(&mut |core, now, out| result = call.take().map(|it| it(core, now, out)));
                #[expect(clippy::expect_used, reason = "a simulated node always has its core")]
                result.expect("the call was made")
            }
        }
    }

    pub(super) fn subscribe(&self, filter: EventFilter) -> Subscription {
        match self {
            Backend::Threads(runtime) => runtime
                .read(|core, _| Subscribers::subscribe_to(&runtime.subscribers, core, filter)),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => {
                let mut events = node.subscribe(filter);
                events.virtual_time = self.virtual_time();
                events
            }
        }
    }

    /// Lets a subscription wait on virtual time. `None` outside of a simulation.
    pub(super) fn virtual_time(&self) -> Option<VirtualTime> {
        match self {
            Backend::Threads(_) => None,
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => {
                let node = node.clone();
                Some(Arc::new(move |timeout, holds: &mut dyn FnMut() -> bool| {
                    node.wait_until(timeout, holds);
                }))
            }
        }
    }

    pub(super) fn wait_until(&self, timeout: Duration, holds: &mut dyn FnMut() -> bool) -> bool {
        match self {
            Backend::Threads(runtime) => runtime.wait_until(timeout, holds),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => node.wait_until(timeout, holds),
        }
    }

    pub(super) fn check_running(&self) -> Result<(), Error> {
        match self {
            Backend::Threads(runtime) => runtime.check_running(),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) if node.is_stopped() => Err(Error::Stopped),
            #[cfg(feature = "sim")]
            Backend::Simulated(_) => Ok(()),
        }
    }

    pub(super) fn stop(&self) {
        match self {
            Backend::Threads(runtime) => runtime.stop(None),
            #[cfg(feature = "sim")]
            Backend::Simulated(node) => node.stop(),
        }
    }
}

//! Drains and closes a service.

use std::time::Duration;

use grapevine_cluster::Error;
use grapevine_cluster::support::{DRAIN_TIME, Drain};

use crate::cluster;
use crate::context::Context;
use crate::handle::Inner;
use crate::pattern;
use crate::runtime::Runtime;
use crate::server::{Connections, Server};
use crate::sync::{self, Ordering};
use crate::threads;
use crate::work::{Calls, Phase};

/// A service that has callers drains for at least this long, so that they hear of the withdrawal
/// before they fail to connect.
const WITHDRAWAL_TIME: Duration = Duration::from_millis(500);
/// Queued calls may still start during the first quarter of a drain, but for at most this long.
/// That gets through a short queue, which there may be no other provider for.
const STARTING_TIME: Duration = Duration::from_secs(1);
/// How long a closing service waits for the calls in its inboxes to send their errors.
const REFUSING_TIME: Duration = Duration::from_millis(200);
/// A draining service refuses the calls in an inbox that has gone unread for this long.
const UNREAD_TIME: Duration = Duration::from_secs(1);
/// A drain that takes this long says what it is waiting for.
const SLOW_DRAIN: Duration = Duration::from_secs(3);
/// How often a draining service checks whether it is done.
const DRAIN_PERIOD: Duration = Duration::from_millis(10);

impl Drop for Inner {
    fn drop(&mut self) {
        let may_wait = self.runtime.node.ensure_running().is_ok() && !sync::thread::panicking();
        // The last handle may belong to a handler, whose call would never end.
        if may_wait && !threads::is_worker() && self.is_busy() {
            self.drain(DRAIN_TIME);
        }
        self.close();
    }
}

impl Drain for Inner {
    fn begin(&self) {
        if self.runtime.work.enter(Phase::Draining) {
            cluster::publish_again(&self.runtime, None);
            self.runtime.stop_lingering();
        }
    }

    fn finish(&self, timeout: Duration) {
        self.drain(timeout);
    }
}

impl Inner {
    pub(super) fn drain(&self, timeout: Duration) -> bool {
        if self.is_forked() {
            return false;
        }
        self.begin();
        let work = &self.runtime.work;
        if let Some(context) = Context::current().filter(|context| context.is_part_of(work)) {
            return self.wait_while(timeout, || work.calls().incoming > context.own_calls());
        }
        let is_drained = self.wait_while(timeout, || self.is_busy());
        self.close();
        is_drained
    }

    /// Waits for the calls in progress, and returns whether they have all finished.
    fn wait_while(&self, timeout: Duration, is_busy: impl Fn() -> bool) -> bool {
        let runtime = &self.runtime;
        let begun = sync::now();
        let has_callers = runtime.counters.has_had_callers.load(Ordering::Relaxed)
            || self.connections.number() > 0;
        let shortest = if has_callers { WITHDRAWAL_TIME.min(timeout) } else { Duration::ZERO };
        let mut has_explained = false;
        while !runtime.is_closed() {
            let waited = sync::now() - begun;
            if waited >= STARTING_TIME.min(timeout / 4) {
                self.fail_over(waited);
            }
            if waited >= timeout - timeout / 5 {
                runtime.work.refuse_bystanders();
            }
            if waited >= shortest && !is_busy() {
                return true;
            }
            if waited >= timeout {
                let Calls { incoming, outgoing } = runtime.work.calls();
                log::warn!(
                    "{incoming} incoming and {outgoing} outgoing calls or messages were still in \
                     progress after {waited:.1?}, and were dropped; raise --leave-timeout for an \
                     agent, or call `leave` with a longer timeout"
                );
                return false;
            }
            if waited >= SLOW_DRAIN && !has_explained {
                has_explained = true;
                self.explain_wait(timeout - waited);
            }
            let _ = runtime.ended.recv_timeout(DRAIN_PERIOD);
        }
        !is_busy()
    }

    fn explain_wait(&self, time_left: Duration) {
        let Calls { incoming, outgoing } = self.runtime.work.calls();
        log::warn!(
            "waiting up to {time_left:.0?} more for {incoming} incoming and {outgoing} outgoing \
             calls or messages before stopping; the busy actions are {}",
            pattern::listed(&self.runtime.actions.patterns_where(|action| action.pool.is_busy()))
        );
    }

    /// Gives back the calls that haven't started, although the drain has `waited` this long.
    fn fail_over(&self, waited: Duration) {
        let runtime = &self.runtime;
        if runtime.work.enter(Phase::Finishing) {
            runtime.directory.notify_changed();
        }
        for pool in runtime.pools.all() {
            pool.remove_expired();
            pool.fail_over(runtime.work.required_need());
        }
        for inbox in runtime.inboxes() {
            inbox.fail_over();
            // Accepted messages can't fail over, but the only thread that reads them may be this
            // one.
            if waited >= UNREAD_TIME && inbox.is_unread_since(sync::now() - UNREAD_TIME) {
                inbox.close();
            }
        }
    }

    /// Returns whether a call is in progress, or data is still being sent.
    fn is_busy(&self) -> bool {
        let Inner { runtime, connections, .. } = self;
        !runtime.work.calls().is_empty()
            || connections.are_sending()
            || runtime.directory.is_sending()
    }

    /// A forked child has no threads, and shares the sockets with a service that is still running.
    fn is_forked(&self) -> bool {
        matches!(self.runtime.node.ensure_running(), Err(Error::Forked))
    }

    pub(super) fn close(&self) {
        if self.is_forked() {
            return;
        }
        close(&self.runtime, &self.servers, &self.connections);
        // That thread's handle would keep a dropped node running.
        let _ = self.directory_ended.recv_timeout(threads::CLOSING_TIME);
    }
}

pub(super) fn close(runtime: &Runtime, servers: &[Server], connections: &Connections) {
    let publishing = runtime.publishing.lock();
    if !runtime.close() {
        return;
    }
    runtime.withdraw();
    // Another service may now accept calls on this node.
    *runtime.extension.lock() = None;
    drop(publishing);
    // Refuse queued calls while the connections are still open, so that they can fail over.
    for pool in runtime.pools.all() {
        pool.close();
    }
    runtime.stop_lingering();
    close_inboxes(runtime);
    for server in servers {
        server.stop_listening();
    }
    connections.close(runtime);
    runtime.directory.close();
    runtime.actions.clear();
}

/// Closes all inboxes, and gives the calls that waited in them time to send their errors.
fn close_inboxes(runtime: &Runtime) {
    let mut had_calls = false;
    for inbox in runtime.inboxes() {
        if inbox.close() {
            had_calls = true;
        }
    }
    if had_calls {
        let deadline = sync::now() + REFUSING_TIME;
        while !runtime.work.calls().is_empty() && sync::now() < deadline {
            sync::thread::sleep(DRAIN_PERIOD);
        }
    }
}

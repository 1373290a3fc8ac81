//! Lets a thread that works for a client sleep until there is something to do, or the client is gone.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use grapevine_cluster::Error;
use serde_json::value::RawValue;

use crate::agent::running::Agent;

/// A client's interest in its replies, or in a stream. Dropping it wakes the threads behind them.
pub struct Interest {
    agent: Arc<Agent>,
    present: Option<Sender<()>>,
    gone: Arc<Receiver<()>>,
    /// The quotas bound their number.
    requests: Vec<Weak<Cancelable>>,
    /// Since when the client has been waiting for an agent that has joined, if it has said so.
    pub waiting_since: Option<Instant>,
}

/// The client that a thread works for.
pub struct Requester {
    gone: Arc<Receiver<()>>,
    waited: Duration,
    /// `None` for a stream.
    request: Option<Arc<Cancelable>>,
}

/// A waiting request that its client may give up on.
struct Cancelable {
    id: Box<RawValue>,
    is_canceled: AtomicBool,
}

impl Interest {
    pub fn new(agent: &Arc<Agent>) -> Interest {
        let (present, gone) = bounded(0);
        Interest {
            agent: agent.clone(),
            present: Some(present),
            gone: Arc::new(gone),
            requests: Vec::new(),
            waiting_since: None,
        }
    }

    pub fn requester(&self) -> Requester {
        let waited = self.waiting_since.map(|since| since.elapsed()).unwrap_or_default();
        Requester { gone: self.gone.clone(), waited, request: None }
    }

    /// Returns a requester that also counts as gone once this request is canceled.
    pub fn requester_of(&mut self, id: &RawValue) -> Requester {
        let request = Arc::new(Cancelable { id: id.to_owned(), is_canceled: false.into() });
        self.requests.retain(|request| request.strong_count() > 0);
        self.requests.push(Arc::downgrade(&request));
        Requester { request: Some(request), ..self.requester() }
    }

    /// Ends the wait of any request with this ID.
    pub fn cancel(&self, id: &RawValue) {
        for request in self.requests.iter().filter_map(Weak::upgrade) {
            if request.id.get() == id.get() && !request.is_canceled.swap(true, Ordering::SeqCst) {
                self.agent.service.wake_waiters();
            }
        }
    }
}

impl Drop for Interest {
    fn drop(&mut self) {
        self.present = None;
        // This wakes other clients' threads too, so skip it for the many connections without any.
        let has_threads = Arc::strong_count(&self.gone) > 1;
        if has_threads {
            self.agent.service.wake_waiters();
        }
    }
}

impl Requester {
    /// A channel that disconnects when the [`Interest`] is dropped.
    pub fn gone(&self) -> &Receiver<()> {
        &self.gone
    }

    pub fn is_gone(&self) -> bool {
        let is_canceled =
            self.request.as_ref().is_some_and(|it| it.is_canceled.load(Ordering::SeqCst));
        is_canceled || self.gone.try_recv() == Err(TryRecvError::Disconnected)
    }

    /// How much of a request's timeout is left to wait for the join. If each request got all of
    /// it, an agent without peers would hold up the application for as long as that lasts.
    pub fn time_left(&self, timeout: Duration) -> Duration {
        timeout.saturating_sub(self.waited)
    }

    /// Waits until the agent has joined. Fails if the time is up, the client is gone or the node
    /// stops first.
    pub fn wait_for_join(&self, agent: &Agent, timeout: Duration) -> Result<(), Error> {
        agent.node.wait_until(timeout, |_| self.is_gone() || agent.has_joined());
        agent.wait_for_join(Duration::ZERO)
    }

    /// Like [`Requester::wait_for_join`], but also succeeds once the agent has fallen back on its
    /// saved shared keys.
    pub fn wait_for_shared_keys(&self, agent: &Agent, timeout: Duration) -> Result<(), Error> {
        agent.shared.wait_readable_unless(timeout, &|| self.is_gone())
    }

    /// Waits until the agent's shared keys are worth reporting. Those from an earlier agent may be
    /// newer than the saved ones. Returns `false` if the client is gone or the node stops first.
    pub fn wait_for_newer_keys(&self, agent: &Agent, has_earlier_keys: bool) -> bool {
        if has_earlier_keys {
            self.wait_for_join(agent, Duration::MAX).is_ok()
        } else {
            self.wait_for_shared_keys(agent, Duration::MAX).is_ok()
        }
    }
}

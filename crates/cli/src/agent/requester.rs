//! Lets a thread that works for a client sleep until there is something to do, or the client is gone.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use grapevine::Error;

use crate::agent::running::Agent;

/// A client's interest in its replies, or in a stream. Dropping it wakes the threads behind them.
pub struct Interest {
    agent: Arc<Agent>,
    present: Option<Sender<()>>,
    gone: Arc<Receiver<()>>,
}

/// The client that a thread works for.
pub struct Requester(Arc<Receiver<()>>);

impl Interest {
    pub fn new(agent: &Arc<Agent>) -> Interest {
        let (present, gone) = bounded(0);
        Interest { agent: agent.clone(), present: Some(present), gone: Arc::new(gone) }
    }

    pub fn requester(&self) -> Requester {
        Requester(self.gone.clone())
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
        &self.0
    }

    pub fn is_gone(&self) -> bool {
        self.0.try_recv() == Err(TryRecvError::Disconnected)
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
}

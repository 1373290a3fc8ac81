//! Measuring the round trip to a member.

use std::time::Duration;

use crate::error::Error;
use crate::member::Name;
use crate::node::Node;

impl Node {
    /// Measures the round-trip time to a member, given its name or address.
    ///
    /// This sends a single datagram over the same path as gossip and waits up to `timeout` for the
    /// response. The result includes encryption and scheduling delays on both nodes, so take the
    /// minimum of a few pings to estimate network latency. You can ping a member that has been
    /// reported as failed. Pinging this node itself returns zero.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// # use std::time::Duration;
    /// let db = Node::builder().name("db").start()?;
    /// let node = Node::builder().seed(db.addr()).start()?;
    /// node.wait_joined(Duration::from_secs(10))?;
    /// println!("{:?}", node.ping("db", Duration::from_secs(10))?);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::UnknownPeer`] if no member has this name or address.
    /// - [`Error::NoAnswer`] on timeout. A lost datagram is not retried.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn ping(&self, member: impl Into<Name>, timeout: Duration) -> Result<Duration, Error> {
        self.ping_unless(member.into(), timeout, &|| false)
    }

    /// Times out early if `is_canceled` holds after [`Node::wake_waiters`]. Not public API.
    #[doc(hidden)]
    pub fn ping_unless(
        &self,
        name: Name,
        timeout: Duration,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<Duration, Error> {
        self.ensure_running()?;
        let Some(member) = self.member(&name) else { return Err(Error::UnknownPeer { name }) };
        if member.is_self {
            return Ok(Duration::ZERO);
        }
        let id = self.write(|core, now, out| core.begin_ping(now, member.peer, out))?;
        let has_timed_out = !self.wait_until(timeout, |node| {
            is_canceled() || node.with_core(|core, _| core.rtt(id).is_some())
        });
        let round_trip = self.inner.backend.act(|core, _, _| core.end_ping(id));
        self.ensure_running()?;
        if round_trip.is_none() && has_timed_out {
            self.explain(|core, now, out| core.log_lost_ping(now, member.peer, timeout, out));
        }
        round_trip.ok_or(Error::NoAnswer { name, timeout })
    }
}

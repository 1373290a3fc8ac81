//! Measuring the round trip to a member.

use std::time::Duration;

use crate::error::Error;
use crate::member::Name;
use crate::node::Node;

impl Node {
    /// Measures the round trip to a member, given by its name or address.
    ///
    /// This sends a single datagram on the path that gossip takes, and waits for the answer for at
    /// most `timeout`. The time includes encryption and any wait for the threads of both nodes, so
    /// take the lowest of a few results if you want to know the distance. The member may have been
    /// reported as failed. The round trip to this node itself is zero.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let db = Node::builder().name("db").start()?;
    /// let node = Node::builder().seed(db.addr()).start()?;
    /// node.wait_joined(Duration::from_secs(10))?;
    /// println!("{:?}", node.ping("db", Duration::from_secs(10))?);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::UnknownPeer`], and [`Error::NoAnswer`] after the timeout. A lost datagram is not
    /// sent again. [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn ping(&self, member: impl Into<Name>, timeout: Duration) -> Result<Duration, Error> {
        self.ensure_running()?;
        let name = member.into();
        let Some(member) = self.member(&name) else { return Err(Error::UnknownPeer(name)) };
        if member.is_self {
            return Ok(Duration::ZERO);
        }
        let id = self.write(|core, now, out| core.begin_ping(now, member.peer, out))?;
        self.wait_until(timeout, |node| node.with_core(|core, _| core.round_trip(id).is_some()));
        let round_trip = self.inner.backend.act(|core, _, _| core.end_ping(id));
        self.ensure_running()?;
        round_trip.ok_or(Error::NoAnswer { name, timeout })
    }
}

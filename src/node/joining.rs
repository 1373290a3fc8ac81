//! Methods that wait until the node has the state of a cluster.

use std::time::Duration;

use crate::error::Error;
use crate::node::Node;
use crate::protocol::JoinId;

impl Node {
    /// Waits until this node has joined the cluster of its seeds, for at most `timeout`.
    ///
    /// It then has all live members with their maps, large values included. Members that write
    /// meanwhile don't hold it up, and one that has just crashed does so only until that is
    /// detected. A node without seeds or remembered peers has joined from the start. One that is
    /// among its own seeds starts the cluster if no member answers for three intervals.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let first = Node::builder().name("db").initial("port", &5432).start()?;
    /// let second = Node::builder().seed(first.addr()).start()?;
    /// second.wait_joined(Duration::from_secs(10))?;
    /// assert!(second.get("db", "port").is_some());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::NotJoined`], which says what happened at each seed; the node keeps trying.
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn wait_joined(&self, timeout: Duration) -> Result<(), Error> {
        self.wait_for_join(None, timeout)
    }

    /// Joins the cluster of these seeds, and waits until this node has its state, for at most
    /// `timeout`. If this node has peers already, the two clusters merge. One of the seeds has to
    /// answer, even if this node is among them.
    ///
    /// Seeds are written as for [`Config::seeds`](crate::config::Config::seeds). They are contacted
    /// only until the call returns, but a seed that answers late still merges the clusters. Without
    /// any seeds, this is [`Node::wait_joined`].
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let first = Node::builder().start()?;
    /// let second = Node::builder().start()?;
    /// second.join([first.addr()], Duration::from_secs(10))?;
    /// assert!(second.member(first.addr()).is_some());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same as [`Node::wait_joined`], and [`Error::Config`] for an invalid seed.
    pub fn join<S: ToString>(
        &self,
        seeds: impl IntoIterator<Item = S>,
        timeout: Duration,
    ) -> Result<(), Error> {
        let seeds: Vec<String> = seeds.into_iter().map(|seed| seed.to_string()).collect();
        if seeds.is_empty() {
            return self.wait_joined(timeout);
        }
        self.ensure_running()?;
        if let Some(threads) = self.threads() {
            threads.review_address_with(&seeds);
        }
        let id = self.write(|core, now, out| core.begin_join(now, &seeds, out))?;
        let result = self.wait_for_join(Some(id), timeout);
        self.inner.backend.act(|core, _, _| core.end_join(id));
        result
    }

    fn wait_for_join(&self, id: Option<JoinId>, timeout: Duration) -> Result<(), Error> {
        self.ensure_running()?;
        self.wait_until(timeout, |node| node.with_core(|core, _| core.has_joined(id)));
        self.ensure_running()?;
        self.with_core(|core, _| {
            if core.has_joined(id) {
                return Ok(());
            }
            Err(core.not_joined(id))
        })
    }
}

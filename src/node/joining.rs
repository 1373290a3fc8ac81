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
    /// let second = Node::builder().seed(first.peer()).start()?;
    /// second.join(Duration::from_secs(10))?;
    /// assert!(second.get("db", "port").is_some());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::NotJoined`], which says what happened at each seed; the node keeps trying.
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn join(&self, timeout: Duration) -> Result<(), Error> {
        self.wait_for_join(None, timeout)
    }

    /// Joins the cluster of other seeds than those of the settings, and waits like [`Node::join`].
    /// If this node has peers already, the two clusters merge.
    ///
    /// Seeds are written as for [`Config::seeds`](crate::config::Config::seeds). They are contacted
    /// only until the call returns. Without any, this is [`Node::join`].
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let (first, second) = (Node::builder().start()?, Node::builder().start()?);
    /// second.join_seeds([first.peer()], Duration::from_secs(10))?;
    /// assert_eq!(second.live_peers(), [first.peer()]);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Node::join`], and [`Error::Config`] for an invalid seed.
    pub fn join_seeds<S: ToString>(
        &self,
        seeds: impl IntoIterator<Item = S>,
        timeout: Duration,
    ) -> Result<(), Error> {
        let seeds: Vec<String> = seeds.into_iter().map(|seed| seed.to_string()).collect();
        if seeds.is_empty() {
            return self.join(timeout);
        }
        self.check()?;
        if let Some(threads) = self.threads() {
            threads.review_address_with(&seeds);
        }
        let id = self.write(|node, now, out| node.begin_join(now, &seeds, out))?;
        let result = self.wait_for_join(Some(id), timeout);
        self.inner.backend.act(|node, _, _| node.end_join(id));
        result
    }

    fn wait_for_join(&self, id: Option<JoinId>, timeout: Duration) -> Result<(), Error> {
        self.check()?;
        self.wait_until(timeout, |node| node.with_core(|node, _| node.has_joined(id)));
        self.check()?;
        self.with_core(
            |node, _| if node.has_joined(id) { Ok(()) } else { Err(node.not_joined(id)) },
        )
    }
}

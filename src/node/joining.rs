//! Joining a cluster and waiting for its state.

use std::time::Duration;

use crate::error::Error;
use crate::node::Node;
use crate::protocol::JoinId;
use crate::protocol::context::symptoms::Symptom;

impl Node {
    /// Blocks until this node has joined the cluster or `timeout` elapses.
    ///
    /// Once it has joined, the node knows every live member and has a copy of the shared keys and
    /// of each member's map, including large values. Members that keep writing don't delay the
    /// join, and a member that has just crashed delays it only until the crash is detected.
    ///
    /// A node that has no seeds, or is among its own seeds, starts a new cluster unless a running
    /// one finds it within three intervals. It skips that wait if it has no seeds, no remembered
    /// peers and no fixed port, because then nobody can be looking for it.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// # use std::time::Duration;
    /// let first = Node::builder().name("db").initial("port", 5432).start()?;
    /// let second = Node::builder().seed(first.addr()).start()?;
    /// second.wait_joined(Duration::from_secs(10))?;
    /// assert_eq!(second.get("db", "port")?, Some(5432));
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::NotJoined`] on timeout. The message says what happened with each seed, and the
    ///   node keeps trying in the background.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn wait_joined(&self, timeout: Duration) -> Result<(), Error> {
        self.wait_for_join(None, timeout, &|| false)
    }

    /// Joins a cluster through `seeds`, blocking until its state has arrived or `timeout` elapses.
    ///
    /// If this node already has peers, the two clusters merge. At least one seed must respond, even
    /// if this node is in the list. A seed that is already a peer counts only once the others have
    /// had time to respond, which usually takes under a second.
    ///
    /// Seeds use the same format as [`Builder::seeds`](crate::Builder::seeds). They are
    /// contacted only until the call returns, but a seed that responds late still merges the
    /// clusters. With an empty list, this is equivalent to [`Node::wait_joined`].
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// # use std::time::Duration;
    /// let first = Node::builder().start()?;
    /// let second = Node::builder().start()?;
    /// second.join([first.addr()], Duration::from_secs(10))?;
    /// assert!(second.member(first.addr()).is_some());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Node::wait_joined`], or [`Error::Config`] if a seed is invalid.
    pub fn join<S: ToString>(
        &self,
        seeds: impl IntoIterator<Item = S>,
        timeout: Duration,
    ) -> Result<(), Error> {
        let seeds: Vec<String> = seeds.into_iter().map(|seed| seed.to_string()).collect();
        self.join_unless(&seeds, timeout, &|| false)
    }

    /// Times out early if `is_canceled` holds after [`Node::wake_waiters`]. Not public API.
    #[doc(hidden)]
    pub fn join_unless(
        &self,
        seeds: &[String],
        timeout: Duration,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        if seeds.is_empty() {
            return self.wait_for_join(None, timeout, is_canceled);
        }
        self.ensure_running()?;
        if let Some(threads) = self.threads() {
            threads.review_address_with(seeds);
        }
        let result = self.join_through(seeds, timeout, is_canceled);
        if let Some(threads) = self.threads() {
            threads.review_address_without(seeds);
        }
        result
    }

    /// Whether a joining node should have found a running cluster by now, but hasn't. Not public
    /// API.
    #[doc(hidden)]
    pub fn is_join_overdue(&self) -> bool {
        self.with_core(|core, now| core.is_join_overdue(now))
    }

    fn join_through(
        &self,
        seeds: &[String],
        timeout: Duration,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        let id = self.write(|core, now, out| core.begin_join(now, seeds, out))?;
        let result = self.wait_for_join(Some(id), timeout, is_canceled);
        self.inner.backend.act(|core, _, _| core.end_join(id));
        if let Err(error @ Error::NotJoined { .. }) = &result {
            self.explain(|core, now, out| {
                core.log(now, Symptom::NotJoined, out, format_args!("`join` has ended: {error}"));
            });
        }
        result
    }

    fn wait_for_join(
        &self,
        id: Option<JoinId>,
        timeout: Duration,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        self.ensure_running()?;
        self.wait_until(timeout, |node| {
            is_canceled() || node.with_core(|core, _| core.has_joined(id))
        });
        self.ensure_running()?;
        self.with_core(|core, _| {
            if core.has_joined(id) {
                return Ok(());
            }
            Err(core.not_joined(id))
        })
    }
}

//! The live view of the cluster, as a stream of changes.
//!
//! An event only says which entries to look at again. The changes are the difference between those
//! entries now and as they were last reported, so a missed event loses nothing.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{RecvTimeoutError, TryRecvError};
use serde::Serialize;

use crate::event::{Event, EventFilter};
use crate::node::Node;
use crate::node::entry::Entry;
use crate::node::live_view::LiveView;
use crate::runtime::pollable::Pollable;
use crate::runtime::subscription::Subscription;
use crate::sync::{self, Mutex, Receiver};

/// A change reported by a [`Watch`].
///
/// It serializes as the entry plus a `change` field set to `added`, `updated` or `removed`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "change", rename_all = "lowercase")]
pub enum Change<T = Entry> {
    /// An entry appeared because its key was set or its member came back. Entries that exist when
    /// the watch starts are also reported this way.
    Added(T),
    /// The key has a new value.
    Updated(T),
    /// An entry disappeared because its key was deleted or expired, or its member failed, left,
    /// moved to another address or restarted without the key. Contains the entry as it was last
    /// reported.
    Removed(T),
}

impl<T> Change<T> {
    /// Returns the entry that was added, updated or removed.
    pub fn entry(&self) -> &T {
        let (Change::Added(entry) | Change::Updated(entry) | Change::Removed(entry)) = self;
        entry
    }

    /// Converts the entry, unless `convert` returns `None`.
    pub(crate) fn filter_map<U>(self, convert: impl FnOnce(T) -> Option<U>) -> Option<Change<U>> {
        match self {
            Change::Added(entry) => convert(entry).map(Change::Added),
            Change::Updated(entry) => convert(entry).map(Change::Updated),
            Change::Removed(entry) => convert(entry).map(Change::Removed),
        }
    }
}

/// A stream of changes to the entries under a key prefix.
///
/// Create one with [`Node::watch`] for the entries of live members, or with `SharedKeys::watch` for
/// shared keys.
///
/// The initial entries are there right away: once the node is [ready](Event::Ready), you have all
/// of them when [`try_iter`](Watch::try_iter) ends.
///
/// Changes that cancel each other out before you read them are not reported. A watch does not keep
/// the node running.
pub struct Watch<T = Entry> {
    events: Subscription,
    view: Mutex<Box<dyn View<T>>>,
}

/// The entries as a watch has last found them, and the changes that the application hasn't read.
///
/// A view is refreshed only when it has no changes left, so it never holds more than the result of
/// one search.
pub(crate) trait View<T>: Send {
    /// Reads all entries again, and queues what has changed.
    fn refresh_all(&mut self);

    /// Rereads the entries affected by an event, and queues what has changed. The `backlog` is the
    /// number of events behind this one.
    fn refresh(&mut self, event: &Event, backlog: usize);

    fn next_change(&mut self) -> Option<Change<T>>;

    fn has_changes(&self) -> bool;

    /// See [`Watch::outdated_bytes`].
    fn outdated_bytes(&self) -> usize;
}

impl Node {
    /// Watches every live member's entries whose keys start with `prefix`.
    ///
    /// The watch first reports everything that [`find`](Node::find) would return now as
    /// [`Change::Added`], and then each change as it happens.
    ///
    /// One member can have several matching keys, so if you keep the entries in a table, index it
    /// by both member and key.
    ///
    /// ```
    /// use grapevine_cluster::{Change, Node};
    /// use std::collections::BTreeMap;
    ///
    /// let node = Node::builder().start()?;
    /// node.set("service/web", "10.0.0.7:80")?;
    ///
    /// let watch = node.watch("service/");
    /// let mut addresses = BTreeMap::new();
    /// # node.stop();
    /// for change in watch {
    ///     match change {
    ///         Change::Added(entry) | Change::Updated(entry) => match entry.decode::<String>() {
    ///             Ok(address) => addresses.insert((entry.peer, entry.key), address),
    ///             // One member's bad value must not end the loop.
    ///             Err(_) => addresses.remove(&(entry.peer, entry.key)),
    ///         },
    ///         Change::Removed(entry) => addresses.remove(&(entry.peer, entry.key)),
    ///     };
    ///     println!("services: {addresses:?}");
    /// }
    /// # assert_eq!(addresses[&(node.addr(), "service/web".into())], "10.0.0.7:80");
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn watch(&self, prefix: &str) -> Watch {
        let events = self.subscribe(EventFilter::for_watch(prefix));
        let node = Arc::downgrade(&self.inner.backend);
        Watch::new(events, LiveView::new(node, prefix))
    }
}

impl<T> Watch<T> {
    /// Creates a watch that begins with the current entries. The caller has already subscribed to
    /// `events`, so no change can slip through in between.
    pub(crate) fn new(events: Subscription, mut view: impl View<T> + 'static) -> Watch<T> {
        view.refresh_all();
        Watch { events, view: Mutex::new(Box::new(view)) }
    }

    /// Blocks until the next change. Returns `None` once the node has stopped and no changes
    /// remain.
    pub fn recv(&self) -> Option<Change<T>> {
        self.recv_timeout(Duration::MAX).ok()
    }

    /// Waits up to `timeout` for the next change.
    ///
    /// # Errors
    /// Returns `Timeout` if nothing changed in time, or `Disconnected` once the node has stopped
    /// and no changes remain.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<Change<T>, RecvTimeoutError> {
        if let Some(found) = self.events.simulate(timeout, || self.try_recv()) {
            return found;
        }
        let start = sync::now();
        loop {
            match self.try_recv() {
                Ok(change) => return Ok(change),
                Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
                Err(TryRecvError::Empty) => {}
            }
            let left = timeout.saturating_sub(sync::now() - start);
            if left.is_zero() {
                return Err(RecvTimeoutError::Timeout);
            }
            let event = self.events.recv_timeout(left)?;
            self.update(&event);
        }
    }

    /// Returns the next change without blocking.
    ///
    /// # Errors
    /// Returns `Empty` if no change is ready, or `Disconnected` once the node has stopped and no
    /// changes remain.
    pub fn try_recv(&self) -> Result<Change<T>, TryRecvError> {
        // Handle only the events that are already queued, or a busy node could keep this call from
        // returning. The extra iteration is for `Missed`, which isn't stored in the channel.
        for _ in 0..=self.events.queued() {
            if let Some(change) = self.next_found() {
                return Ok(change);
            }
            let event = match self.events.try_recv() {
                Ok(event) => event,
                // Another thread may have found changes just before the descriptor was cleared.
                Err(error) => return self.next_found().ok_or(error),
            };
            self.update(&event);
            if let Event::Missed { .. } = event {
                // The queue may overflow again during each search of all entries.
                break;
            }
        }
        if let Some(change) = self.next_found() {
            return Ok(change);
        }
        // The descriptor is still readable, so later events would not wake an edge-triggered loop.
        self.events.wake_again();
        Err(TryRecvError::Empty)
    }

    /// Returns a blocking iterator over the changes, which ends when the node stops.
    pub fn iter(&self) -> impl Iterator<Item = Change<T>> + '_ {
        std::iter::from_fn(|| self.recv())
    }

    /// Returns an iterator over the changes that are ready, which never blocks.
    pub fn try_iter(&self) -> impl Iterator<Item = Change<T>> + '_ {
        std::iter::from_fn(|| self.try_recv().ok())
    }

    /// Returns a channel for `crossbeam_channel::select!` that is ready while there is something to
    /// read.
    ///
    /// When it is selected, call [`try_recv`](Watch::try_recv), once or until it fails. It may find
    /// nothing, because changes can cancel each other out. The channel disconnects once the node
    /// has stopped and you have read every change. Subscriptions to events and topics [work the
    /// same way](Subscription::readable).
    ///
    /// ```
    /// use crossbeam_channel::select;
    /// use grapevine_cluster::{Node, Topic, TryRecvError};
    ///
    /// let node = Node::builder().start()?;
    /// let services = node.watch("service/");
    /// let deploys = node.topic("deploys")?.subscribe();
    /// # node.stop();
    /// loop {
    ///     select! {
    ///         recv(services.readable()) -> _ => match services.try_recv() {
    ///             Ok(change) => println!("{change:?}"),
    ///             Err(TryRecvError::Empty) => {}
    ///             Err(TryRecvError::Disconnected) => break,
    ///         },
    ///         recv(deploys.readable()) -> _ => match deploys.try_recv() {
    ///             Ok(delivery) => println!("{delivery:?}"),
    ///             Err(TryRecvError::Empty) => {}
    ///             Err(TryRecvError::Disconnected) => break,
    ///         },
    ///     }
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// `select!` doesn't advance a simulation's clock, so give it a `default` case there.
    #[doc(alias = "receiver", alias = "select")]
    pub fn readable(&self) -> &Receiver<()> {
        let readable = self.events.readable();
        if self.view.lock().has_changes() {
            self.events.wake();
        }
        readable
    }

    /// Adds a file descriptor so that you can wait for changes in an event loop.
    ///
    /// The descriptor is readable while changes are pending and after the node has stopped. Expect
    /// spurious wakeups, because changes can cancel each other out.
    ///
    /// # Errors
    /// Returns an I/O error if the descriptor can't be created, for example because the process has
    /// too many open files.
    pub fn pollable(self) -> std::io::Result<Pollable<Self>> {
        let signal = self.events.poll_signal()?;
        Ok(Pollable::new(self, signal))
    }

    /// Returns a change without looking for new ones, so on a new watch this ends after the
    /// initial entries. Not public API.
    #[doc(hidden)]
    pub fn next_found(&self) -> Option<Change<T>> {
        let mut view = self.view.lock();
        let change = view.next_change();
        if view.has_changes() {
            // The descriptor follows the queue of events, which may be empty by now.
            self.events.wake();
        } else if change.is_some() {
            // `select!` has used up the signal for any events that are queued behind this change.
            self.events.wake_if_pending();
        }
        change
    }

    /// Looks at all entries, so that `next_found` leads up to the current state. Not public API.
    #[doc(hidden)]
    pub fn find_all(&self) {
        self.view.lock().refresh_all();
    }

    /// Whether changes may be waiting to be read. Not public API.
    #[doc(hidden)]
    pub fn is_behind(&self) -> bool {
        self.events.queued() > 0 || self.view.lock().has_changes()
    }

    /// Estimates this watch's part of the memory of the entries that the node has replaced, and that
    /// it keeps until its changes are read. Not public API.
    #[doc(hidden)]
    pub fn outdated_bytes(&self) -> usize {
        self.view.lock().outdated_bytes()
    }

    /// Refreshes the entries affected by an event.
    fn update(&self, event: &Event) {
        let mut view = self.view.lock();
        if let Event::Missed { .. } = event {
            self.events.skip_waiting();
            view.refresh_all();
        } else {
            view.refresh(event, self.events.queued());
        }
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// Drops the first item of a queue, and frees the queue after the last one, because it may have been
/// long.
pub(crate) fn drop_first<T>(queue: &mut VecDeque<T>) {
    queue.pop_front();
    if queue.is_empty() {
        *queue = VecDeque::new();
    }
}

#[cfg(all(test, unix, not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn descriptor_is_readable_for_changes_that_another_thread_has_found() {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};

        let node = Node::builder().start().unwrap();
        let watch = node.watch("k/").pollable().unwrap();
        node.set("k/a", 1).unwrap();
        node.set("k/b", 1).unwrap();
        // One thread takes the events, and the event loop finds nothing before it has handled them.
        while watch.events.try_recv().is_ok() {}
        assert_eq!(watch.try_recv(), Err(TryRecvError::Empty));
        watch.update(&Event::Missed { count: 2 });
        assert!(watch.try_recv().is_ok());

        let at_once = Timespec::default();
        assert_eq!(poll(&mut [PollFd::new(&watch, PollFlags::IN)], Some(&at_once)), Ok(1));
    }
}

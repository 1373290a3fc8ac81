//! Subscriptions in an event loop: a file descriptor that is readable while events wait.

#[cfg(unix)]
pub use unix::Pollable;
#[cfg(unix)]
pub(crate) use unix::Readiness;

/// Never created: this system has no such descriptors.
#[cfg(not(unix))]
#[derive(Debug)]
pub(crate) enum Readiness {}

#[cfg(not(unix))]
impl Readiness {
    pub(crate) fn set(&self) {}

    pub(crate) fn clear(&self) {}
}

#[cfg(unix)]
mod unix {
    use std::io::{self, Read, Write};
    use std::ops::Deref;
    use std::os::fd::{AsFd, BorrowedFd};
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    use crate::sync::{AtomicBool, Ordering};

    /// A [`Subscription`](crate::runtime::subscription::Subscription) or a
    /// [`Watch`](crate::node::watch::Watch) with a file descriptor, for `poll`, `epoll`, `select`
    /// and the event loops that are built on them.
    ///
    /// The descriptor is readable while something waits. Call `try_recv` until it returns an error.
    /// Do not read from the descriptor. After the node has stopped, it stays readable, and
    /// `try_recv` returns `Disconnected`.
    ///
    /// ```
    /// use grapevine::Node;
    /// use rustix::event::{PollFd, PollFlags, poll};
    ///
    /// let node = Node::builder().start()?;
    /// let events = node.subscribe().pollable()?;
    /// node.set("zone", "eu-1")?;
    /// poll(&mut [PollFd::new(&events, PollFlags::IN)], None)?;
    /// while let Ok(event) = events.try_recv() {
    ///     println!("{event:?}");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[derive(Debug)]
    pub struct Pollable<S> {
        source: S,
        readiness: Arc<Readiness>,
    }

    impl<S> Pollable<S> {
        pub(crate) fn new(source: S, readiness: Arc<Readiness>) -> Self {
            Pollable { source, readiness }
        }
    }

    impl<S> Deref for Pollable<S> {
        type Target = S;

        fn deref(&self) -> &S {
            &self.source
        }
    }

    impl<S> AsFd for Pollable<S> {
        fn as_fd(&self) -> BorrowedFd<'_> {
            self.readiness.reader.as_fd()
        }
    }

    /// A pair of sockets. The first one is readable while the flag is set.
    #[derive(Debug)]
    pub(crate) struct Readiness {
        reader: UnixStream,
        writer: UnixStream,
        /// Avoids a system call for each event but the first.
        is_set: AtomicBool,
    }

    impl Readiness {
        /// Creates a pair that is readable.
        pub(crate) fn new() -> io::Result<Readiness> {
            let (reader, writer) = UnixStream::pair()?;
            reader.set_nonblocking(true)?;
            writer.set_nonblocking(true)?;
            let readiness = Readiness { reader, writer, is_set: AtomicBool::new(false) };
            readiness.set();
            Ok(readiness)
        }

        pub(crate) fn set(&self) {
            if !self.is_set.swap(true, Ordering::SeqCst) {
                // A full buffer is readable already.
                let _ = (&self.writer).write(&[1]);
            }
        }

        /// Call it only when the queue is empty, and then read the queue again: an event that
        /// arrived in between did not set the flag.
        pub(crate) fn clear(&self) {
            let _ = (&self.reader).read(&mut [0; 64]);
            self.is_set.store(false, Ordering::SeqCst);
        }
    }
}

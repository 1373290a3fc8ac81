//! Wakes the reader of a subscription that waits in an event loop or in `select!`.
//!
//! The reader gets a signal rather than the items, because a watch's changes, `Missed` and the
//! current state are all computed when they are read. A channel that carried them would need a
//! thread to fill it, which would make simulations unrepeatable.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::runtime::pollable::PollSignal;
use crate::sync::{Mutex, Receiver, unbounded};

/// A file descriptor and a channel, each of which exists only once the application asks for it.
#[derive(Default)]
pub(super) struct Wakeup {
    pub(super) descriptor: OnceLock<Arc<PollSignal>>,
    /// Sends to the channel. It is a closure, so that only applications that use it link its code.
    signal: Mutex<Option<Box<dyn Fn() + Send>>>,
    /// Spares the publisher the lock. The flags aren't modeled for Shuttle, whose exhaustive search
    /// of subscriptions would grow too large.
    has_channel: AtomicBool,
    has_source_ended: AtomicBool,
}

/// The publisher's side of a [`Wakeup`]. Dropping it wakes the reader, so that it notices the end.
pub(super) struct Waker(pub(super) Arc<Wakeup>);

impl Wakeup {
    pub(super) fn wake(&self) {
        if let Some(descriptor) = self.descriptor.get() {
            descriptor.set();
        }
        if self.has_channel.load(Ordering::SeqCst)
            && let Some(signal) = &*self.signal.lock()
        {
            signal();
        }
    }

    /// Returns the receiver in `slot`, and creates it on the first call. It holds at most one signal.
    pub(super) fn channel<'a>(&self, slot: &'a OnceLock<Receiver<()>>) -> &'a Receiver<()> {
        let mut signal = self.signal.lock();
        self.has_channel.store(true, Ordering::SeqCst);
        slot.get_or_init(|| {
            let (sender, receiver) = unbounded();
            *signal = Some(Box::new(move || {
                if sender.is_empty() {
                    let _ = sender.try_send(());
                }
            }));
            receiver
        })
    }

    pub(super) fn close_channel(&self) {
        *self.signal.lock() = None;
    }

    pub(super) fn has_source_ended(&self) -> bool {
        self.has_source_ended.load(Ordering::SeqCst)
    }
}

impl Waker {
    pub(super) fn wake(&self) {
        self.0.wake();
    }
}

impl Drop for Waker {
    fn drop(&mut self) {
        self.0.has_source_ended.store(true, Ordering::SeqCst);
        self.wake();
    }
}

impl fmt::Debug for Waker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waker")
    }
}

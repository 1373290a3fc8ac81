//! Wakes the reader of a subscription that waits in an event loop or in `select!`.

use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::runtime::pollable::Readiness;
use crate::sync::{Mutex, Receiver, unbounded};

/// A file descriptor and a channel, each of which exists only once the application asks for it.
#[derive(Default)]
pub(super) struct Wakeup {
    pub(super) descriptor: OnceLock<Arc<Readiness>>,
    channel: Mutex<Channel>,
}

#[derive(Default)]
struct Channel {
    /// A closure, so that only applications that use the channel link its code.
    signal: Option<Box<dyn Fn() + Send>>,
    has_source_ended: bool,
}

/// The publisher's side of a [`Wakeup`]. Dropping it wakes the reader, so that it notices the end.
pub(super) struct Waker(pub(super) Arc<Wakeup>);

impl Wakeup {
    pub(super) fn wake(&self) {
        if let Some(descriptor) = self.descriptor.get() {
            descriptor.set();
        }
        if let Some(signal) = &self.channel.lock().signal {
            signal();
        }
    }

    /// Returns the receiver in `slot`, and creates it on the first call. It holds at most one signal.
    pub(super) fn channel<'a>(&self, slot: &'a OnceLock<Receiver<()>>) -> &'a Receiver<()> {
        let mut channel = self.channel.lock();
        slot.get_or_init(|| {
            let (sender, receiver) = unbounded();
            channel.signal = Some(Box::new(move || {
                if sender.is_empty() {
                    let _ = sender.try_send(());
                }
            }));
            receiver
        })
    }

    pub(super) fn close_channel(&self) {
        self.channel.lock().signal = None;
    }

    pub(super) fn has_source_ended(&self) -> bool {
        self.channel.lock().has_source_ended
    }
}

impl Waker {
    pub(super) fn wake(&self) {
        self.0.wake();
    }
}

impl Drop for Waker {
    fn drop(&mut self) {
        self.0.channel.lock().has_source_ended = true;
        self.wake();
    }
}

impl fmt::Debug for Waker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Waker")
    }
}

//! A model of [`crate::sync`] on shuttle's scheduler. It adds a clock, because waits in shuttle
//! never time out.
//!
//! The clock advances only when no thread can run, and then to the next deadline. A lost wakeup
//! therefore shows as a late one.
//!
//! We use shuttle because Loom is limited to five threads and doesn't support timeouts. Shuttle
//! doesn't explore weak memory orderings, so use `SeqCst` for any atomic that coordinates threads.

mod channel;
mod lock;
mod time;

pub(crate) use channel::{Receiver, Sender, receive, unbounded};
pub(crate) use lock::{Condvar, Mutex, MutexGuard};
pub(crate) use shuttle::sync::atomic::{AtomicBool, AtomicU64, Ordering};
pub(crate) use time::{elapsed, is_passing, now, pass, uptime, wall_clock, wall_micros};

/// Resets the clock and the threads for a new execution.
pub(crate) fn reset() {
    time::reset();
    thread::reset();
}

/// Returns a constant, so that only the schedules differ.
pub(crate) fn unpredictable() -> u64 {
    7
}

#[cfg(feature = "encryption")]
pub(crate) fn random(bytes: &mut [u8]) -> std::io::Result<()> {
    bytes.fill(7);
    Ok(())
}

/// Threads, with a way for tests to make a spawn fail.
pub(crate) mod thread {
    use std::cell::{Cell, RefCell};
    use std::io;
    use std::time::Duration;

    use crate::sync::model::time;

    pub(crate) use shuttle::thread::{JoinHandle, ThreadId, current, spawn};

    std::thread_local! {
        static REFUSED: Cell<Option<usize>> = const { Cell::new(None) };
        static RUNNING: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    }

    pub(super) fn reset() {
        REFUSED.set(None);
        RUNNING.take();
    }

    /// Returns the names of the running threads that a [`Builder`] has started.
    pub(crate) fn running() -> Vec<String> {
        let mut names = RUNNING.with_borrow(Clone::clone);
        names.sort_unstable();
        names
    }

    /// Lets this many threads start, and then fails the next spawn.
    pub(crate) fn refuse_after(threads: usize) {
        REFUSED.set(Some(threads));
    }

    pub(crate) struct Builder {
        name: String,
        stack_size: usize,
    }

    impl Builder {
        pub(crate) fn new() -> Self {
            Builder { name: String::new(), stack_size: 0 }
        }

        pub(crate) fn name(self, name: String) -> Self {
            Builder { name, ..self }
        }

        pub(crate) fn stack_size(self, stack_size: usize) -> Self {
            Builder { stack_size, ..self }
        }

        pub(crate) fn spawn(
            self,
            body: impl FnOnce() + Send + 'static,
        ) -> io::Result<JoinHandle<()>> {
            match REFUSED.get() {
                Some(0) => {
                    REFUSED.set(None);
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                left => REFUSED.set(left.map(|left| left - 1)),
            }
            let name = self.name.clone();
            RUNNING.with_borrow_mut(|running| running.push(name.clone()));
            shuttle::thread::Builder::new().name(self.name).stack_size(self.stack_size).spawn(
                move || {
                    body();
                    RUNNING.with_borrow_mut(|running| {
                        if let Some(index) = running.iter().position(|other| *other == name) {
                            running.swap_remove(index);
                        }
                    });
                },
            )
        }
    }

    pub(crate) fn sleep(duration: Duration) {
        time::sleep(duration);
    }
}

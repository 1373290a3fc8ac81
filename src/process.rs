//! Process-wide tracking of this library's threads and sockets.

mod stack;
pub(crate) mod streams;

use std::io;
use std::ops::Deref;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use crate::sync::thread::{Builder, JoinHandle};

/// How many of this library's threads are running, and which process started the latest one.
static THREADS: AtomicUsize = AtomicUsize::new(0);
static OWNER: AtomicU32 = AtomicU32::new(0);

/// A wrapper around thread creation. It must call its argument, which spawns the thread.
pub type SpawnHook = fn(&mut dyn FnMut());
static SPAWN_HOOK: OnceLock<SpawnHook> = OnceLock::new();

/// Spawns all of this library's future threads from inside `hook`. Only the first call has an
/// effect.
///
/// Threads inherit the signal mask, so a hook that blocks all signals around the spawn ensures that
/// they are delivered only to the application's own threads.
pub fn set_spawn_hook(hook: SpawnHook) {
    SPAWN_HOOK.get_or_init(|| hook);
}

/// Counts a thread until it is dropped.
struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Spawns a thread that may hold or wait on a node's locks.
pub(crate) fn spawn_counted(
    name: &str,
    stack_bytes: usize,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    OWNER.store(std::process::id(), Ordering::SeqCst);
    THREADS.fetch_add(1, Ordering::SeqCst);
    let counted = Counted;
    spawn(name, Some(stack_bytes), move || {
        let _counted = counted;
        work();
    })
}

/// Starts a thread that can use `stack_bytes` of stack. One that runs the application's code should
/// get `None`, which is the standard library's default.
pub fn spawn(
    name: &str,
    stack_bytes: Option<usize>,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let builder = Builder::new().name(name.to_owned()).stack_size(stack::size_for(stack_bytes));
    // Boxed, so that the code that starts a thread is compiled only once.
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    // The hook takes an `FnMut`, but the thread can start only once.
    let mut unstarted = Some((builder, work));
    let mut started = None;
    let mut start = || {
        started = unstarted.take().map(|(builder, work)| builder.spawn(work));
    };
    match SPAWN_HOOK.get() {
        Some(hook) => hook(&mut start),
        None => start(),
    }
    started.unwrap_or_else(|| Err(io::Error::other("the spawn hook did not start the thread")))
}

/// Whether this process was forked while a node was running. If so, no node can run here, because
/// `parking_lot` has one table of all waiting threads, and its entries point into the stacks of
/// threads that are gone.
pub fn has_lost_threads() -> bool {
    THREADS.load(Ordering::SeqCst) > 0 && OWNER.load(Ordering::SeqCst) != std::process::id()
}

/// One bit for each descriptor of an [`Unshared`] socket, up to the usual Linux limit. Pages that
/// are never written take no memory.
#[cfg(unix)]
static SOCKETS: [AtomicU32; 32_768] = [const { AtomicU32::new(0) }; 32_768];
/// The number of words that may have a bit set.
#[cfg(unix)]
static SOCKET_WORDS: AtomicUsize = AtomicUsize::new(0);

/// Calls `close` with the descriptor of each socket that a forked child has inherited from this
/// library. A child that keeps them open keeps its parent's ports in use, even after a crash.
///
/// Call it only in the child, right after the fork, and never drop the parent's nodes there. It
/// neither locks nor allocates, so it is safe in a `pthread_atfork` handler.
#[cfg(unix)]
pub fn take_inherited_sockets(mut close: impl FnMut(std::os::fd::RawFd)) {
    let words = &SOCKETS[..SOCKET_WORDS.load(Ordering::SeqCst)];
    for (index, word) in words.iter().enumerate() {
        let bits = word.swap(0, Ordering::SeqCst);
        for bit in 0..32 {
            if bits & (1 << bit) != 0 {
                close((index * 32 + bit) as std::os::fd::RawFd);
            }
        }
    }
}

/// A socket or lock file that forked children should not keep.
#[derive(Debug)]
pub struct Unshared<S: Socket>(S);

#[cfg(unix)]
pub(crate) use std::os::fd::AsRawFd as Socket;
#[cfg(windows)]
pub(crate) use std::os::windows::io::AsRawSocket as Socket;

impl<S: Socket> Unshared<S> {
    /// Marks the socket until it is dropped.
    pub fn new(socket: S) -> Self {
        let socket = Unshared(socket);
        socket.mark(true);
        socket
    }

    #[cfg(unix)]
    fn mark(&self, is_open: bool) {
        let descriptor = self.0.as_raw_fd() as usize;
        let index = descriptor / 32;
        let bit = 1 << (descriptor % 32);
        let Some(word) = SOCKETS.get(index) else { return };
        SOCKET_WORDS.fetch_max(index + 1, Ordering::SeqCst);
        if is_open {
            word.fetch_or(bit, Ordering::SeqCst);
        } else {
            word.fetch_and(!bit, Ordering::SeqCst);
        }
    }

    #[cfg(not(unix))]
    fn mark(&self, _: bool) {}
}

impl<S: Socket> Deref for Unshared<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.0
    }
}

impl<S: Socket> Drop for Unshared<S> {
    /// Runs before the socket is closed, so a child never closes a descriptor that the application
    /// has reused.
    fn drop(&mut self) {
        self.mark(false);
    }
}

#[cfg(all(test, unix, not(shuttle)))]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn socket_is_marked_while_it_is_open() {
        // A descriptor that no other test uses.
        struct Fake;
        impl AsRawFd for Fake {
            fn as_raw_fd(&self) -> i32 {
                1_000_003
            }
        }
        let socket = Unshared::new(Fake);
        let word = || SOCKETS[31_250].load(Ordering::SeqCst);
        assert_eq!(word(), 1 << 3);
        drop(socket);
        assert_eq!(word(), 0);
    }
}

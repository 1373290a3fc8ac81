//! Prepares the host process for signals and forks. The bindings share this file, because the
//! library has no `unsafe` code.

use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

static FORKS: AtomicUsize = AtomicUsize::new(0);

/// Returns a counter that increases in a forked child. A value created under a different count must
/// be neither used nor dropped, because its threads are gone and may have held locks.
pub(crate) fn forks() -> usize {
    FORKS.load(Ordering::Relaxed)
}

/// Call this before the library creates any thread or socket.
pub(crate) fn prepare() {
    static ONCE: Once = Once::new();
    ONCE.call_once(system::prepare);
}

#[cfg(not(unix))]
mod system {
    /// There are neither signals nor forks.
    pub(super) fn prepare() {}
}

#[cfg(unix)]
mod system {
    use std::mem::MaybeUninit;
    use std::ptr::null_mut;

    use super::{FORKS, Ordering};

    pub(super) fn prepare() {
        grapevine_embed::host::set_spawn_hook(with_signals_blocked);
        // SAFETY: the handlers neither lock nor allocate.
        unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
    }

    extern "C" fn before_fork() {
        grapevine_embed::host::before_fork();
    }

    extern "C" fn in_parent() {
        grapevine_embed::host::after_fork_in_parent();
    }

    extern "C" fn in_child() {
        grapevine_embed::host::after_fork_in_child();
        FORKS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the owners of these descriptors are never used or dropped in this process.
        grapevine_embed::host::take_inherited_sockets(|socket| _ = unsafe { libc::close(socket) });
    }

    /// The new thread inherits the mask, so the signal handlers of the host run on its own threads.
    fn with_signals_blocked(spawn: &mut dyn FnMut()) {
        let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
        // SAFETY: both sets live here, and each is filled before it is read.
        unsafe {
            libc::sigfillset(all.as_mut_ptr());
            libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), before.as_mut_ptr());
            spawn();
            libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), null_mut());
        }
    }
}

//! Prepares the host process for signals, forks and floating-point modes. The bindings share this
//! file, because the library has no `unsafe` code.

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
    #[cfg(unix)]
    grapevine_embed::host::reserve_standard_streams();
}

/// Runs `work` without floating-point traps and with the usual rounding, which Rust relies on.
/// Free Pascal, for one, enables traps.
pub(crate) fn with_default_floats<R>(work: impl FnOnce() -> R) -> R {
    let _restored_on_drop = floats::HostModes::set_aside();
    work()
}

/// Rust only uses SSE here, whose traps the C functions leave on with musl and MinGW.
#[cfg(target_arch = "x86_64")]
mod floats {
    /// No traps, the usual rounding, and no flushing to zero.
    const DEFAULT: u32 = 0x1f80;

    pub(super) struct HostModes(u32);

    impl HostModes {
        pub(super) fn set_aside() -> HostModes {
            HostModes(swap_mxcsr(DEFAULT))
        }
    }

    impl Drop for HostModes {
        fn drop(&mut self) {
            swap_mxcsr(self.0);
        }
    }

    fn swap_mxcsr(modes: u32) -> u32 {
        let mut before = 0;
        // SAFETY: both pointers are valid, and `modes` is the default or came from the register.
        unsafe {
            std::arch::asm!("stmxcsr [{}]", "ldmxcsr [{}]", in(reg) &mut before, in(reg) &modes);
        }
        before
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod floats {
    use std::ffi::c_int;

    /// Larger than any system's `fenv_t`.
    type Environment = [u64; 16];
    const TO_NEAREST: c_int = 0;

    unsafe extern "C" {
        fn feholdexcept(saved: *mut Environment) -> c_int;
        fn fesetround(mode: c_int) -> c_int;
        fn fesetenv(saved: *const Environment) -> c_int;
    }

    pub(super) struct HostModes(Environment);

    impl HostModes {
        pub(super) fn set_aside() -> HostModes {
            let mut saved = [0; 16];
            // SAFETY: `saved` has room for the environment.
            unsafe {
                feholdexcept(&mut saved);
                fesetround(TO_NEAREST);
            }
            HostModes(saved)
        }
    }

    impl Drop for HostModes {
        fn drop(&mut self) {
            // SAFETY: `feholdexcept` has filled it.
            unsafe { fesetenv(&self.0) };
        }
    }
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

    use super::{FORKS, Ordering, with_default_floats};

    pub(super) fn prepare() {
        // A new thread inherits the floating-point modes too.
        grapevine_embed::host::set_spawn_hook(|spawn| {
            with_default_floats(|| with_signals_blocked(spawn))
        });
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

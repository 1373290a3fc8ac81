//! Descriptors, cancellation and unloading, for each system.

pub(crate) use inner::*;

#[cfg(unix)]
mod inner {
    use std::ffi::c_int;
    use std::mem::MaybeUninit;
    use std::os::fd::{AsFd, AsRawFd};
    use std::time::Duration;

    pub type gv_fd = c_int;

    pub(crate) fn descriptor(source: &impl AsFd) -> gv_fd {
        source.as_fd().as_raw_fd()
    }

    /// Waits up to `timeout` for `source` to become readable, and returns how long its reader
    /// should still wait. Returns `None` if a signal handler has run, which only `poll` notices.
    pub(crate) fn wait_readable(source: &impl AsFd, timeout: Duration) -> Option<Duration> {
        let mut entry = libc::pollfd { fd: descriptor(source), events: libc::POLLIN, revents: 0 };
        let milliseconds = timeout.as_micros().div_ceil(1_000).try_into().unwrap_or(c_int::MAX);
        // SAFETY: the array has one entry.
        if timeout.is_zero() || unsafe { libc::poll(&mut entry, 1, milliseconds) } >= 0 {
            return Some(Duration::ZERO);
        }
        (std::io::Error::last_os_error().raw_os_error() != Some(libc::EINTR)).then_some(timeout)
    }

    const CANCEL_DISABLE: c_int = if cfg!(target_vendor = "apple") { 0 } else { 1 };

    // glibc cancels a thread by unwinding its stack.
    unsafe extern "C-unwind" {
        safe fn pthread_testcancel();
        safe fn pthread_setcancelstate(state: c_int, before: &mut c_int) -> c_int;
    }

    /// Runs code that holds locks or memory. `pthread_cancel` takes effect only afterwards.
    pub(crate) fn without_cancellation<R>(work: impl FnOnce() -> R) -> R {
        let mut before = 0;
        pthread_setcancelstate(CANCEL_DISABLE, &mut before);
        let result = work();
        pthread_setcancelstate(before, &mut 0);
        result
    }

    /// Ends the thread if it was canceled. No caller may own a value with a destructor.
    pub(crate) fn cancellation_point() {
        pthread_testcancel();
    }

    /// Makes `dlclose` keep this code. Some threads outlive `gv_close`, such as one that waits for
    /// DNS, and so do the destructors of thread-local variables.
    pub(crate) fn stay_loaded() {
        let mut object = MaybeUninit::uninit();
        // SAFETY: `dladdr` fills `object` unless it returns 0. With RTLD_NOLOAD, `dlopen` runs no
        // code. It fails for the main executable, which is never unloaded.
        unsafe {
            if libc::dladdr(stay_loaded as *const _, object.as_mut_ptr()) != 0 {
                let flags = libc::RTLD_LAZY | libc::RTLD_NOLOAD | libc::RTLD_NODELETE;
                if libc::dlopen(object.assume_init().dli_fname, flags).is_null() {
                    libc::dlerror();
                }
            }
        }
    }
}

#[cfg(windows)]
mod inner {
    use std::ffi::c_void;
    use std::os::windows::io::{AsRawSocket, AsSocket};
    use std::time::Duration;

    pub type gv_fd = isize;

    pub(crate) fn descriptor(source: &impl AsSocket) -> gv_fd {
        source.as_socket().as_raw_socket() as gv_fd
    }

    pub(crate) fn without_cancellation<R>(work: impl FnOnce() -> R) -> R {
        work()
    }

    /// There are no signals, so the reader does the waiting.
    pub(crate) fn wait_readable(_: &impl AsSocket, timeout: Duration) -> Option<Duration> {
        Some(timeout)
    }

    pub(crate) fn cancellation_point() {}

    /// Makes `FreeLibrary` keep this code, because some threads outlive `gv_close`.
    pub(crate) fn stay_loaded() {
        const PIN_FROM_ADDRESS: u32 = 0x1 | 0x4;
        #[link(name = "kernel32")]
        unsafe extern "system" {
            fn GetModuleHandleExW(flags: u32, name: *const c_void, module: &mut isize) -> i32;
        }
        // SAFETY: with these flags, the name is an address within the module.
        unsafe { GetModuleHandleExW(PIN_FROM_ADDRESS, stay_loaded as *const _, &mut 0) };
    }
}

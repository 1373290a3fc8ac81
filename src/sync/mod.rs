//! Locks, channels, threads, clocks and randomness, either real or modeled for tests.
//!
//! All other modules import them from here, so that the same code runs with both. Only tests that
//! are built with `--cfg shuttle` get the model.

#[cfg(all(test, shuttle))]
pub(crate) mod model;

#[cfg(not(all(test, shuttle)))]
mod system {
    #[cfg(target_has_atomic = "64")]
    pub(crate) use std::sync::atomic::AtomicU64;
    pub(crate) use std::sync::atomic::{AtomicBool, Ordering};
    pub(crate) use std::thread;

    #[cfg(not(target_has_atomic = "64"))]
    pub(crate) use portable_atomic::AtomicU64;

    pub(crate) use crossbeam_channel::{Receiver, Sender, unbounded};
    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard};

    use std::hash::{BuildHasher, Hasher, RandomState};
    use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

    use crossbeam_channel::{RecvTimeoutError, Select};

    /// Like `recv_timeout`, which yields the CPU four times before it sleeps or gives up. On a busy
    /// host, the thread then waits behind all others, even once its message is there.
    pub(crate) fn receive<T>(from: &Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
        let mut select = Select::new();
        select.recv(from);
        let ready = select.select_timeout(timeout).map_err(|_| RecvTimeoutError::Timeout)?;
        ready.recv(from).map_err(|_| RecvTimeoutError::Disconnected)
    }

    #[inline]
    pub(crate) fn now() -> Instant {
        Instant::now()
    }

    /// The time since the machine started, or since the first call. On Linux it includes the time
    /// for which the machine was suspended.
    #[inline]
    pub(crate) fn uptime() -> Duration {
        #[cfg(target_os = "linux")]
        {
            let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
            Duration::new(
                time.tv_sec.cast_unsigned(),
                u32::try_from(time.tv_nsec).unwrap_or_default(),
            )
        }
        #[cfg(not(target_os = "linux"))]
        {
            static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
            START.get_or_init(Instant::now).elapsed()
        }
    }

    /// The wall clock in milliseconds since the Unix epoch, or 1 if it is set earlier than that.
    pub(crate) fn wall_clock() -> u64 {
        wall_micros() / 1_000
    }

    /// The same in microseconds.
    pub(crate) fn wall_micros() -> u64 {
        let since =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(1_000, |since| since.as_micros());
        u64::try_from(since).unwrap_or(u64::MAX)
    }

    /// Fills `bytes` from the operating system's secure random number generator.
    #[cfg(feature = "encryption")]
    pub(crate) fn random(bytes: &mut [u8]) -> std::io::Result<()> {
        getrandom::fill(bytes).map_err(std::io::Error::from)
    }

    /// Returns a random number, from the keys that the standard library draws for its hash maps.
    pub(crate) fn unpredictable() -> u64 {
        let mut hasher = RandomState::new().build_hasher();
        // Forked processes inherit those keys.
        hasher.write(&std::process::id().to_ne_bytes());
        hasher.finish()
    }
}

#[cfg(all(test, shuttle, feature = "encryption"))]
pub(crate) use model::random;
#[cfg(all(test, shuttle))]
pub(crate) use model::{
    AtomicBool, AtomicU64, Condvar, Mutex, MutexGuard, Ordering, Receiver, Sender, now, receive,
    thread, unbounded, unpredictable, uptime, wall_clock, wall_micros,
};
#[cfg(not(all(test, shuttle)))]
pub(crate) use system::*;

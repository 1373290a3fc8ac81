//! Atomics, channels, threads, clocks and randomness. Locks are in `lock.rs`.

#[cfg(target_has_atomic = "64")]
pub(crate) use std::sync::atomic::AtomicU64;
pub(crate) use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
pub(crate) use std::thread;
use std::time::Instant;

pub(crate) use crossbeam_channel::{Receiver, Sender, after, bounded, never, select_biased};
pub(crate) use grapevine_cluster::support::{unpredictable, wall_clock};
// Only for the list of subscribers, which the library defines.
pub(crate) use parking_lot::Mutex;
#[cfg(not(target_has_atomic = "64"))]
pub(crate) use portable_atomic::AtomicU64;

#[inline]
pub(crate) fn now() -> Instant {
    Instant::now()
}

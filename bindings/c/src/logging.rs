//! The log, which goes to standard error unless the application reads it.

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};

use grapevine_cluster::{Error, Pollable, Subscription};
use grapevine_embed::host::{self, LogLine};
use log::LevelFilter;

use crate::boundary::{Problem, poll, received, run, wait};
use crate::guest;
use crate::handles::{Handle, borrow, free, give};
use crate::results::one;
use crate::system::{descriptor, gv_fd, stay_loaded};

pub type gv_log = Handle<Pollable<Subscription<LogLine>>>;

/// The values match the `log` crate.
#[repr(C)]
#[derive(Clone, Copy)]
pub enum gv_level {
    GV_LOG_OFF = 0,
    GV_LOG_ERROR = 1,
    GV_LOG_WARNING = 2,
    GV_LOG_INFO = 3,
    GV_LOG_DEBUG = 4,
    GV_LOG_TRACE = 5,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_line {
    level: gv_level,
    text: *const c_char,
    target: *const c_char,
}

/// The value of [`guest::forks`] in the process whose log has a reader.
static HAS_READER: AtomicUsize = AtomicUsize::new(usize::MAX);
/// The handle that has replaced all earlier ones.
static LATEST: AtomicUsize = AtomicUsize::new(0);

/// Prepares the process for the library's threads.
fn prepare() -> Result<(), Problem> {
    if host::has_lost_threads() {
        return Err(Error::Forked.into());
    }
    stay_loaded();
    guest::prepare();
    // Windows has already killed the log's thread by then.
    if cfg!(unix) {
        static AT_EXIT: Once = Once::new();
        // SAFETY: the handler stays loaded, and uses no thread-local variables.
        AT_EXIT.call_once(|| _ = unsafe { libc::atexit(flush_at_exit) });
    }
    Ok(())
}

extern "C" fn flush_at_exit() {
    host::flush_log();
}

/// Like [`prepare`], but also writes warnings to standard error unless the log has a reader.
pub(crate) fn prepare_with_log() -> Result<(), Problem> {
    prepare()?;
    if HAS_READER.swap(guest::forks(), Ordering::SeqCst) != guest::forks() {
        host::print_log()?;
    }
    Ok(())
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_take_log(level: c_int) -> *mut gv_log {
    run(|| {
        let level = usize::try_from(level).ok().and_then(|n| LevelFilter::iter().nth(n));
        let level = level.ok_or_else(|| Problem::new("config", "`level` is not a gv_level"))?;
        prepare()?;
        HAS_READER.store(guest::forks(), Ordering::SeqCst);
        let log = give(host::take_log(level).pollable()?);
        LATEST.store(log.addr(), Ordering::SeqCst);
        Ok(log)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_log_fd(log: *const gv_log) -> gv_fd {
    run(|| Ok(descriptor(&*borrow(log)?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_next_line(log: *mut gv_log, timeout: c_int) -> *mut gv_line {
    use gv_level::*;
    wait(timeout, ("line", null_mut()), |step| {
        let log = borrow(log)?;
        received(log.recv_timeout(poll(&log, step)?), |line| {
            let levels = [GV_LOG_OFF, GV_LOG_ERROR, GV_LOG_WARNING, GV_LOG_INFO, GV_LOG_DEBUG];
            let level = levels.get(line.level as usize).copied().unwrap_or(GV_LOG_TRACE);
            one(&line, |line, texts| gv_line {
                level,
                text: texts.put(&line.text),
                target: texts.put(&line.target),
            })
        })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_end_log(log: *mut gv_log) {
    free(log, |_| {
        if LATEST.load(Ordering::SeqCst) == log.addr() {
            HAS_READER.store(usize::MAX, Ordering::SeqCst);
            let _ = prepare_with_log();
        }
    });
}

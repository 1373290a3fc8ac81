//! The common parts of all functions: arguments, errors, panics and waiting.

use std::borrow::Cow;
use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use grapevine_cluster::support::hide_keys;
use grapevine_cluster::{Error, Pollable, RecvTimeoutError};
use grapevine_service::ActError;

use crate::guest::with_default_floats;
use crate::nul;
use crate::system::{cancellation_point, wait_readable, without_cancellation};

/// How often a waiting thread checks whether it was canceled or its handle was freed.
pub(crate) const STEP: Duration = Duration::from_millis(200);

/// Why a function failed.
#[derive(Default)]
pub(crate) struct Problem {
    code: CString,
    text: CString,
    details: Option<CString>,
    not_run: bool,
}

fn c_text(text: &str) -> CString {
    CString::new(nul::encode(text)).unwrap_or_default()
}

impl Problem {
    pub(crate) fn new(code: &str, text: impl AsRef<str>) -> Problem {
        Problem {
            code: c_text(code),
            text: c_text(&hide_keys(text.as_ref())),
            ..Problem::default()
        }
    }

    pub(crate) fn interrupted() -> Problem {
        Problem::new("interrupted", "a signal handler ran; call the function again to keep waiting")
    }

    pub(crate) fn with_not_run(self, not_run: bool) -> Problem {
        Problem { not_run, ..self }
    }

    /// Adds to the message what has become of a shared write.
    pub(crate) fn with_outcome(self, outcome: &str) -> Problem {
        let text = [self.text.as_bytes(), b"; ", outcome.as_bytes()].concat();
        Problem { text: CString::new(text).unwrap_or_default(), ..self }
    }

    pub(crate) fn is(&self, code: &str) -> bool {
        self.code.as_bytes() == code.as_bytes()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let not_run = matches!(error, Error::Stopped);
        Problem { not_run, ..Problem::new(error.code(), error.to_string()) }
    }
}

impl From<ActError> for Problem {
    fn from(error: ActError) -> Problem {
        let details = error.details().map(|details| c_text(&details.to_string()));
        let not_run = error.is_not_run();
        Problem { details, not_run, ..Problem::new(error.code(), error.to_string()) }
    }
}

impl From<std::io::Error> for Problem {
    fn from(error: std::io::Error) -> Problem {
        let text = format!("cannot create a descriptor or a thread: {error}");
        Problem { not_run: true, ..Problem::new("resources", text) }
    }
}

thread_local! {
    /// This thread's last error. It has already been destroyed when `atexit` handlers run.
    static LAST: RefCell<Problem> = RefCell::default();
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error() -> *const c_char {
    LAST.try_with(|last| last.borrow().text.as_ptr()).unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error_code() -> *const c_char {
    LAST.try_with(|last| last.borrow().code.as_ptr()).unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error_details() -> *const c_char {
    let details = LAST.try_with(|last| last.borrow().details.as_deref().map(CStr::as_ptr));
    details.ok().flatten().unwrap_or(std::ptr::null())
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error_not_run() -> c_int {
    LAST.try_with(|last| last.borrow().not_run).unwrap_or(false).into()
}

/// A type that a function of the interface returns.
pub(crate) trait Returned: Copy {
    const FAILED: Self;
}

impl Returned for f64 {
    const FAILED: f64 = -1.0;
}

impl Returned for c_int {
    const FAILED: c_int = -1;
}

#[cfg(windows)]
impl Returned for isize {
    const FAILED: isize = -1;
}

impl<T> Returned for *mut T {
    const FAILED: *mut T = std::ptr::null_mut();
}

/// Runs the body of a function. Any error or panic is saved for [`gv_error`].
pub(crate) fn run<R: Returned>(body: impl FnOnce() -> Result<R, Problem>) -> R {
    let caught = || catch_unwind(AssertUnwindSafe(body));
    let problem = match without_cancellation(|| with_default_floats(caught)) {
        Ok(Ok(result)) => return result,
        Ok(Err(problem)) => problem,
        Err(_) => {
            Problem::new("panicked", "the library panicked, which is a bug; please report it")
        }
    };
    keep(problem);
    R::FAILED
}

/// Keeps an error for [`gv_error`].
pub(crate) fn keep(problem: Problem) {
    let _ = LAST.try_with(|last| last.replace(problem));
}

/// Runs `step` with short timeouts until it produces a result. If `timeout` expires first, records
/// that no `what` arrived and returns `late`.
///
/// The thread may be canceled before each step, so every value here is `Copy`. The same must hold
/// in the caller, which is `extern "C-unwind"`.
pub(crate) fn wait<R: Returned>(
    timeout: c_int,
    (what, late): (&str, R),
    step: impl Copy + Fn(Duration) -> Result<Option<R>, Problem>,
) -> R {
    let (begun, mut left) = (Instant::now(), duration(timeout));
    loop {
        // This comes first, because a thread may loop over waits that all end in their first step.
        cancellation_point();
        let mut goes_on = false;
        let result = run(|| {
            let result = step(left.min(STEP))?;
            left = duration(timeout).saturating_sub(begun.elapsed());
            goes_on = result.is_none() && !left.is_zero();
            if result.is_none() && !goes_on {
                keep(Problem::new("timed_out", format!("timed out: no {what} arrived")));
            }
            Ok(result.unwrap_or(late))
        });
        if !goes_on {
            return result;
        }
    }
}

/// Waits for `source` in a way that a signal interrupts. Returns the timeout for `recv_timeout`.
pub(crate) fn poll<S>(source: &Pollable<S>, step: Duration) -> Result<Duration, Problem> {
    wait_readable(source, step).ok_or_else(Problem::interrupted)
}

/// Converts the outcome of `recv_timeout` for a step of [`wait`].
pub(crate) fn received<T, R>(
    outcome: Result<T, RecvTimeoutError>,
    convert: impl FnOnce(T) -> Result<R, Problem>,
) -> Result<Option<R>, Problem> {
    match outcome {
        Ok(item) => convert(item).map(Some),
        Err(RecvTimeoutError::Timeout) => Ok(None),
        Err(RecvTimeoutError::Disconnected) => Err(Error::Stopped.into()),
    }
}

/// # Safety
/// `text` is NULL or a NUL-terminated string.
pub(crate) unsafe fn text<'a>(name: &str, text: *const c_char) -> Result<Cow<'a, str>, Problem> {
    // SAFETY: see above.
    unsafe { optional(name, text) }?
        .ok_or_else(|| Problem::new("config", format!("`{name}` is NULL")))
}

/// # Safety
/// `text` is NULL or a NUL-terminated string.
pub(crate) unsafe fn optional<'a>(
    name: &str,
    text: *const c_char,
) -> Result<Option<Cow<'a, str>>, Problem> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: see above.
    let text = unsafe { CStr::from_ptr(text) };
    nul::decode(text.to_bytes())
        .map(Some)
        .ok_or_else(|| Problem::new("config", format!("`{name}` is not valid UTF-8")))
}

/// # Safety
/// `list` is NULL, or a NULL-terminated array of strings.
pub(crate) unsafe fn texts<'a>(
    name: &str,
    list: *const *const c_char,
) -> Result<Vec<Cow<'a, str>>, Problem> {
    let mut texts = Vec::new();
    // SAFETY: see above.
    while !list.is_null()
        && let Some(text) = unsafe { optional(name, *list.add(texts.len())) }?
    {
        texts.push(text);
    }
    Ok(texts)
}

/// Converts a timeout in milliseconds. A negative value means no limit.
pub(crate) fn duration(timeout: c_int) -> Duration {
    u64::try_from(timeout).map_or(Duration::MAX, Duration::from_millis)
}

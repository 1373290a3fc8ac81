//! The common parts of all functions: arguments, errors, panics, forks and signals.

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int};
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use grapevine::Error;
use grapevine::service::ActError;

/// Why a function failed.
pub(crate) struct Problem {
    code: String,
    text: String,
}

impl Problem {
    pub(crate) fn new(code: &str, text: impl Into<String>) -> Problem {
        Problem { code: code.to_owned(), text: text.into() }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        Problem::new(error.code(), error.to_string())
    }
}

impl From<ActError> for Problem {
    fn from(error: ActError) -> Problem {
        Problem::new(error.code(), error.to_string())
    }
}

thread_local! {
    /// The code and the text of the last error of this thread.
    static LAST: RefCell<(CString, CString)> = RefCell::default();
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error() -> *const c_char {
    LAST.try_with(|last| last.borrow().1.as_ptr()).unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_error_code() -> *const c_char {
    LAST.try_with(|last| last.borrow().0.as_ptr()).unwrap_or(c"".as_ptr())
}

/// A type that a function of the interface returns.
pub(crate) trait Returned {
    const FAILED: Self;
}

impl Returned for c_int {
    const FAILED: c_int = -1;
}

impl<T> Returned for *mut T {
    const FAILED: *mut T = std::ptr::null_mut();
}

/// Runs the body of a function. An error and a panic are kept for [`gv_error`].
pub(crate) fn run<R: Returned>(body: impl FnOnce() -> Result<R, Problem>) -> R {
    let problem = match catch_unwind(AssertUnwindSafe(body)) {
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
    // An error text may quote an argument, but not a zero byte.
    let text = |text: String| CString::new(text.replace('\0', " ")).unwrap_or_default();
    // In handlers of `atexit`, the thread has no such variables any more.
    let _ = LAST.try_with(|last| last.replace((text(problem.code), text(problem.text))));
}

/// The target of a handle.
pub(crate) struct Handle<T> {
    /// The process that created it. The threads behind it do not exist in a forked one.
    process: u32,
    inner: T,
}

impl<T> Handle<T> {
    pub(crate) fn give(inner: T) -> *mut Handle<T> {
        Box::into_raw(Box::new(Handle { process: std::process::id(), inner }))
    }
}

/// # Safety
/// The handle comes from [`Handle::give`] and was not freed.
pub(crate) unsafe fn borrow<'a, T>(handle: *const Handle<T>) -> Result<&'a T, Problem> {
    // SAFETY: the caller keeps the promise above; `as_ref` checks for NULL.
    let handle =
        unsafe { handle.as_ref() }.ok_or_else(|| Problem::new("config", "the handle is NULL"))?;
    if handle.process != std::process::id() {
        return Err(Error::Forked.into());
    }
    Ok(&handle.inner)
}

/// # Safety
/// The handle comes from [`Handle::give`], and this is its last use.
pub(crate) unsafe fn free<T>(handle: *mut Handle<T>) {
    if handle.is_null() {
        return;
    }
    // SAFETY: see above.
    let handle = unsafe { Box::from_raw(handle) };
    if handle.process != std::process::id() {
        // Another thread may have held a lock while this process was forked.
        std::mem::forget(handle);
        return;
    }
    let _ = catch_unwind(AssertUnwindSafe(|| drop(handle)));
}

/// # Safety
/// `text` is NULL or ends with a zero byte.
pub(crate) unsafe fn text<'a>(name: &str, text: *const c_char) -> Result<&'a str, Problem> {
    // SAFETY: see above.
    unsafe { optional(name, text) }?
        .ok_or_else(|| Problem::new("config", format!("`{name}` is NULL")))
}

/// # Safety
/// `text` is NULL or ends with a zero byte.
pub(crate) unsafe fn optional<'a>(
    name: &str,
    text: *const c_char,
) -> Result<Option<&'a str>, Problem> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: see above.
    let text = unsafe { CStr::from_ptr(text) };
    text.to_str()
        .map(Some)
        .map_err(|_| Problem::new("config", format!("`{name}` is not valid UTF-8")))
}

/// # Safety
/// `list` is NULL, or an array of texts that ends with NULL.
pub(crate) unsafe fn texts<'a>(
    name: &str,
    list: *const *const c_char,
) -> Result<Vec<&'a str>, Problem> {
    let mut texts = Vec::new();
    // SAFETY: see above.
    while !list.is_null()
        && let Some(text) = unsafe { optional(name, *list.add(texts.len())) }?
    {
        texts.push(text);
    }
    Ok(texts)
}

/// A timeout in milliseconds. Negative: without end.
pub(crate) fn duration(timeout: c_int) -> Duration {
    u64::try_from(timeout).map_or(Duration::MAX, Duration::from_millis)
}

/// Blocks all signals on this thread until it is dropped. Threads that start meanwhile block them
/// for good, so the signal handlers of the program run on its own threads.
pub(crate) struct SignalsBlocked(libc::sigset_t);

impl SignalsBlocked {
    pub(crate) fn new() -> SignalsBlocked {
        let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
        // SAFETY: both point to sets that live here, and `pthread_sigmask` fills the second one. It
        // fails only for an unknown first argument.
        unsafe {
            libc::sigfillset(all.as_mut_ptr());
            libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), before.as_mut_ptr());
            SignalsBlocked(before.assume_init())
        }
    }
}

impl Drop for SignalsBlocked {
    fn drop(&mut self) {
        // SAFETY: the set was filled by `pthread_sigmask`.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, std::ptr::null_mut())
        };
    }
}

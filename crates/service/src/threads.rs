//! Service threads. This is the only file in the crate that spawns threads or catches panics.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use grapevine_cluster::support;

use crate::sync::{self, thread};

/// Enough for the most deeply nested message we allow, even in an unoptimized build.
const STACK_BYTES: usize = 512 << 10;
/// How long a closing service waits at each step: for its accepting thread, for its callers, and
/// for outgoing requests to be sent.
pub(super) const CLOSING_TIME: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(1);
const WORKER_NAME: &str = "grapevine-handler";

/// Starts a thread that runs no user code.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    support::spawn(&format!("grapevine-{name}"), Some(STACK_BYTES), work).map(drop)
}

/// Starts a thread for handlers, with the default stack size.
pub(super) fn spawn_worker(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    support::spawn(WORKER_NAME, None, work).map(drop)
}

/// Whether this is a thread for handlers.
pub(super) fn is_worker() -> bool {
    thread::current().name() == Some(WORKER_NAME)
}

/// Waits up to `timeout` for a condition to become false.
pub(super) fn wait_while(timeout: Duration, holds: impl Fn() -> bool) {
    let deadline = sync::now() + timeout;
    while holds() && sync::now() < deadline {
        thread::sleep(PAUSE);
    }
}

/// Runs user code, and returns the panic message as an error if it panics.
pub(super) fn caught<R>(code: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|panic| {
        let text = text_of(&*panic);
        // The panic's payload belongs to user code, and may panic again when it is dropped.
        if let Err(another) = catch_unwind(AssertUnwindSafe(|| drop(panic))) {
            std::mem::forget(another);
        }
        text
    })
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    if let Some(text) = panic.downcast_ref::<String>() {
        return text.clone();
    }
    "a panic without a message".to_owned()
}

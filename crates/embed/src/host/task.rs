//! Runs a blocking call on a dedicated thread.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use grapevine::Pollable;
use grapevine::support::{self, Readiness};
use parking_lot::Mutex;

/// The maximum number of tasks in a process.
const MAX_TASKS: usize = 1_024;
/// Enough for the most deeply nested message allowed, even in an unoptimized build.
const STACK_BYTES: usize = 512 << 10;

static TASKS: AtomicUsize = AtomicUsize::new(0);

/// A blocking call that runs in the background, for use with event loops. Dropping the task does
/// not cancel the call.
///
/// ```
/// use grapevine_embed::host::Task;
/// use std::time::Duration;
///
/// let node = grapevine::Node::builder().start()?;
/// let joining = Task::start(move || node.wait_joined(Duration::from_secs(10)))?;
/// joining.on_end(|| println!("this is where you would wake your event loop"));
/// joining.recv_timeout(Duration::from_secs(60))??;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Task<R> {
    result: Receiver<R>,
    listeners: Listeners,
}

/// `None` once the task has ended.
type Listeners = Arc<Mutex<Option<Vec<Box<dyn FnOnce() + Send>>>>>;

/// Counts a task, and signals its completion even after a panic.
struct Running(Listeners);

impl Drop for Running {
    fn drop(&mut self) {
        TASKS.fetch_sub(1, Ordering::SeqCst);
        let listeners = self.0.lock().take();
        for listener in listeners.into_iter().flatten() {
            listener();
        }
    }
}

impl<R: Send + 'static> Task<R> {
    /// Runs `call` on a new thread. It needs no file descriptor.
    ///
    /// # Errors
    /// Fails if 1,024 tasks are already running, or if the system is out of threads.
    pub fn start(call: impl FnOnce() -> R + Send + 'static) -> io::Result<Task<R>> {
        let listeners = Arc::new(Mutex::new(Some(Vec::new())));
        let (sender, result) = bounded(1);
        let before = TASKS.fetch_add(1, Ordering::SeqCst);
        let running = Running(listeners.clone());
        if before >= MAX_TASKS {
            return Err(io::Error::other(format!("{MAX_TASKS} calls are already in progress")));
        }
        let builder = thread::Builder::new().name("grapevine-task".to_owned());
        support::spawn(builder.stack_size(STACK_BYTES), move || {
            // In this order, the channel is closed before the listeners run.
            let _running = running;
            let sender = sender;
            let _ = sender.send(call());
        })?;
        Ok(Task { result, listeners })
    }

    /// Like [`Task::start`], with a file descriptor that becomes readable when the call finishes.
    ///
    /// # Errors
    /// Also fails if the process is out of file descriptors. The call doesn't run then.
    pub fn pollable(call: impl FnOnce() -> R + Send + 'static) -> io::Result<Pollable<Task<R>>> {
        let readiness = Readiness::new()?;
        let task = Task::start(call)?;
        let readiness = task.set_on_end(readiness);
        Ok(Pollable::new(task, readiness))
    }

    /// Creates a file descriptor that is readable once the call has finished.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors.
    pub fn descriptor(&self) -> io::Result<Pollable<()>> {
        Ok(Pollable::new((), self.set_on_end(Readiness::new()?)))
    }

    /// Runs `listener` on the task's thread when the call finishes, or right now if it has.
    pub fn on_end(&self, listener: impl FnOnce() + Send + 'static) {
        if let Some(listeners) = &mut *self.listeners.lock() {
            listeners.push(Box::new(listener));
            return;
        }
        listener();
    }

    /// Waits up to `timeout` for the result.
    ///
    /// # Errors
    /// Returns `Timeout` if the call is still running, or `Disconnected` if the result was already
    /// taken or the call panicked.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<R, RecvTimeoutError> {
        self.result.recv_timeout(timeout)
    }

    /// Whether the call has finished.
    pub fn has_ended(&self) -> bool {
        self.listeners.lock().is_none()
    }

    fn set_on_end(&self, readiness: Readiness) -> Arc<Readiness> {
        readiness.clear();
        let readiness = Arc::new(readiness);
        // A task that nobody waits for anymore doesn't keep the descriptor open.
        let wanted = Arc::downgrade(&readiness);
        self.on_end(move || {
            if let Some(readiness) = wanted.upgrade() {
                readiness.set();
            }
        });
        readiness
    }
}

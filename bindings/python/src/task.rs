//! Calls and waits in progress. A crowd of them shares one descriptor.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use grapevine_cluster::support::PollSignal;
use grapevine_cluster::{Error, Pollable};
use grapevine_embed::host;
use grapevine_service::Service;
use pyo3::exceptions::{PyRecursionError, PyValueError};
use pyo3::prelude::*;

use crate::collector::paused;
use crate::convert::{Problem, Result, loads};
use crate::owned::Owned;

/// Work in the background. Its result is a JSON object, like a reply from the agent.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Task {
    running: Owned<host::Task<Result<String>>>,
    /// Kept, because several threads or coroutines may wait for one call.
    reply: OnceLock<Result<String>>,
    /// `None` for work that goes on after a close.
    wait: Option<Owned<Wait>>,
}

struct Wait {
    service: Service,
    is_canceled: Arc<AtomicBool>,
}

impl Task {
    pub(crate) fn new(running: host::Task<Result<String>>) -> Task {
        Task { running: Owned::new(running), reply: OnceLock::new(), wait: None }
    }

    /// Starts a wait that ends when the task is closed, which its second argument tells it.
    pub(crate) fn wait(
        service: Service,
        work: impl FnOnce(&Service, &dyn Fn() -> bool) -> Result<String> + Send + 'static,
    ) -> std::io::Result<Task> {
        let is_canceled = Arc::new(AtomicBool::new(false));
        let wait = Wait { service: service.clone(), is_canceled: is_canceled.clone() };
        let running =
            host::Task::start(move || work(&service, &|| is_canceled.load(Ordering::SeqCst)))?;
        Ok(Task { wait: Some(Owned::new(wait)), ..Task::new(running) })
    }
}

#[pymethods]
impl Task {
    /// Returns the result if it is available.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let task = self.running.get()?;
        if !task.has_ended() {
            return Ok(None);
        }
        let receive = || task.recv_timeout(Duration::ZERO).map_err(|_| Error::Stopped)?;
        let reply = self.reply.get_or_init(receive).as_ref().map_err(Problem::clone)?;
        read_reply(py, reply).map(Some)
    }

    /// Fails with an `OSError` if the process is out of descriptors.
    fn descriptor(&self) -> PyResult<Descriptor> {
        Ok(Descriptor(Owned::new(self.running.get()?.descriptor()?)))
    }

    fn close(&self) {
        let is_running = self.running.close().is_some_and(|task| !task.has_ended());
        if let Some(wait) = self.wait.as_ref().and_then(Owned::close).filter(|_| is_running) {
            wait.is_canceled.store(true, Ordering::SeqCst);
            wait.service.wake_waiters();
        }
    }
}

/// Readable once its task has ended, and open for as long as this object exists.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Descriptor(pub(crate) Owned<Pollable<()>>);

#[pymethods]
impl Descriptor {
    fn fileno(&self) -> Result<RawFd> {
        Ok(self.0.get()?.as_raw_fd())
    }
}

/// A source that reports which tasks have ended.
#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Completions(Owned<Pollable<Queue>>);

struct Queue {
    ended: Mutex<Vec<u64>>,
    signal: Arc<PollSignal>,
}

#[pymethods]
impl Completions {
    #[new]
    fn new() -> Result<Completions> {
        let signal = Arc::new(PollSignal::new()?);
        let queue = Queue { ended: Mutex::default(), signal: signal.clone() };
        Ok(Completions(Owned::new(Pollable::new(queue, signal))))
    }

    /// Reports `number` once the task has ended.
    fn follow(&self, task: &Task, number: u64) -> Result<()> {
        let queue = self.0.get()?;
        task.running.get()?.on_end(move || {
            queue.ended.lock().unwrap_or_else(PoisonError::into_inner).push(number);
            queue.signal.set();
        });
        Ok(())
    }

    fn fileno(&self) -> Result<RawFd> {
        Ok(self.0.get()?.as_raw_fd())
    }

    /// Returns the numbers of the tasks that have ended since the last time, if there are any.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let queue = self.0.get()?;
        queue.signal.clear();
        let ended =
            std::mem::take(&mut *queue.ended.lock().unwrap_or_else(PoisonError::into_inner));
        paused(py, || Ok((!ended.is_empty()).then_some(ended)))
    }
}

/// Fails like an attached node if Python can't parse the result of a call.
fn read_reply(py: Python<'_>, json: &str) -> PyResult<Py<PyAny>> {
    loads(py, json).map_err(|error| {
        if !error.is_instance_of::<PyValueError>(py)
            && !error.is_instance_of::<PyRecursionError>(py)
        {
            return error;
        }
        Problem::new("result_not_objarr", format!("Python cannot read this JSON: {error}")).into()
    })
}

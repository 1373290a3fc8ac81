//! The streams that Python waits for: events, changes, messages, calls and log messages.

use std::os::fd::{AsFd, AsRawFd, IntoRawFd, RawFd};
use std::time::Duration;

use grapevine_cluster::support::RESERVED_KEY;
use grapevine_cluster::{
    Change, Delivery, Event, Pollable, RecvTimeoutError, SharedEntry, Subscription, Value, Watch,
};
use grapevine_embed::host::LogLine;
use grapevine_service::{Failure, Inbox, json};
use pyo3::prelude::*;

use crate::board::Bell;
use crate::convert::{Problem, Result, change, message, plain, plain_with_value};
use crate::owned::Owned;
use crate::task::Descriptor;

pub(crate) enum Kind {
    Events(Pollable<Subscription>),
    Changes(Pollable<Watch>),
    SharedChanges(Pollable<Watch<SharedEntry>>),
    Messages(Pollable<Subscription<Delivery>>),
    Calls(Inbox),
    Log(Pollable<Subscription<LogLine>>),
}

impl Kind {
    fn descriptor(&self) -> Result<Pollable<()>> {
        Ok(match self {
            Kind::Events(source) => source.descriptor(),
            Kind::Changes(source) => source.descriptor(),
            Kind::SharedChanges(source) => source.descriptor(),
            Kind::Messages(source) => source.descriptor(),
            Kind::Calls(inbox) => Pollable::new((), inbox.poll_signal()?),
            Kind::Log(source) => source.descriptor(),
        })
    }
}

#[pyclass(frozen, module = "grapevine._native")]
pub(crate) struct Source(Owned<Kind>);

impl Source {
    pub(crate) fn new(kind: Kind) -> Source {
        Source(Owned::new(kind))
    }

    fn with_inbox<R>(&self, work: impl FnOnce(&Inbox) -> R) -> Result<R> {
        match &*self.0.get()? {
            Kind::Calls(inbox) => Ok(work(inbox)),
            _ => Err(Problem::new("bad_request", "this is not an offer")),
        }
    }
}

#[pymethods]
impl Source {
    fn fileno(&self) -> Result<RawFd> {
        Ok(self.0.get()?.descriptor()?.as_raw_fd())
    }

    /// Keeps the descriptor open during a wait, even if this source is closed.
    fn descriptor(&self) -> Result<Descriptor> {
        Ok(Descriptor(Owned::new(self.0.get()?.descriptor()?)))
    }

    /// Returns a copy of the descriptor, which the caller has to close.
    fn duplicate(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.descriptor()?.as_fd().try_clone_to_owned()?.into_raw_fd())
    }

    /// Returns the next item if one is available. Fails with `stopped` after the last one.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let now = Duration::ZERO;
        let item = match &*self.0.get()? {
            Kind::Events(source) => {
                source.recv_timeout(now).map(|it| plain_with_value(py, it, value_of_event))
            }
            Kind::Changes(source) => source.recv_timeout(now).map(|it| change(py, &it)),
            Kind::SharedChanges(source) => source
                .recv_timeout(now)
                .map(|it| plain_with_value(py, it, |it| Some(&mut entry_of(it).value))),
            Kind::Messages(source) => source.recv_timeout(now).map(|it| match &it {
                Delivery::Message(it) => message(py, it),
                missed => plain(py, missed),
            }),
            Kind::Calls(inbox) => next_call(py, inbox).map(Ok),
            Kind::Log(source) => source
                .recv_timeout(now)
                .map(|it| plain(py, &(it.level.as_str(), it.target, it.text))),
        };
        match item {
            Ok(item) => item.map(Some),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                Err(Problem::from(grapevine_cluster::Error::Stopped))?
            }
        }
    }

    /// Rings the bell for each new call, and at the end.
    fn report_to(&self, bell: &Bell) -> Result<()> {
        let ringer = bell.0.get()?;
        self.with_inbox(|inbox| inbox.listen(move || ringer.ring()))
    }

    fn answer(&self, call: u64, result: &str) -> Result<()> {
        let result = crate::guest::with_default_floats(|| json::from_slice(&mut Vec::from(result)));
        // Python has written this JSON, so only serde_json's reserved key can be wrong with it.
        let result = result.map_err(|_| {
            let text = format!("the result cannot be used: the key {RESERVED_KEY} is reserved");
            Failure::new("result_not_objarr", text)
        });
        self.with_inbox(|inbox| _ = inbox.answer(call, result))
    }

    fn refuse(
        &self,
        call: u64,
        code: &str,
        text: &str,
        details: &str,
        not_run: bool,
    ) -> Result<()> {
        let failure = self.with_inbox(|inbox| inbox.failure(code, text, details))??;
        let failure = if not_run { failure.not_run() } else { failure };
        self.with_inbox(|inbox| _ = inbox.answer(call, Err(failure)))
    }

    /// Takes no further calls. Unlike with an agent, there is no reply to wait for.
    fn withdraw(&self, _timeout: u64) -> Result<()> {
        self.with_inbox(|inbox| inbox.withdraw(None, Duration::ZERO))
    }

    /// Gives back the unread calls that another provider could take.
    fn fail_over(&self) -> Result<()> {
        self.with_inbox(Inbox::fail_over)
    }

    /// Whether to give this call back, if its handler hasn't started.
    fn should_fail_over(&self, call: u64) -> bool {
        let context = self.with_inbox(|inbox| inbox.context(call)).ok().flatten();
        context.is_some_and(|context| context.should_fail_over())
    }

    /// The number of calls that wait for an answer, read or not.
    fn waiting(&self) -> Result<usize> {
        self.with_inbox(Inbox::waiting)
    }

    fn close(&self) {
        self.0.close();
    }
}

fn entry_of<T>(change: &mut Change<T>) -> &mut T {
    let (Change::Added(entry) | Change::Updated(entry) | Change::Removed(entry)) = change;
    entry
}

fn value_of_event(event: &mut Event) -> Option<&mut Value> {
    match event {
        Event::Update { value, .. } | Event::Expire { value, .. } => Some(value),
        _ => None,
    }
}

/// A message that Python can't parse must not end the thread that reads the calls.
fn next_call(py: Python<'_>, inbox: &Inbox) -> std::result::Result<Py<PyAny>, RecvTimeoutError> {
    loop {
        let call = inbox.recv_timeout(Duration::ZERO)?;
        let text = match plain(py, &call) {
            Ok(form) => return Ok(form),
            Err(error) => format!("Python cannot read this JSON: {error}"),
        };
        inbox.answer(call.context.id(), Err(Failure::new("invalid_message", text).not_run()));
    }
}

//! Blocking and nonblocking calls to actions.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock};

use grapevine_cluster::{Pollable, RecvTimeoutError};
use grapevine_embed::host::Task;
use grapevine_service::{self as service, ActError, Answer, CallMessage, CallOptions, json};
use serde_json::value::RawValue;

use crate::blocking::{Job, poll_task, wait_for_job};
use crate::boundary::{Problem, STEP, duration, optional, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::node::{Started, gv_node};
use crate::results::string;
use crate::system::{descriptor, gv_fd};

type Outcome = Result<Box<RawValue>, ActError>;

pub type gv_pending = Handle<Pending>;

pub struct Pending {
    task: Task<Outcome>,
    /// Created on demand, so that pending calls don't use up the application's descriptors.
    descriptor: OnceLock<Pollable<()>>,
}

impl Pending {
    fn descriptor(&self) -> Result<&Pollable<()>, Problem> {
        // The usual conversion would claim that the call hasn't run.
        let descriptor = self.task.descriptor().map_err(|error| {
            Problem::new("resources", format!("cannot create a descriptor: {error}"))
        })?;
        Ok(self.descriptor.get_or_init(|| descriptor))
    }
}

/// A call whose arguments have been checked.
struct Checked {
    node: Arc<Started>,
    message: CallMessage,
    options: CallOptions,
}

impl Checked {
    fn send(self) -> Outcome {
        self.node.service.call(self.message).options(self.options).send()
    }

    fn act_all(self) -> Result<Vec<Answer<Box<RawValue>>>, ActError> {
        self.node.service.call(self.message).options(self.options).act_all()
    }

    fn tell_all(self) -> Result<usize, ActError> {
        self.node.service.call(self.message).options(self.options).tell_all()
    }
}

unsafe fn check(
    node: *mut gv_node,
    [pattern, data, options]: [*const c_char; 3],
    timeout: c_int,
) -> Result<Checked, Problem> {
    let node = borrow(node)?;
    // SAFETY: the caller follows the contract in grapevine.h.
    let (pattern, data, options) = unsafe {
        (text("message", pattern)?, optional("data", data)?, optional("options", options)?)
    };
    let message = service::message(&pattern, data.as_deref())?;
    json::check_exact(options.as_deref().unwrap_or_default())
        .map_err(|problem| Problem::new("bad_request", format!("the options: {problem}")))?;
    let mut options = json::from_slice(&mut Vec::from(options.as_deref().unwrap_or("{}")))
        .and_then(CallOptions::with_routing)
        .map_err(|error| Problem::new("bad_request", format!("the options: {error}")))?;
    let timeout = (timeout >= 0).then(|| duration(timeout));
    options.timeout = options.timeout.into_iter().chain(timeout).min();
    Ok(Checked { node, message, options })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> *mut c_char {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { gv_act_with(node, message, null(), null(), timeout) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act_with(
    node: *mut gv_node,
    pattern: *const c_char,
    data: *const c_char,
    options: *const c_char,
    timeout: c_int,
) -> *mut c_char {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| string(unsafe { check(node, [pattern, data, options], timeout) }?.send()?.get()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act_soon(
    node: *mut gv_node,
    pattern: *const c_char,
    data: *const c_char,
    options: *const c_char,
    timeout: c_int,
) -> *mut gv_pending {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let checked = unsafe { check(node, [pattern, data, options], timeout) }?;
        let Checked { node, message, mut options } = checked;
        // Look it up now, because the handler may answer before the thread has started.
        let context = options.for_call.and_then(|id| node.service.context(id));
        node.service.admit(&mut options, context.as_ref());
        let task = Task::start(move || {
            let mut call = node.service.call(message).options(options);
            if let Some(context) = &context {
                call = call.context(context);
            }
            call.send()
        })?;
        Ok(give(Pending { task, descriptor: OnceLock::new() }))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act_all(
    node: *mut gv_node,
    pattern: *const c_char,
    data: *const c_char,
    options: *const c_char,
    timeout: c_int,
) -> *mut c_char {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let answers = unsafe { check(node, [pattern, data, options], timeout) }?.act_all()?;
        let json = serde_json::to_string(&answers);
        string(&json.map_err(|error| Problem::new("encode", error.to_string()))?)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_tell_all(
    node: *mut gv_node,
    pattern: *const c_char,
    data: *const c_char,
    options: *const c_char,
    timeout: c_int,
) -> c_int {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let call = unsafe { check(node, [pattern, data, options], timeout) }?;
        Ok(c_int::try_from(call.tell_all()?).unwrap_or(c_int::MAX))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_pending_fd(pending: *const gv_pending) -> gv_fd {
    run(|| Ok(descriptor(borrow(pending)?.descriptor()?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_result(pending: *mut gv_pending, timeout: c_int) -> *mut c_char {
    wait(timeout, ("result", null_mut()), |step| {
        let pending = borrow(pending)?;
        match pending.task.recv_timeout(poll_task(&pending.task, step)?) {
            Err(RecvTimeoutError::Disconnected) => {
                Err(Problem::new("closed", "gv_result has already returned this result"))
            }
            outcome => received(outcome, |outcome| string(outcome?.get())),
        }
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_abandon(pending: *mut gv_pending) {
    free(pending, |_| ());
}

#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn gv_wait_for(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> c_int {
    wait_for_job("timed_out", || {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let message = service::message(&unsafe { text("message", message) }?, None)?;
        Job::start(duration(timeout), STEP, move |step| {
            match node.service.wait_for(message.clone(), step) {
                Err(ActError::NotFound { .. }) => {
                    Err(Problem::new("timed_out", "timed out: no offer arrived"))
                }
                found => Ok(found?),
            }
        })
    })
}

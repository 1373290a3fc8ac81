//! Calls of actions, with and without waiting.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};

use grapevine::{Pollable, RecvTimeoutError};
use grapevine_embed::host::Task;
use grapevine_service::{self as service, ActError, CallOptions, json};
use serde_json::value::RawValue;

use crate::boundary::{Problem, duration, optional, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::node::gv_node;
use crate::results::string;
use crate::system::{descriptor, gv_fd};

type Outcome = Result<Box<RawValue>, ActError>;

pub type gv_pending = Handle<Pollable<Task<Outcome>>>;

/// Checks the arguments of a call. The result makes it.
unsafe fn call(
    node: *mut gv_node,
    [pattern, data, options]: [*const c_char; 3],
    timeout: c_int,
) -> Result<impl FnOnce() -> Outcome, Problem> {
    let node = borrow(node)?;
    // SAFETY: the promises of the header.
    let (pattern, data, options) = unsafe {
        (text("message", pattern)?, optional("data", data)?, optional("options", options)?)
    };
    let message = service::message(pattern, data)?;
    let options = options.map(|options| json::from_slice(&mut Vec::from(options))).transpose();
    let mut options: CallOptions = options
        .map_err(|error| Problem::new("bad_request", format!("the options: {error}")))?
        .unwrap_or_default();
    let timeout = (timeout >= 0).then(|| duration(timeout));
    options.timeout = options.timeout.into_iter().chain(timeout).min();
    Ok(move || node.service.call(message).options(options).send())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> *mut c_char {
    // SAFETY: the promises of the header.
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
    // SAFETY: the promises of the header.
    run(|| string(unsafe { call(node, [pattern, data, options], timeout) }?()?.get()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act_soon(
    node: *mut gv_node,
    pattern: *const c_char,
    data: *const c_char,
    options: *const c_char,
    timeout: c_int,
) -> *mut gv_pending {
    // SAFETY: the promises of the header.
    run(|| Ok(give(Task::start(unsafe { call(node, [pattern, data, options], timeout) }?)?)))
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_pending_fd(pending: *const gv_pending) -> gv_fd {
    run(|| Ok(descriptor(&*borrow(pending)?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_result(pending: *mut gv_pending, timeout: c_int) -> *mut c_char {
    wait(timeout, ("result", null_mut()), |step| match borrow(pending)?.recv_timeout(step) {
        Err(RecvTimeoutError::Disconnected) => {
            Err(Problem::new("closed", "the result was returned already"))
        }
        outcome => received(outcome, |outcome| string(outcome?.get())),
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
    wait(timeout, ("offer", 0), |step| {
        // SAFETY: the promises of the header.
        let (node, message) = (borrow(node)?, unsafe { text("message", message) }?);
        match node.service.wait_for(service::message(message, None)?, step) {
            Err(ActError::NotFound { .. }) => Ok(None),
            found => Ok(found.map(|()| Some(1))?),
        }
    })
}

//! Actions: calling them, and offering them without a callback.

use std::ffi::{c_char, c_int};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::null;
use std::thread;

use grapevine::service::{self, ActError, CallOptions, Failure, Inbox};
use grapevine::{Error, Pollable, json, whole_milliseconds};
use serde_json::value::RawValue;

use crate::boundary::{
    self, Handle, Problem, SignalsBlocked, borrow, duration, optional, run, text,
};
use crate::events::{no_descriptor, not_received};
use crate::node::gv_node;
use crate::results::{list, one};

pub type gv_calls = Handle<Pollable<Inbox>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_call {
    id: u64,
    message: *const c_char,
    timeout: u64,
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
    run(|| {
        // SAFETY: the promises of the header.
        let (node, pattern, data, options) = unsafe {
            (
                borrow(node)?,
                text("message", pattern)?,
                optional("data", data)?,
                optional("options", options)?,
            )
        };
        let (service, message) = (node.service.clone(), service::message(pattern, data)?);
        let mut options: CallOptions = json::from_slice(&mut Vec::from(options.unwrap_or("{}")))
            .map_err(|error| Problem::new("bad_request", format!("the options: {error}")))?;
        options.timeout = options.timeout.or(Some(duration(timeout)));
        let call = move || service.call(message).options(options).send::<Box<RawValue>>();
        // Make the call on a new thread that blocks all signals. A new connection starts further
        // threads, which inherit that. This thread must receive signals while it waits.
        let blocked = SignalsBlocked::new();
        let calling = thread::Builder::new().name("grapevine-call".to_owned());
        let calling = calling.spawn(call).map_err(Error::Thread)?;
        drop(blocked);
        let panicked = |_| Problem::new("panicked", "the call panicked, which is a bug");
        let result = calling.join().map_err(panicked)??;
        // A list of characters, which ends with a zero.
        list(result.get().as_bytes(), |byte, _| byte.cast_signed() as c_char)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_wait_for(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, message) = unsafe { (borrow(node)?, text("message", message)?) };
        match node.service.wait_for(service::message(message, None)?, duration(timeout)) {
            Err(ActError::NotFound { .. }) => Ok(0),
            found => Ok(found.map(|()| 1)?),
        }
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_offer(node: *mut gv_node, pattern: *const c_char) -> *mut gv_calls {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, pattern) = unsafe { (borrow(node)?, text("pattern", pattern)?) };
        // The setting `workers` limits the calls.
        let inbox = node.service.inbox(usize::MAX).pollable().map_err(no_descriptor)?;
        inbox.add(pattern, None)?;
        Ok(Handle::give(inbox))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_calls_fd(calls: *const gv_calls) -> c_int {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { borrow(calls) }?.as_fd().as_raw_fd()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_next_call(calls: *mut gv_calls, timeout: c_int) -> *mut gv_call {
    run(|| {
        // SAFETY: the promises of the header.
        let call = unsafe { borrow(calls) }?.recv_timeout(duration(timeout));
        one(&call.map_err(|error| not_received(error, "call"))?, |call, texts| gv_call {
            id: call.context.id(),
            message: texts.put(call.message.get()),
            timeout: whole_milliseconds(call.context.time_left()),
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_answer(calls: *mut gv_calls, id: u64, result: *const c_char) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (offer, result) = unsafe { (borrow(calls)?, text("result", result)?) };
        let result = json::from_slice(&mut Vec::from(result));
        let result = result
            .map_err(|error| Problem::new("encode", format!("the result is not JSON: {error}")))?;
        answer(offer, id, Ok(result))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_refuse(
    calls: *mut gv_calls,
    id: u64,
    code: *const c_char,
    reason: *const c_char,
) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (offer, code, reason) =
            unsafe { (borrow(calls)?, text("code", code)?, text("text", reason)?) };
        answer(offer, id, Err(Failure::new(code, reason)))
    })
}

fn answer(
    inbox: &Inbox,
    id: u64,
    answer: Result<Box<RawValue>, Failure>,
) -> Result<c_int, Problem> {
    inbox.answer(id, answer).then_some(0).ok_or_else(|| {
        Problem::new("unknown_call", format!("nobody waits for an answer to the call {id}"))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_withdraw(calls: *mut gv_calls) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(calls) };
}

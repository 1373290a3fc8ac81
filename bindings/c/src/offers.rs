//! Offering actions without callbacks.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};

use grapevine_cluster::Pollable;
use grapevine_embed::{Read, leaves_routes_unchanged, whole_milliseconds};
use grapevine_service::{Failure, Inbox, InboxError, json};
use serde_json::value::RawValue;

use crate::boundary::{Problem, optional, poll, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::node::gv_node;
use crate::results::one;
use crate::system::{descriptor, gv_fd};

pub type gv_calls = Handle<Pollable<Inbox>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_call {
    id: u64,
    message: *const c_char,
    timeout: u64,
    custom: *const c_char,
    transaction: *const c_char,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_offer(node: *mut gv_node, pattern: *const c_char) -> *mut gv_calls {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let pattern = unsafe { text("pattern", pattern) }?;
        offer(node, |inbox| inbox.add(&*pattern, None))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_offer_fallback(
    node: *mut gv_node,
    pattern: *const c_char,
) -> *mut gv_calls {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let pattern = unsafe { text("pattern", pattern) }?;
        offer(node, |inbox| inbox.add_fallback(&*pattern, None))
    })
}

fn offer(
    node: *mut gv_node,
    add: impl FnOnce(&Inbox) -> Result<(), InboxError>,
) -> Result<*mut gv_calls, Problem> {
    // The service limits the calls of all inboxes.
    let inbox = borrow(node)?.service.inbox(usize::MAX).pollable()?;
    add(&inbox).map_err(|error| Problem::new(error.code(), error.to_string()))?;
    Ok(give(inbox))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_retire(node: *mut gv_node, pattern: *const c_char) -> c_int {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let pattern = unsafe { text("pattern", pattern) }?;
        // Unlike the library's own wait for the join, this one ends at a signal.
        node.node_for(Read::Cluster).map_err(|problem| problem.with_not_run(true))?;
        node.service.retire(&*pattern).map_err(|error| {
            let not_run = leaves_routes_unchanged(&error);
            Problem::from(error).with_not_run(not_run)
        })?;
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_calls_fd(calls: *const gv_calls) -> gv_fd {
    run(|| Ok(descriptor(&*borrow(calls)?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_next_call(calls: *mut gv_calls, timeout: c_int) -> *mut gv_call {
    wait(timeout, ("call", null_mut()), |step| {
        let calls = borrow(calls)?;
        received(calls.recv_timeout(poll(&calls, step)?), |call| {
            let custom = call.context.custom_json().unwrap_or("{}").to_owned();
            one(&call, |call, texts| gv_call {
                id: call.context.id(),
                message: texts.put(call.message.get()),
                timeout: whole_milliseconds(call.context.time_left()),
                custom: texts.put(&custom),
                transaction: texts.put(call.context.transaction()),
            })
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_reply(calls: *mut gv_calls, id: u64, result: *const c_char) -> c_int {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let result = json::from_slice(&mut Vec::from(&*unsafe { text("result", result) }?));
        answer(calls, id, Ok(result.map_err(|error| not_json("result", &error))?))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_reply_error(
    calls: *mut gv_calls,
    id: u64,
    code: *const c_char,
    reason: *const c_char,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { gv_reply_error_with(calls, id, code, reason, null(), 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_reply_error_with(
    calls: *mut gv_calls,
    id: u64,
    code: *const c_char,
    reason: *const c_char,
    details: *const c_char,
    not_run: c_int,
) -> c_int {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let (code, reason, details) =
            unsafe { (text("code", code)?, text("text", reason)?, optional("details", details)?) };
        let failure = borrow(calls)?
            .failure(&code, &reason, details.as_deref().unwrap_or("null"))
            .map_err(|error| not_json("details", &error))?;
        answer(calls, id, Err(if not_run == 0 { failure } else { failure.not_run() }))
    })
}

fn not_json(name: &str, error: &serde_json::Error) -> Problem {
    Problem::new("encode", format!("`{name}` is not JSON: {error}"))
}

fn answer(
    calls: *mut gv_calls,
    id: u64,
    answer: Result<Box<RawValue>, Failure>,
) -> Result<c_int, Problem> {
    borrow(calls)?.answer(id, answer).then_some(0).ok_or_else(|| {
        Problem::new("unknown_call", format!("nobody is waiting for an answer to call {id}"))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_withdraw(calls: *mut gv_calls) {
    free(calls, |inbox| inbox.close());
}

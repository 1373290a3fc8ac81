//! Subscriptions to the events of a node.

use std::ffi::{c_char, c_int};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::null;

use grapevine::{Event, EventFilter, Pollable, RecvTimeoutError, Subscription};

use crate::boundary::{self, Handle, Problem, borrow, duration, run, text};
use crate::node::gv_node;
use crate::results::one;
use grapevine::whole_milliseconds;

pub type gv_events = Handle<Pollable<Subscription>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_event {
    kind: c_int,
    name: *const c_char,
    peer: *const c_char,
    key: *const c_char,
    value: *const c_char,
    json: *const c_char,
    number: u64,
    peer_name: *const c_char,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_subscribe(node: *mut gv_node, prefix: *const c_char) -> *mut gv_events {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, prefix) = unsafe { (borrow(node)?.node(), text("prefix", prefix)?) };
        node.check()?;
        let events = node.subscribe_with_state(EventFilter::all().key_prefix(prefix));
        Ok(Handle::give(events.pollable().map_err(no_descriptor)?))
    })
}

pub(crate) fn not_received(error: RecvTimeoutError, what: &str) -> Problem {
    match error {
        RecvTimeoutError::Timeout => {
            Problem::new("timed_out", format!("there was no {what} in time"))
        }
        RecvTimeoutError::Disconnected => grapevine::Error::Stopped.into(),
    }
}

pub(crate) fn no_descriptor(error: std::io::Error) -> Problem {
    Problem::new("files", format!("cannot create a file descriptor: {error}"))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_events_fd(events: *const gv_events) -> c_int {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { borrow(events) }?.as_fd().as_raw_fd()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_next_event(events: *mut gv_events, timeout: c_int) -> *mut gv_event {
    run(|| {
        // SAFETY: the promises of the header.
        let events = unsafe { borrow(events) }?;
        // `try_recv` also resets the descriptor.
        let event = events.try_recv().or_else(|_| events.recv_timeout(duration(timeout)));
        let event = event.map_err(|error| not_received(error, "event"))?;
        one(&event, |event, texts| {
            let other = match event {
                Event::AddressConflict { addr, .. } | Event::WrongCluster { addr, .. } => {
                    Some(addr.to_string())
                }
                _ => event.peer().map(|peer| peer.to_string()),
            };
            let [value, json] = match event {
                Event::Update { value, .. } | Event::Expire { value, .. } => texts.put_value(value),
                _ => [null(); 2],
            };
            gv_event {
                kind: event.kind() as c_int,
                name: texts.put(event.kind().as_str()),
                peer: other.map_or(null(), |other| texts.put(&other)),
                key: event.key().map_or(null(), |key| texts.put(key)),
                value,
                json,
                number: match event {
                    Event::Update { version, .. }
                    | Event::Delete { version, .. }
                    | Event::Expire { version, .. } => *version,
                    Event::Paused { duration, .. } => whole_milliseconds(*duration),
                    Event::Missed { count, .. } => *count,
                    _ => 0,
                },
                peer_name: event.name().map_or(null(), |name| texts.put(&name.to_string())),
            }
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_unsubscribe(events: *mut gv_events) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(events) };
}

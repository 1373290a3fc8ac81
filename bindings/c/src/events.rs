//! Subscriptions to the events of a node.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};

use grapevine_cluster::{Event, EventFilter, EventKind, Pollable, Subscription};
use grapevine_embed::whole_milliseconds;

use crate::boundary::{poll, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::node::gv_node;
use crate::results::{Texts, one};
use crate::system::{descriptor, gv_fd};

pub type gv_events = Handle<Pollable<Subscription>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub enum gv_event_kind {
    GV_OTHER_EVENT = -1,
    GV_NEW_PEER = 0,
    GV_PEER_ALIVE = 1,
    GV_PEER_FAILED = 2,
    GV_PEER_LEFT = 3,
    GV_PEER_FORGOTTEN = 4,
    GV_UPDATE = 5,
    GV_DELETE = 6,
    GV_EXPIRE = 7,
    GV_ADDRESS_CONFLICT = 8,
    GV_ISOLATED = 9,
    GV_RECONNECTED = 10,
    GV_PAUSED = 11,
    GV_WRONG_CLUSTER = 12,
    GV_MISSED = 13,
    GV_STOPPED = 14,
    GV_NAME_CONFLICT = 15,
    GV_READY = 16,
    GV_REPORTED_FAILED = 17,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_event {
    kind: gv_event_kind,
    kind_name: *const c_char,
    peer: *const c_char,
    key: *const c_char,
    value: *const c_char,
    json: *const c_char,
    number: u64,
    name: *const c_char,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_subscribe(node: *mut gv_node, prefix: *const c_char) -> *mut gv_events {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let (started, prefix) = (borrow(node)?, unsafe { text("prefix", prefix) }?);
        started.node().ensure_running()?;
        let events =
            started.node().subscribe(EventFilter::all().key_prefix(prefix).with_current_state());
        Ok(give(events.pollable()?))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_events_fd(events: *const gv_events) -> gv_fd {
    run(|| Ok(descriptor(&*borrow(events)?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_next_event(events: *mut gv_events, timeout: c_int) -> *mut gv_event {
    wait(timeout, ("event", null_mut()), |step| {
        let events = borrow(events)?;
        received(events.recv_timeout(poll(&events, step)?), |event| one(&event, event_of))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_unsubscribe(events: *mut gv_events) {
    free(events, |_| ());
}

fn event_of(event: &Event, texts: &mut Texts) -> gv_event {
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
        kind: kind_of(event.kind()),
        kind_name: texts.put(event.kind().as_str()),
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
        name: event.name().map_or(null(), |name| texts.put(&name.to_string())),
    }
}

fn kind_of(kind: EventKind) -> gv_event_kind {
    use gv_event_kind::*;
    match kind {
        EventKind::NewPeer => GV_NEW_PEER,
        EventKind::PeerAlive => GV_PEER_ALIVE,
        EventKind::PeerFailed => GV_PEER_FAILED,
        EventKind::PeerLeft => GV_PEER_LEFT,
        EventKind::PeerForgotten => GV_PEER_FORGOTTEN,
        EventKind::Update => GV_UPDATE,
        EventKind::Delete => GV_DELETE,
        EventKind::Expire => GV_EXPIRE,
        EventKind::AddressConflict => GV_ADDRESS_CONFLICT,
        EventKind::Isolated => GV_ISOLATED,
        EventKind::Reconnected => GV_RECONNECTED,
        EventKind::Paused => GV_PAUSED,
        EventKind::WrongCluster => GV_WRONG_CLUSTER,
        EventKind::Missed => GV_MISSED,
        EventKind::Stopped => GV_STOPPED,
        EventKind::NameConflict => GV_NAME_CONFLICT,
        EventKind::Ready => GV_READY,
        EventKind::ReportedFailed => GV_REPORTED_FAILED,
        _ => GV_OTHER_EVENT,
    }
}

//! Subscriptions to the events of a node.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::{c_char, c_int};
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::null;
use std::sync::{Mutex, MutexGuard, PoisonError};

use grapevine::{Event, EventFilter, Node, Peer, PeerState, Pollable, Subscription};

use crate::boundary::{self, Handle, Problem, borrow, duration, run, text};
use crate::keys::milliseconds;
use crate::node::gv_node;
use crate::results::one;

pub type gv_events = Handle<Events>;

/// Events, and the state that they start from.
pub struct Events {
    node: Node,
    prefix: String,
    subscription: Pollable<Subscription>,
    /// The current state as events, which come before those of the subscription.
    state: Mutex<VecDeque<Event>>,
}

impl Events {
    fn state(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_state(&self) {
        let members = self.node.peers().into_iter().filter(|info| info.state == PeerState::Alive);
        let mut generations: BTreeMap<Peer, u64> =
            members.map(|info| (info.peer, info.generation)).collect();
        let members: Vec<Event> = generations
            .iter()
            .map(|(&peer, &generation)| Event::PeerAlive { peer, generation })
            .collect();
        generations.insert(self.node.peer(), self.node.generation());
        *self.state() = members.into_iter().chain(self.entries(&generations)).collect();
    }

    /// The entries of these members, as events.
    fn entries(&self, generations: &BTreeMap<Peer, u64>) -> Vec<Event> {
        let entries = self.node.find(&self.prefix).into_iter().filter_map(|entry| {
            Some(Event::Update {
                peer: entry.peer,
                generation: *generations.get(&entry.peer)?,
                key: entry.key,
                value: entry.value,
                version: entry.version,
                deadline: entry.deadline,
            })
        });
        entries.collect()
    }

    fn next(&self, timeout: c_int) -> Option<Event> {
        if let Some(known) = self.state().pop_front() {
            return Some(known);
        }
        let mut event = match timeout {
            0 => self.subscription.try_recv(),
            _ => self.subscription.recv_timeout(duration(timeout)),
        };
        if let Some(Event::Missed { count }) = &mut event {
            *count += self.subscription.skip_waiting();
        }
        event.inspect(|event| self.add_state_after(event))
    }

    /// Queues the state that has to follow an event.
    fn add_state_after(&self, event: &Event) {
        match event {
            Event::Missed { .. } => self.read_state(),
            // A member that returns has kept its entries, so no other events report them.
            Event::PeerAlive { peer, generation } => {
                let entries = self.entries(&BTreeMap::from([(*peer, *generation)]));
                self.state().extend(entries);
            }
            _ => {}
        }
    }
}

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
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_subscribe(node: *mut gv_node, prefix: *const c_char) -> *mut gv_events {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, prefix) = unsafe { (borrow(node)?.node(), text("prefix", prefix)?) };
        node.check()?;
        // Subscribe first. A change in between is then reported twice instead of being lost.
        let subscription = node.subscribe_to(EventFilter::all().key_prefix(prefix)).pollable();
        let subscription = subscription.map_err(no_descriptor)?;
        let events = Events {
            node: node.clone(),
            prefix: prefix.to_owned(),
            subscription,
            state: Mutex::default(),
        };
        events.read_state();
        Ok(Handle::give(events))
    })
}

pub(crate) fn no_descriptor(error: std::io::Error) -> Problem {
    Problem::new("files", format!("cannot create a file descriptor: {error}"))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_events_fd(events: *const gv_events) -> c_int {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { borrow(events) }?.subscription.as_fd().as_raw_fd()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_next_event(events: *mut gv_events, timeout: c_int) -> *mut gv_event {
    run(|| {
        // SAFETY: the promises of the header.
        let events = unsafe { borrow(events) }?;
        let event = match events.next(timeout).or_else(|| events.next(0)) {
            Some(event) => event,
            // This tells the end from a time-out, and may still find an event.
            None => {
                let event =
                    events.subscription.receiver().try_recv().map_err(|error| {
                        match error.is_disconnected() {
                            true => grapevine::Error::Stopped.into(),
                            false => Problem::new("timed_out", "there was no event in time"),
                        }
                    })?;
                events.add_state_after(&event);
                event
            }
        };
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
                    Event::Paused { duration } => milliseconds(*duration),
                    Event::Missed { count } => *count,
                    _ => 0,
                },
            }
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_unsubscribe(events: *mut gv_events) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(events) };
}

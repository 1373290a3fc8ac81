//! Subscribing to a node's events.

use std::sync::Arc;

use crate::event::{Event, EventFilter, EventKind};
use crate::member::PeerAddr;
use crate::node::backend::Backend;
use crate::node::entry::MemberSnapshot;
use crate::node::{Entry, Node};
use crate::runtime::subscription::{State, Subscription};
use crate::sync::Mutex;

impl Node {
    /// Subscribes to future events that match `filter`.
    ///
    /// If you also need to know what happened earlier, ask for the [current
    /// state](EventFilter::with_current_state), or subscribe before the first event with
    /// [`Builder::start_with`](crate::node::builder::Builder::start_with). [`Node::watch`] is
    /// simpler if you only need entries.
    ///
    /// ```
    /// use grapevine::{Event, EventFilter, Node};
    ///
    /// let node = Node::builder().start()?;
    /// let events = node.subscribe(EventFilter::all());
    /// node.set("a", &1)?;
    /// assert_eq!(events.recv(), Some(Event::Ready));
    /// assert!(matches!(events.recv(), Some(Event::Update { key, .. }) if key == "a"));
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn subscribe(&self, filter: EventFilter) -> Subscription {
        if filter.wants_current_state() {
            self.subscribe_with_state(filter)
        } else {
            self.inner.backend.subscribe(filter)
        }
    }

    fn subscribe_with_state(&self, filter: EventFilter) -> Subscription {
        let backend = &self.inner.backend;
        // Subscribe first. A change in between is then reported twice instead of being lost.
        let mut events = backend.subscribe(filter.clone().and(EventKind::PeerAlive));
        let first = whole_state(backend, &filter);
        let backend = Arc::downgrade(backend);
        let read = move |event: &Event| match (event, backend.upgrade()) {
            (Event::Missed { .. }, Some(backend)) => {
                let is_ready = backend.read(|core, _| core.has_joined(None));
                let mut state = whole_state(&backend, &filter);
                state.extend(Some(Event::Ready).filter(|it| is_ready && filter.selects(it)));
                (true, state)
            }
            (Event::PeerAlive { peer, .. }, Some(backend)) => {
                (filter.selects(event), state_of(&backend, *peer, &filter))
            }
            _ => (true, Vec::new()),
        };
        events.state = Some(State { events: Mutex::new(first.into()), read: Box::new(read) });
        events
    }
}

fn whole_state(backend: &Backend, filter: &EventFilter) -> Vec<Event> {
    let me = backend.read(|core, _| core.me());
    let members = MemberSnapshot::all_alive(backend, filter.prefix());
    let (own, peers): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.peer == me);
    let mut events = Vec::new();
    for member in &peers {
        let name = member.name.clone();
        events.push(Event::PeerAlive { peer: member.peer, name, generation: member.generation });
    }
    for member in peers.into_iter().chain(own) {
        events.extend(updates(member));
    }
    events.retain(|event| filter.selects(event));
    events
}

fn state_of(backend: &Backend, peer: PeerAddr, filter: &EventFilter) -> Vec<Event> {
    let member = backend
        .read_in_turn(|core, now| MemberSnapshot::if_alive(core, now, peer, filter.prefix()));
    member.iter().flat_map(updates).filter(|event| filter.selects(event)).collect()
}

fn updates(member: &MemberSnapshot<'_>) -> impl Iterator<Item = Event> {
    member.entries().map(|Entry { peer, name, key, value, version, ttl, .. }| Event::Update {
        peer,
        name,
        generation: member.generation,
        key,
        value,
        version,
        ttl,
    })
}

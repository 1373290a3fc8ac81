//! Methods that subscribe to the events of the node.

use std::sync::Arc;

use crate::event::{Event, EventFilter, EventKind};
use crate::member::Peer;
use crate::node::backend::Backend;
use crate::node::entry::MemberSnapshot;
use crate::node::{Node, PeerEntry};
use crate::runtime::subscription::{State, Subscription};
use crate::sync::Mutex;

impl Node {
    /// Subscribes to all events from now on.
    ///
    /// [`Builder::start_with`](crate::node::builder::Builder::start_with) subscribes before the
    /// first event.
    ///
    /// ```
    /// # use grapevine::{Event, Node};
    /// let node = Node::builder().start()?;
    /// let events = node.subscribe();
    /// node.set("a", &1)?;
    /// assert!(matches!(events.recv(), Some(Event::Update { key, .. }) if &*key == "a"));
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn subscribe(&self) -> Subscription {
        self.subscribe_to(EventFilter::all())
    }

    /// Subscribes to the events that `filter` selects.
    pub fn subscribe_to(&self, filter: EventFilter) -> Subscription {
        self.inner.backend.subscribe(filter, self.inner.events)
    }

    /// Subscribes to the events that `filter` selects, and begins with the current state.
    ///
    /// The state is an [`Event::PeerAlive`] for each live peer, and an [`Event::Update`] for each
    /// entry that [`Node::find`] returns. It follows again after [`Event::Missed`]. The entries of
    /// a peer also follow when it is alive again. An update may be reported twice.
    ///
    /// [`Node::watch`] is simpler if you need only entries.
    pub fn subscribe_with_state(&self, filter: EventFilter) -> Subscription {
        // Subscribe first. A change in between is then reported twice instead of being lost.
        let mut events = self.subscribe_to(filter.clone().and(EventKind::PeerAlive));
        let first = whole_state(&self.inner.backend, &filter);
        let backend = Arc::downgrade(&self.inner.backend);
        let read = move |event: &Event| match (event, backend.upgrade()) {
            (Event::Missed { .. }, Some(backend)) => (true, whole_state(&backend, &filter)),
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
    let peers = || members.iter().filter(|member| member.peer != me);
    let own = members.iter().filter(|member| member.peer == me);
    let alive = peers().map(|member| Event::PeerAlive {
        peer: member.peer,
        name: member.name.clone(),
        generation: member.generation,
    });
    let events = alive.chain(peers().chain(own).flat_map(updates));
    events.filter(|event| filter.selects(event)).collect()
}

fn state_of(backend: &Backend, peer: Peer, filter: &EventFilter) -> Vec<Event> {
    let member = backend
        .read_in_turn(|core, now| MemberSnapshot::if_alive(core, now, peer, filter.prefix()));
    member.iter().flat_map(updates).filter(|event| filter.selects(event)).collect()
}

fn updates(member: &MemberSnapshot<'_>) -> impl Iterator<Item = Event> {
    member.entries().map(|PeerEntry { peer, name, key, value, version, ttl, .. }| Event::Update {
        peer,
        name,
        generation: member.generation,
        key,
        value,
        version,
        ttl,
    })
}

//! Methods that subscribe to the events of the node.

use std::sync::Arc;

use crate::event::{Event, EventFilter, EventKind};
use crate::instant::Instant;
use crate::member::Peer;
use crate::node::{Node, PeerEntry};
use crate::protocol::Core;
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
        let first = self.with_core(|core, now| whole_state(core, now, &filter));
        let backend = Arc::downgrade(&self.inner.backend);
        let read = move |event: &Event| match (event, backend.upgrade()) {
            (Event::Missed { .. }, Some(backend)) => {
                (true, backend.read(|core, now| whole_state(core, now, &filter)))
            }
            (Event::PeerAlive { peer, .. }, Some(backend)) => (
                filter.selects(event),
                backend.read(|core, now| entries_of(core, now, *peer, &filter)),
            ),
            _ => (true, Vec::new()),
        };
        events.state = Some(State { events: Mutex::new(first.into()), read: Box::new(read) });
        events
    }
}

fn whole_state(core: &Core, now: Instant, filter: &EventFilter) -> Vec<Event> {
    let mut peers: Vec<Peer> =
        core.members().listed_alive().filter(|it| *it != core.me()).collect();
    peers.sort_unstable();
    let alive = |peer: &Peer| Event::PeerAlive {
        peer: *peer,
        name: core.members().name(*peer),
        generation: generation(core, *peer),
    };
    let alive = peers.iter().map(alive).filter(|event| filter.selects(event));
    let members = peers.iter().copied().chain([core.me()]);
    alive.chain(members.flat_map(|peer| entries_of(core, now, peer, filter))).collect()
}

fn entries_of(core: &Core, now: Instant, peer: Peer, filter: &EventFilter) -> Vec<Event> {
    let generation = generation(core, peer);
    let updates = PeerEntry::live_of(core, now, peer, filter.prefix()).map(|entry| {
        let PeerEntry { name, key, value, version, ttl, .. } = entry;
        Event::Update { peer, name, generation, key, value, version, ttl }
    });
    updates.filter(|event| filter.selects(event)).collect()
}

fn generation(core: &Core, peer: Peer) -> u64 {
    core.members().record(peer).map_or(0, |record| record.progress.generation)
}

//! Subscribing to a node's events.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::event::{Event, EventFilter, EventKind};
use crate::member::PeerAddr;
use crate::node::backend::Backend;
use crate::node::entry::MemberSnapshot;
use crate::node::{Entry, Node};
use crate::runtime::subscription::{State, Subscription};
use crate::sync::Mutex;
use crate::value::Key;

impl Node {
    /// Subscribes to future events that match `filter`.
    ///
    /// If you also need to know what happened earlier, ask for the [current
    /// state](EventFilter::with_current_state), or subscribe before the first event with
    /// [`Builder::start_with`](crate::node::builder::Builder::start_with). [`Node::watch`] is
    /// simpler if you only need entries.
    ///
    /// ```
    /// use grapevine_cluster::{Event, EventFilter, Node};
    ///
    /// let node = Node::builder().start()?;
    /// let events = node.subscribe(EventFilter::all());
    /// node.set("a", 1)?;
    /// assert_eq!(events.recv(), Some(Event::Ready));
    /// assert!(matches!(events.recv(), Some(Event::Update { key, .. }) if key == "a"));
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn subscribe(&self, filter: impl Borrow<EventFilter>) -> Subscription {
        let filter = filter.borrow().clone();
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
        let queued = events.queue_gauge();
        let replays = Mutex::new(Replays::default());
        replays.lock().add(&first, queued());
        let read = move |event: &Event| {
            if let Some(newer) = replays.lock().pass(event) {
                return (false, vec![newer]);
            }
            let (is_wanted, state) = match (event, backend.upgrade()) {
                (Event::Missed { .. }, Some(backend)) => {
                    let is_ready = backend.read(|core, _| core.has_joined(None));
                    let mut state = whole_state(&backend, &filter);
                    state.extend(Some(Event::Ready).filter(|it| is_ready && filter.selects(it)));
                    (true, state)
                }
                (Event::PeerAlive { peer, name, .. }, Some(backend)) => {
                    let mut state = state_of(&backend, *peer, &filter);
                    // Another member may have the address by now. Its own events are yet to come.
                    state.retain(|update| update.name() == Some(name));
                    (filter.selects(event), state)
                }
                (Event::PeerAlive { .. }, None) => (filter.selects(event), Vec::new()),
                _ => return (true, Vec::new()),
            };
            replays.lock().add(&state, queued());
            (is_wanted, state)
        };
        events.state = Some(State { events: Mutex::new(first.into()), read: Box::new(read) });
        events
    }
}

/// The replays that the queue has yet to catch up with. The state is read when the subscriber gets
/// to it, so it can be newer than the events that are queued at that time.
#[derive(Default)]
struct Replays(Vec<Replay>);

/// The entries of one member that were replayed.
struct Replay {
    peer: PeerAddr,
    updates: BTreeMap<Key, Event>,
    /// How many of the queued events may be older.
    ahead_by: usize,
}

impl Replays {
    fn add(&mut self, state: &[Event], ahead_by: usize) {
        if ahead_by == 0 {
            return;
        }
        let mut by_peer = BTreeMap::new();
        for event in state {
            if let Event::Update { peer, ref key, .. } = *event {
                let new = || Replay { peer, updates: BTreeMap::new(), ahead_by };
                by_peer.entry(peer).or_insert_with(new).updates.insert(key.clone(), event.clone());
            }
        }
        self.0.extend(by_peer.into_values());
    }

    /// Counts an event from the queue, and returns the newer update that should replace it, if any.
    ///
    /// Merely skipping the event could lose the key: it may follow a deletion, and a value that is
    /// kept through its owner's restart has a newer generation, but no event of its own.
    fn pass(&mut self, event: &Event) -> Option<Event> {
        if matches!(event, Event::Missed { .. }) {
            self.0.clear();
        }
        let newer = self.0.iter().rev().find_map(|replay| replay.newer_than(event)).cloned();
        self.0.retain_mut(|replay| {
            replay.ahead_by -= 1;
            replay.ahead_by > 0
        });
        newer
    }
}

impl Replay {
    fn newer_than(&self, event: &Event) -> Option<&Event> {
        let Event::Update { peer, key, .. } = event else { return None };
        if *peer != self.peer {
            return None;
        }
        self.updates.get(key).filter(|replayed| version_of(replayed) > version_of(event))
    }
}

/// The generation and version of an update.
fn version_of(event: &Event) -> Option<(u64, u64)> {
    let Event::Update { generation, version, .. } = *event else { return None };
    Some((generation, version))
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

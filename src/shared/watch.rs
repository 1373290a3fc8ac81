//! Watches of shared keys.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::node::Change;
use crate::node::backend::Backend;
use crate::node::reported::{Changes, Comparison, Found, Item, Reported, Scope};
use crate::node::watch::{View, drop_first};
use crate::protocol::layer::{Layer, Maps, News};
use crate::protocol::state::{Members, Row, SortedMap, Stored, is_listed_under, is_route};
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::shared::conflicts::report_if_lost;
use crate::shared::contests::Contests;
use crate::shared::entry::{Removal, SharedEntry};
use crate::sync::Mutex;
use crate::value::Key;

/// Goes before the key in an event, so that no shared key is hidden for looking like a reserved one.
const PREFIX: &str = "/";

/// The layer that tells the watches which keys to look at again, and looks out for lost writes.
#[derive(Debug)]
pub(super) struct Watches {
    subscribers: Arc<Mutex<Subscribers>>,
    capacity: usize,
    is_table_readable: bool,
    pub(super) contests: Contests,
}

impl Watches {
    pub(super) fn new(maps: &Maps<'_>) -> Watches {
        Watches {
            subscribers: Arc::default(),
            capacity: maps.config().limits.events,
            is_table_readable: maps.is_table_readable(),
            contests: Contests::default(),
        }
    }

    pub(super) fn subscribe(&self, prefix: &str) -> Subscription {
        let filter = EventFilter::all().key_prefix(format!("{PREFIX}{prefix}"));
        Subscribers::subscribe(&self.subscribers, filter, self.capacity)
    }
}

impl Layer for Watches {
    fn update(&mut self, maps: &mut Maps<'_>, news: &News) {
        for stored in &news.shared {
            report_if_lost(maps, stored);
            self.contests.update(stored);
        }
        let was_readable = self.is_table_readable;
        self.is_table_readable = maps.is_table_readable();
        if self.is_table_readable && !was_readable {
            // This makes each watch look at all keys.
            return self.subscribers.lock().publish(&Event::Missed { count: 0 });
        }
        let peer = maps.members().me();
        // Even an old route is better than none, so those don't wait for the join.
        for Stored { key, .. } in news.shared.iter().filter(|it| was_readable || is_route(&it.key))
        {
            // Only the event's key matters.
            let key = format!("{PREFIX}{key}").into();
            let event = Event::Delete { peer, name: peer.into(), generation: 0, key, version: 0 };
            self.subscribers.lock().publish(&event);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        None
    }

    fn is_ready_to_leave(&self, _: Instant, _: &Members) -> bool {
        true
    }

    fn stop(&mut self) {
        self.subscribers.lock().close();
    }
}

/// What a watch counts as an update.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Updates {
    NewValues,
    AllWrites,
}

/// The shared keys as a [`Watch`](crate::node::Watch) has reported them.
pub(super) struct SharedView {
    node: Weak<Backend>,
    is_for_routes: bool,
    reported: Reported<Row>,
    changes: VecDeque<Changes<Row>>,
}

impl Item for Row {
    /// The TTL in microseconds, or 0 if there is none.
    type Note = u64;

    const FOLLOWS_RENEWALS: bool = true;

    fn note(&self, now: Instant) -> u64 {
        self.deadline().map_or(0, |deadline| deadline.as_micros().saturating_sub(now.as_micros()))
    }

    fn is_listed(key: &str, prefix: &str) -> bool {
        is_listed_under(prefix, key)
    }

    fn has_value(&self) -> bool {
        !self.record.is_tombstone()
    }

    fn deadline(&self) -> Option<Instant> {
        self.record.deadline()
    }

    fn is_same(&self, other: &Row) -> bool {
        self.record.hash() == other.record.hash() && self.deadline() == other.deadline()
    }

    fn bytes(&self) -> usize {
        self.record.own_bytes() + size_of::<(Key, Row)>()
    }
}

impl SharedView {
    pub(super) fn new(node: Weak<Backend>, prefix: &str, updates: Updates) -> SharedView {
        let is_update: fn(&Row, &Row) -> bool = match updates {
            Updates::NewValues => |old, new| old.record.content() != new.record.content(),
            Updates::AllWrites => |old, new| old.record.hash() != new.record.hash(),
        };
        let reported = Reported::new(Scope { prefix: prefix.into(), is_update });
        SharedView { node, is_for_routes: is_route(prefix), reported, changes: VecDeque::new() }
    }
}

impl View<SharedEntry> for SharedView {
    fn refresh_all(&mut self) {
        let Some(backend) = self.node.upgrade() else { return };
        if !self.is_for_routes && !backend.read(|core, _| core.is_table_readable()) {
            return;
        }
        let (rows, now) = backend.read(|core, now| (core.table().rows().clone(), now));
        let Comparison { removals, arrivals } = self.reported.refresh_all(&rows, now);
        self.changes.extend(removals.into_iter().chain(arrivals));
    }

    fn refresh(&mut self, event: &Event, backlog: usize) {
        let key = event.key().and_then(|key| key.strip_prefix(PREFIX));
        let (Some(key), Some(backend)) = (key, self.node.upgrade()) else { return };
        let (row, now) = backend.read(|core, now| (core.table().rows().get(key).cloned(), now));
        self.changes.extend(self.reported.refresh(&key.into(), row.as_ref(), now));
        if self.reported.should_share(backlog) {
            self.reported.share_with(&rows_of(&backend));
        }
    }

    fn next_change(&mut self) -> Option<Change<SharedEntry>> {
        let changes = self.changes.front_mut()?;
        let change = changes.next();
        if changes.is_empty() {
            drop_first(&mut self.changes);
        }
        change?.filter_map(|Found { key, item, note, removal }| {
            let removal = removal.and_then(|(now, current)| {
                Removal::of(now, &item.record, current.as_ref().map(|row| &row.record))
            });
            let ttl = item.deadline().map(|_| Duration::from_micros(note));
            Some(SharedEntry {
                ttl,
                removal,
                ..SharedEntry::new(Instant::ZERO, key, &item.record)?
            })
        })
    }

    fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    fn outdated_bytes(&self) -> usize {
        let Some(backend) = self.node.upgrade() else { return 0 };
        let rows = rows_of(&backend);
        let earlier = self.changes.iter().filter_map(Changes::before);
        earlier.chain([&self.reported]).map(|reported| reported.outdated_bytes(&rows)).sum()
    }
}

fn rows_of(backend: &Backend) -> SortedMap<Key, Row> {
    backend.read(|core, _| core.table().rows().clone())
}

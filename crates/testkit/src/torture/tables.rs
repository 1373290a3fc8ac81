//! The tables that an application keeps by name, from events and from watches.

use std::collections::{BTreeMap, BTreeSet};

use grapevine_cluster::{
    Change, Entry, Event, EventFilter, Key, MemberFilter, MemberState, Name, Node, PeerAddr, Stats,
    Subscription, Value, Watch,
};

/// Entries by the name of their member and their key.
type Entries = BTreeMap<(Name, Key), Row>;

#[derive(Clone, Debug, PartialEq)]
struct Row {
    peer: PeerAddr,
    value: Value,
    has_ttl: bool,
}

/// The live peers and all entries, as the events of one subscription describe them.
pub(super) struct EventTable {
    events: Subscription,
    /// Whether the subscription repeats the state by itself. Otherwise the application reads it.
    has_state: bool,
    alive: BTreeMap<Name, PeerAddr>,
    entries: Entries,
}

impl EventTable {
    /// Follows a node through [`Node::subscribe`].
    pub(super) fn plain(node: &Node) -> EventTable {
        let mut table = EventTable::new(node.subscribe(EventFilter::all()), false);
        table.read_state(node);
        table
    }

    /// Follows a node through [`Node::subscribe_with_state`].
    pub(super) fn with_state(node: &Node) -> EventTable {
        EventTable::new(node.subscribe(EventFilter::all().with_current_state()), true)
    }

    fn new(events: Subscription, has_state: bool) -> EventTable {
        EventTable { events, has_state, alive: BTreeMap::new(), entries: Entries::new() }
    }

    /// The names that were reported alive, and not reported gone since.
    pub(super) fn alive(&self) -> &BTreeMap<Name, PeerAddr> {
        &self.alive
    }

    /// Applies the events that are waiting.
    pub(super) fn catch_up(&mut self, node: &Node) {
        while let Ok(event) = self.events.try_recv() {
            match event {
                Event::PeerAlive { peer, name, .. } => {
                    self.alive.insert(name, peer);
                }
                Event::PeerFailed { name, .. } | Event::PeerLeft { name, .. } => {
                    self.alive.remove(&name);
                    if self.has_state {
                        self.entries.retain(|(owner, _), _| *owner != name);
                    }
                }
                Event::PeerForgotten { name, .. } => {
                    self.alive.remove(&name);
                    self.entries.retain(|(owner, _), _| *owner != name);
                }
                Event::Update { peer, name, key, value, ttl, .. } => {
                    self.entries.insert((name, key), Row { peer, value, has_ttl: ttl.is_some() });
                }
                Event::Delete { name, key, .. } | Event::Expire { name, key, .. } => {
                    self.entries.remove(&(name, key));
                }
                Event::Missed { .. } => {
                    self.alive.clear();
                    self.entries.clear();
                    if !self.has_state {
                        while self.events.try_recv().is_ok() {}
                        self.read_state(node);
                    }
                }
                _ => {}
            }
        }
    }

    fn read_state(&mut self, node: &Node) {
        self.alive = live_names(node);
        for info in node.members(MemberFilter::all()) {
            self.entries.extend(node.entries(&info.name).iter().map(row));
        }
    }

    /// Describes how the live peers differ from those in [`Node::members`], if they do.
    pub(super) fn differs_from_members(&self, node: &Node) -> Option<String> {
        let listed = live_names(node);
        (listed != self.alive).then(|| format!("events say {:?}, members {listed:?}", self.alive))
    }

    /// Describes how the entries of live members differ from those that were found, if they do.
    pub(super) fn differs_from(&self, node: &Node, found: &[Entry]) -> Option<String> {
        let own_name = node.name();
        let mut live = self.entries.clone();
        live.retain(|(name, _), _| self.alive.contains_key(name) || *name == own_name);
        difference(&live, found)
    }
}

/// The entries as one watch describes them.
pub(super) struct WatchTable {
    watch: Watch,
    by_name: Entries,
    by_address: BTreeSet<(PeerAddr, Key)>,
}

impl WatchTable {
    pub(super) fn new(node: &Node) -> WatchTable {
        WatchTable { watch: node.watch(""), by_name: Entries::new(), by_address: BTreeSet::new() }
    }

    /// Applies the changes that are waiting, and then describes how the table differs from the
    /// entries that were found. A change that doesn't fit the table counts as a difference too.
    pub(super) fn differs_from(&mut self, found: &[Entry]) -> Option<String> {
        let mut misfit = None;
        // A watch that has overflowed may pause once before it has caught up.
        for _ in 0..2 {
            while let Ok(change) = self.watch.try_recv() {
                if !self.apply(&change) {
                    misfit.get_or_insert_with(|| format!("it doesn't fit the table: {change:?}"));
                }
            }
        }
        misfit.or_else(|| difference(&self.by_name, found))
    }

    /// Returns whether the change fits: only missing entries are added, and only existing ones
    /// are updated or removed.
    fn apply(&mut self, change: &Change) -> bool {
        let (Change::Added(entry) | Change::Updated(entry) | Change::Removed(entry)) = change;
        let (id, row) = row(entry);
        let address = (entry.peer, entry.key.clone());
        let existed = match change {
            Change::Removed(_) => {
                [self.by_name.remove(&id).is_some(), self.by_address.remove(&address)]
            }
            _ => [self.by_name.insert(id, row).is_some(), !self.by_address.insert(address)],
        };
        existed == [!matches!(change, Change::Added(_)); 2]
    }
}

/// The failures, restarts and name conflicts that the events have shown.
#[derive(Debug, Default)]
pub(super) struct Incidents {
    failures: u64,
    restarts: u64,
    name_conflicts: u64,
    generations: BTreeMap<Name, u64>,
}

impl Incidents {
    pub(super) fn count(&mut self, event: &Event) {
        match event {
            Event::PeerFailed { .. } => self.failures += 1,
            Event::NameConflict { .. } => self.name_conflicts += 1,
            Event::PeerForgotten { name, .. } => {
                self.generations.remove(name);
            }
            Event::PeerAlive { name, generation, .. } => {
                let before = self.generations.insert(name.clone(), *generation);
                if before.is_some_and(|before| before != *generation) {
                    self.restarts += 1;
                }
            }
            _ => {}
        }
    }

    /// The node also counts restarts that ended before anyone was told, so it may have more.
    pub(super) fn differ_from(&self, stats: &Stats) -> Option<String> {
        let agrees = stats.failures == self.failures
            && stats.name_conflicts == self.name_conflicts
            && stats.restarts >= self.restarts;
        let counters = [stats.failures, stats.restarts, stats.name_conflicts];
        (!agrees).then(|| format!("the counters are {counters:?}, and the events show {self:?}"))
    }
}

/// The names of the live peers, each with the address of its holder.
fn live_names(node: &Node) -> BTreeMap<Name, PeerAddr> {
    let mut peers = node.members(MemberFilter::all());
    peers.retain(|info| info.state == MemberState::Alive && !info.duplicate && !info.is_self);
    peers.into_iter().map(|info| (info.name, info.peer)).collect()
}

fn row(entry: &Entry) -> ((Name, Key), Row) {
    let row = Row { peer: entry.peer, value: entry.value.clone(), has_ttl: entry.ttl.is_some() };
    ((entry.name.clone(), entry.key.clone()), row)
}

fn difference(table: &Entries, found: &[Entry]) -> Option<String> {
    let mut unmatched: BTreeSet<&(Name, Key)> = table.keys().collect();
    for entry in found {
        let (id, row) = row(entry);
        let is_same = |kept: &Row| kept.peer == row.peer && kept.value == row.value;
        if !table.get(&id).is_some_and(is_same) || !unmatched.remove(&id) {
            let kept = table.get(&id).map(|kept| kept.peer);
            return Some(format!("find has {id:?} at {}; the table has it at {kept:?}", row.peer));
        }
    }
    // `find` hides a value when its TTL expires, a moment before the node gets to send the event.
    let extra = unmatched.into_iter().find(|id| !table[*id].has_ttl)?;
    Some(format!("the table has {extra:?} at {}, but find doesn't", table[extra].peer))
}

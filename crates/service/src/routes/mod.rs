//! Remembers, in the shared table, the patterns that hide an action that isn't a fallback.
//!
//! Such a pattern is *expected* until it is retired: it keeps its place in routing without a
//! provider. `census` finds out which patterns need a record, `writing` makes the records, and
//! `state` tells the directory which patterns are expected.

mod record;
mod overlaps;
mod census;
mod departed;
mod records;
mod pending;
mod state;
mod eviction;
mod writing;
mod importing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use grapevine_cluster::support::ROUTES_PREFIX;
use grapevine_cluster::{Change, Name, Node, PeerAddr, SharedEntry, SharedKeys, Watch};
use log::Level;

use crate::client::directory::Directory;
use crate::drains::Drains;
use crate::lock::Mutex;
use crate::logging::log_limited;
use crate::meters::{Gone, Meters};
use crate::pattern::Pattern;
use crate::pattern::compare::Compared;
use crate::rooms::Room;
use crate::sync::{self, Receiver, Sender, bounded};

use census::Need;
pub(crate) use census::Own;
pub use importing::ImportedRecords;
pub use record::Record;
use records::Stored;
use state::State;
pub(crate) use writing::WRITE_TIMEOUT;

/// Beyond this many changed patterns, a review looks at everything.
const MAX_UNREVIEWED: usize = 4_096;

/// The locks are in the order in which they are taken, and the directory's comes last.
pub(crate) struct Routes {
    node: Node,
    shared: SharedKeys,
    directory: Arc<Directory>,
    /// Held from checking for room until the write that takes it.
    writing: Mutex<()>,
    /// The patterns that have got a provider here, and whose retirement has yet to be undone.
    started: Mutex<BTreeSet<Pattern>>,
    watch: Mutex<Watch<SharedEntry>>,
    state: Mutex<State>,
    unreviewed: Mutex<Unreviewed>,
    /// They are stored under the same prefix, so they share the watch.
    drains: Arc<Drains>,
    /// Becomes ready when [`Routes::read`] has work to do.
    pub(crate) has_news: Receiver<()>,
    /// Becomes ready when records have changed or are pending.
    pub(crate) needs_review: Receiver<()>,
    review: Sender<()>,
}

/// The patterns whose records have changed since the last review.
#[derive(Default)]
pub(crate) enum Unreviewed {
    Only(BTreeSet<Pattern>),
    #[default]
    All,
}

/// The patterns that count in routing, but that nobody offers, in sorted order. Not public API.
#[derive(Debug)]
pub struct Unlisted {
    /// Those with an action on this member, which other members can't call.
    pub local: Vec<Pattern>,
    /// Those of `local` that are fallbacks.
    pub local_fallbacks: Vec<Pattern>,
    /// Those that are recorded, and have no action here.
    pub absent: Vec<Pattern>,
}

/// What a client has for a pattern, without offering it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Private {
    /// An action that isn't a fallback.
    Action,
    /// A hook, whose prior is the pattern's action.
    Prior,
}

impl Unreviewed {
    fn add(&mut self, pattern: Pattern) {
        match self {
            Unreviewed::Only(patterns) if patterns.len() < MAX_UNREVIEWED => {
                patterns.insert(pattern);
            }
            _ => *self = Unreviewed::All,
        }
    }
}

impl Routes {
    pub(crate) fn new(
        node: &Node,
        directory: Arc<Directory>,
        drains: Arc<Drains>,
        meters: Arc<Meters>,
    ) -> Routes {
        let shared = node.shared();
        // A retirement that is repeated has a new age and version.
        let watch = shared.watch_writes(ROUTES_PREFIX);
        let (review, needs_review) = bounded(1);
        let state = State { meters, ..State::default() };
        let routes = Routes {
            node: node.clone(),
            shared,
            directory,
            writing: Mutex::default(),
            started: Mutex::default(),
            unreviewed: Mutex::default(),
            has_news: watch.readable().clone(),
            watch: Mutex::new(watch),
            state: Mutex::new(state),
            drains,
            needs_review,
            review,
        };
        routes.read_name();
        routes.read();
        routes
    }

    /// Catches up with the records in the table.
    pub(crate) fn read(&self) {
        let watch = self.watch.lock();
        // A record that moves between the table and the withheld keys must never seem to be in
        // neither, so its new place is read before its old one is cleared.
        let changes = Vec::from_iter(watch.try_iter());
        let records = self.shared.withheld_routes().into_iter().filter_map(|it| Record::of(&it));
        let withheld = BTreeMap::from_iter(records.map(|it| (it.slot(), it)));
        let mut decided = self.state.lock().withheld.clone();
        decided.retain(|slot, _| !withheld.contains_key(slot));
        self.change(|state| state.add_withheld(withheld));
        self.apply(changes);
        if !decided.is_empty() {
            self.apply(watch.try_iter());
            self.change(|state| state.remove_withheld(decided.into_keys()));
            drop(watch);
            // That may have used up the news of another decision.
            self.read();
        }
    }

    fn apply(&self, changes: impl IntoIterator<Item = Change<SharedEntry>>) {
        for change in changes {
            let key = &change.entry().key;
            let entry = (!matches!(change, Change::Removed(_))).then(|| change.entry());
            self.drains.apply(key, entry);
            self.change(|state| state.set_record(key, entry.and_then(Stored::of)));
        }
    }

    pub(crate) fn take_unreviewed(&self) -> Unreviewed {
        std::mem::replace(&mut self.unreviewed.lock(), Unreviewed::Only(BTreeSet::new()))
    }

    /// Returns how many of a room's places are taken.
    pub(crate) fn used(&self, room: Room) -> usize {
        match room {
            Room::Drains => self.drains.count(),
            _ => self.state.lock().records.used(room),
        }
    }

    /// A member without a name goes by its address, which can change.
    pub(crate) fn read_name(&self) {
        let name = self.node.name().to_string();
        self.change(|state| state.rename(name));
        let _reading = self.watch.lock();
        self.drains.read_own();
    }

    /// Reads the actions that a member publishes.
    pub(crate) fn refresh(&self, peer: PeerAddr) {
        // A retirement must apply before the withdrawal that it has caused.
        self.read();
        let name = self.directory.provider_name(peer);
        let changed = self.directory.refresh(&self.node, peer);
        let now = sync::now();
        self.change(|state| {
            for pattern in &changed {
                state.update(pattern, name.as_ref(), now, |roles| {
                    roles.remote = self.directory.kinds(pattern);
                });
            }
        });
    }

    /// Reads every member's actions, and the records. After the join, it also ends the retirements
    /// of the providers that have started before, so that a later retirement stands.
    pub(crate) fn refresh_all(&self) {
        self.undo_retirements();
        self.read();
        for peer in self.directory.peers() {
            self.refresh(peer);
        }
    }

    pub(crate) fn set_own(&self, pattern: &Pattern, own: Own) {
        let name = self.node.name();
        self.change(|state| state.update(pattern, Some(&name), sync::now(), |it| it.own = own));
    }

    /// Counts one more client that has something for a pattern, or with -1, one fewer.
    pub(crate) fn count_private(&self, pattern: &Pattern, private: Private, step: isize) {
        self.change(|state| {
            state.update(pattern, None, sync::now(), |roles| {
                let count = match private {
                    Private::Action => &mut roles.private_actions,
                    Private::Prior => &mut roles.priors,
                };
                *count = count.saturating_add_signed(step);
            });
        });
    }

    pub(crate) fn is_retired(&self, pattern: &Pattern) -> bool {
        self.state.lock().is_retired(pattern)
    }

    /// Returns the retired patterns, in sorted order.
    pub(crate) fn retired(&self) -> Vec<Pattern> {
        let state = self.state.lock();
        state.records.iter().filter(|it| it.retired).map(|it| it.pattern.clone()).collect()
    }

    /// Returns the patterns that are expected but have no provider, in sorted order.
    pub(crate) fn absent(&self) -> Vec<Pattern> {
        let state = self.state.lock();
        let mut absent = self.directory.expected();
        absent.retain(|pattern| !state.census.has_provider(pattern));
        absent.sort();
        absent
    }

    /// Sorts out the patterns that are private or expected, but not listed.
    pub(crate) fn unlisted(&self, is_listed: impl Fn(&Pattern) -> bool) -> Unlisted {
        let state = self.state.lock();
        let mut local = Vec::new();
        let mut local_fallbacks = Vec::new();
        for (pattern, kinds) in state.census.private().filter(|(it, _)| !is_listed(it)) {
            local.push(pattern.clone());
            if kinds.has_fallback {
                local_fallbacks.push(pattern.clone());
            }
        }
        let mut absent = self.directory.expected();
        drop(state);
        absent.retain(|it| !is_listed(it) && local.binary_search(it).is_err());
        absent.sort();
        Unlisted { local, local_fallbacks, absent }
    }

    /// Returns the best pattern for a message that this member has seen go, and that is wanted.
    pub(crate) fn departed(
        &self,
        message: &impl Compared,
        is_wanted: impl Fn(&Pattern) -> bool,
    ) -> Option<Pattern> {
        self.state.lock().departed.matching(message).find(|it| is_wanted(it)).cloned()
    }

    /// Returns the member that has offered a pattern last, if this one has seen it go.
    pub(crate) fn last_provider(&self, pattern: &Pattern) -> Option<Name> {
        self.state.lock().departed.get(pattern)?.last_provider
    }

    /// Tells `read` whether a pattern is gone. It neither comes nor goes meanwhile.
    pub(crate) fn with_presence<R>(
        &self,
        pattern: &Pattern,
        read: impl FnOnce(Option<Gone>) -> R,
    ) -> R {
        let mut state = self.state.lock();
        let lifetime = state.departed.get(pattern).map(|it| it.lifetime).unwrap_or_default();
        read((!state.census.has_provider(pattern)).then(|| Gone::after(lifetime)))
    }

    /// Returns how many patterns are waiting for a record.
    pub(crate) fn unrecorded(&self) -> usize {
        self.state.lock().pending.unwritten_count()
    }

    /// Changes the state, and passes the consequences on.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        for pattern in std::mem::take(&mut state.changed) {
            self.directory.set_expected(&pattern, state.expected(&pattern));
            self.unreviewed.lock().add(pattern);
            // If the channel is full, a review is pending.
            let _ = self.review.try_send(());
        }
        let overflow = state.overflow.take();
        drop(state);
        if let Some(Need { pattern, hidden, .. }) = overflow {
            log_limited!(
                Level::Error,
                &hidden,
                "{hidden} may get the calls for {pattern}, because too many patterns are waiting \
                 for a record; retire the patterns whose calls it may run, or declare it as a \
                 fallback if it may take these calls"
            );
        }
    }
}

//! Tracks the actions that other nodes publish in their maps, until those nodes fail or leave.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use grapevine_cluster::support::Subscribers;
use grapevine_cluster::{
    Member, MemberFilter, MemberState, Name, Node, PeerAddr, Subscription, Value,
};
use log::Level;

use crate::actions::{Kinds, Stance};
use crate::client::advertisement::{Advertised, Advertisement, KEY, read};
use crate::client::connection::{Common, Retired};
use crate::client::events::{Interest, ServiceEvent, ServiceInfo};
use crate::client::provider::{Location, Provider};
use crate::config::ServiceConfig;
use crate::lock::{Condvar, Mutex, MutexGuard};
use crate::logging::log_limited;
use crate::net::budget::MemoryBudget;
use crate::net::encryption::Keys;
use crate::outliers::Record;
use crate::pattern::compare::Compared;
use crate::pattern::matcher::{Matcher, precedence};
use crate::pattern::{self, Pattern};
use crate::routing::{Expected, Match, Offered};
use crate::stats::{Counters, ProviderStats};
use crate::sync::{self, AtomicBool, Ordering};
use crate::threads::{self, CLOSING_TIME};

/// The providers of each action, and the subscribers to their changes.
pub(crate) struct Directory {
    state: Mutex<State>,
    changed: Condvar,
    node: Node,
    subscribers: Arc<sync::Mutex<Subscribers<ServiceEvent>>>,
    common: Arc<Common>,
}

struct State {
    closed: bool,
    /// Grows with every change to the remote or local actions.
    version: u64,
    matcher: Matcher<Offers>,
    known: BTreeMap<Source, Known>,
    expected: Matcher<Expected>,
    drained: BTreeSet<Name>,
}

/// The providers of one pattern.
pub(crate) type Offers = Arc<Vec<Offer>>;

/// A provider of one pattern.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(crate) provider: Arc<Provider>,
    pub(crate) record: Record,
    /// See [`Advertisement::vacant`].
    pub(crate) is_vacant: bool,
    pub(crate) stance: Stance,
}

impl Offered for Offer {
    fn peer(&self) -> Option<PeerAddr> {
        self.provider.peer
    }

    fn name(&self) -> &Name {
        &self.provider.name
    }

    fn stance(&self) -> Stance {
        self.stance
    }

    fn is_vacant(&self) -> bool {
        self.is_vacant
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    /// The address of a service outside the cluster.
    Client(String),
    Node(PeerAddr),
}

struct Known {
    info: ServiceInfo,
    /// The vacant ones among its patterns, sorted.
    vacant: Vec<Pattern>,
    provider: Arc<Provider>,
    generation: u64,
    /// The published value, as received.
    value: Option<Value>,
}

/// A live member's advertisement, before it is parsed.
struct Seen {
    location: Location,
    generation: u64,
    value: Value,
}

impl Known {
    fn stance(&self, pattern: &Pattern) -> Stance {
        let is_fallback = self.info.fallbacks.binary_search(pattern).is_ok();
        if is_fallback { Stance::Fallback } else { Stance::Ordinary }
    }

    /// Returns the patterns that the other version of this provider lacks, or has another stance on.
    fn changed_in<'a>(&'a self, other: Option<&'a Known>) -> impl Iterator<Item = &'a Pattern> {
        self.info.patterns.iter().filter(move |pattern| {
            other.is_none_or(|other| {
                other.info.patterns.binary_search(pattern).is_err()
                    || other.stance(pattern) != self.stance(pattern)
            })
        })
    }

    /// Returns why this provider is retired, now that its node has this generation.
    fn reason_to_retire(&self, generation: u64) -> Retired {
        if self.generation == generation { Retired::Withdrawn } else { Retired::Gone }
    }
}

impl State {
    fn insert(&mut self, source: Source, known: Known) {
        known.provider.set_drained(self.drained.contains(&known.provider.name));
        for pattern in &known.info.patterns {
            let offer = Offer {
                provider: known.provider.clone(),
                record: Record::default(),
                is_vacant: known.vacant.binary_search(pattern).is_ok(),
                stance: known.stance(pattern),
            };
            match self.matcher.get_mut(pattern) {
                Some(offers) => Arc::make_mut(offers).push(offer),
                None => {
                    self.matcher.insert(pattern.clone(), Arc::new(vec![offer]));
                }
            }
        }
        self.known.insert(source, known);
    }

    fn without_provider(&mut self, patterns: &[Pattern]) -> Vec<Pattern> {
        let has_none = |it: &&Pattern| self.matcher.get_mut(it).is_none();
        patterns.iter().filter(has_none).cloned().collect()
    }

    fn remove(&mut self, source: &Source) -> Option<Known> {
        let known = self.known.remove(source)?;
        for pattern in &known.info.patterns {
            let Some(offers) = self.matcher.get_mut(pattern) else { continue };
            Arc::make_mut(offers).retain(|offer| !Arc::ptr_eq(&offer.provider, &known.provider));
            if offers.is_empty() {
                self.matcher.remove(pattern);
            }
        }
        Some(known)
    }
}

impl Directory {
    pub(crate) fn new(
        node: &Node,
        config: &ServiceConfig,
        keys: Keys,
        counters: &Arc<Counters>,
        unsent: &Arc<MemoryBudget>,
    ) -> Directory {
        let common = Common {
            config: config.clone(),
            budget: MemoryBudget::new(config.buffered_bytes),
            unsent: unsent.clone(),
            keys,
            counters: counters.clone(),
            closed: AtomicBool::new(false),
            to_members: Mutex::default(),
        };
        let state = State {
            closed: false,
            version: 0,
            matcher: Matcher::new(),
            known: BTreeMap::new(),
            expected: Matcher::new(),
            drained: BTreeSet::new(),
        };
        Directory {
            state: Mutex::new(state),
            changed: Condvar::new(),
            node: node.clone(),
            subscribers: Arc::default(),
            common: Arc::new(common),
        }
    }

    /// Adds a service outside the cluster, for messages that match `pin`. Returns `false` if the
    /// directory is closed.
    pub(crate) fn add_client(&self, addr: &str, pin: &Pattern) -> bool {
        let mut state = self.state.lock();
        if state.closed {
            return false;
        }
        let source = Source::Client(addr.to_owned());
        let mut known = state.remove(&source).unwrap_or_else(|| Known {
            info: ServiceInfo {
                peer: None,
                name: None,
                addr: addr.to_owned(),
                patterns: Vec::new(),
                fallbacks: Vec::new(),
            },
            provider: Arc::new(Provider::new(addr, None, &self.common)),
            vacant: Vec::new(),
            generation: 0,
            value: None,
        });
        known.info.patterns.push(pin.clone());
        known.info.patterns.sort();
        known.info.patterns.dedup();
        known.info.fallbacks = known.info.patterns.clone();
        known.info.fallbacks.retain(|pattern| self.common.config.fallbacks.contains(pattern));
        state.insert(source, known);
        self.wake_waiters(state);
        true
    }

    /// Returns the members, and the former ones whose actions [`Directory::refresh`] has to remove.
    pub(crate) fn peers(&self) -> BTreeSet<PeerAddr> {
        let members = self.node.members(MemberFilter::all().without_self());
        let mut peers = BTreeSet::from_iter(members.iter().map(|info| info.peer));
        peers.extend(self.state.lock().known.values().filter_map(|known| known.info.peer));
        peers
    }

    /// Reads the actions that a node currently publishes, and returns the patterns whose
    /// [kinds](Directory::kinds) may have changed.
    pub(crate) fn refresh(&self, node: &Node, peer: PeerAddr) -> Vec<Pattern> {
        let mut state = self.state.lock();
        // Read the map under the lock, so that a concurrent call cannot store older actions after
        // this.
        let member = node.member(peer);
        // The last answers of a member that has left may still be on their way.
        if member.as_ref().is_some_and(|info| info.state == MemberState::Failed) {
            self.common.retire_failed(peer);
        }
        let live = member
            .as_ref()
            .filter(|info| info.state == MemberState::Alive && !info.duplicate && !info.is_self);
        // Version 0 marks a value from before a restart. It does not describe the current process.
        let entry = node.entry(peer, KEY).filter(|entry| !entry.stale || entry.version > 0);
        if state.closed {
            return Vec::new();
        }
        let source = Source::Node(peer);
        let seen = live.zip(entry).map(|(info, entry)| Seen {
            location: Location {
                cluster: node.cluster(),
                peer,
                name: entry.name,
                is_near: is_in_own_zone(node, info),
                zone: info.zone.clone(),
            },
            generation: info.generation,
            value: entry.value,
        });
        if let Some(Seen { location, generation, value }) = &seen
            && let Some(known) = state.known.get(&source)
            && known.value.as_ref() == Some(value)
            && known.provider.runs_on(location)
        {
            // A new generation is a new process, so it starts with a clean record.
            if known.generation != *generation
                && let Some(known) = state.remove(&source)
            {
                known.provider.reset_backoff();
                state.insert(source, Known { generation: *generation, ..known });
            }
            return Vec::new();
        }
        let current = seen.and_then(|seen| Some((self.read(peer, &seen.value)?, seen)));
        let advertised = current.as_ref().map(|(advertised, _)| advertised);
        let new = state.without_provider(advertised.map_or(&[], |it| &it.patterns));
        let before = state.remove(&source);
        let after = current.as_ref().and_then(|(it, seen)| self.known(it, seen, before.as_ref()));
        let event = match (&before, &after) {
            (None, Some(after)) => Some(ServiceEvent::Offered(after.info.clone())),
            (Some(before), None) => Some(ServiceEvent::Withdrawn(before.info.clone())),
            (Some(before), Some(after)) if before.info != after.info => {
                Some(ServiceEvent::Changed(after.info.clone()))
            }
            _ => None,
        };
        let provider = after.as_ref().map(|known| known.provider.clone());
        let gone = before.iter().flat_map(|known| known.changed_in(after.as_ref()));
        let added = after.iter().flat_map(|known| known.changed_in(before.as_ref()));
        let changed = Vec::from_iter(gone.chain(added).cloned());
        if let Some(known) = after {
            state.insert(source, known);
        }
        if let Some(event) = event {
            self.publish(&event);
        }
        if before.is_none() && provider.is_none() {
            return changed;
        }
        self.wake_waiters(state);
        if let (Some(provider), Some(first)) = (&provider, new.first()) {
            let name = &provider.name;
            log_limited!(Level::Info, first, "{name} now offers {}", pattern::listed(&new));
        }
        let is_kept =
            |it: &Known| provider.as_ref().is_some_and(|new| Arc::ptr_eq(new, &it.provider));
        if let Some(known) = before.filter(|it| !is_kept(it)) {
            let reason = live.map_or(Retired::Gone, |info| known.reason_to_retire(info.generation));
            log_limited!(
                Level::Debug,
                known.provider.addr,
                "{} gets no more calls for {}, because {}",
                known.provider,
                pattern::listed(&known.info.patterns),
                reason.as_str()
            );
            known.provider.retire(reason);
        }
        changed
    }

    /// Parses what a node has published, or counts it as refused.
    fn read(&self, peer: PeerAddr, value: &Value) -> Option<Advertised> {
        let published = value.decode::<Advertisement>().map_err(|error| error.to_string());
        let advertised = published.and_then(|published| read(peer, &published));
        let from = Some(peer.socket_addr());
        advertised.inspect_err(|it| self.common.counters.refuse("bad_advertisement", from, it)).ok()
    }

    /// Returns the provider that an advertisement describes, or `None` if it offers nothing.
    fn known(&self, advertised: &Advertised, seen: &Seen, before: Option<&Known>) -> Option<Known> {
        let Advertised { addr, patterns, vacant, fallbacks } = advertised;
        let Seen { location, generation, value } = seen;
        if patterns.is_empty() {
            return None;
        }
        // Keep the connections if the address is the same.
        let provider = match before {
            Some(it) if it.info.addr == *addr && it.provider.runs_on(location) => {
                it.provider.clone()
            }
            _ => Arc::new(Provider::new(addr, Some(location), &self.common)),
        };
        provider.reset_backoff();
        Some(Known {
            info: ServiceInfo {
                peer: Some(location.peer),
                name: Some(location.name.clone()),
                addr: addr.clone(),
                patterns: patterns.clone(),
                fallbacks: fallbacks.clone(),
            },
            vacant: vacant.clone(),
            provider,
            generation: *generation,
            value: Some(value.clone()),
        })
    }

    /// Returns what other members offer for exactly this pattern.
    pub(crate) fn kinds(&self, pattern: &Pattern) -> Kinds {
        let Some(offers) = self.state.lock().matcher.get_mut(pattern).cloned() else {
            return Kinds::default();
        };
        offers.iter().filter(|it| it.provider.peer.is_some()).map(|it| it.stance.into()).collect()
    }

    pub(crate) fn set_expected(&self, pattern: &Pattern, expected: Expected) {
        let mut state = self.state.lock();
        if expected == Expected::default() {
            state.expected.remove(pattern);
        } else {
            state.expected.insert(pattern.clone(), expected);
        }
        self.publish(&ServiceEvent::RoutesChanged);
        self.wake_waiters(state);
    }

    pub(crate) fn set_drained(&self, name: &Name, is_drained: bool) {
        let mut state = self.state.lock();
        if is_drained {
            state.drained.insert(name.clone());
        } else {
            state.drained.remove(name);
        }
        for known in state.known.values().filter(|known| known.provider.name == *name) {
            known.provider.set_drained(is_drained);
        }
    }

    pub(crate) fn is_drained(&self, name: &Name) -> bool {
        self.state.lock().drained.contains(name)
    }

    /// Returns the name of the member at this address, if it offers anything.
    pub(crate) fn provider_name(&self, peer: PeerAddr) -> Option<Name> {
        self.state.lock().known.get(&Source::Node(peer))?.info.name.clone()
    }

    pub(crate) fn expected(&self) -> Vec<Pattern> {
        self.state.lock().expected.iter().map(|(pattern, _)| pattern.clone()).collect()
    }

    /// Publishes an event. Callers hold the lock, so that the events are in order.
    fn publish(&self, event: &ServiceEvent) {
        self.subscribers.lock().publish(event);
    }

    /// Returns the patterns that accept a message, and are offered elsewhere or expected. The most
    /// specific comes first.
    pub(crate) fn matching(&self, message: &impl Compared) -> Vec<Match<Offer>> {
        let state = self.state.lock();
        let offered = state.matcher.matching(message).into_iter().cloned();
        let mut found = Vec::from_iter(offered.map(|(pattern, offers)| Match {
            pattern,
            offers: Some(offers),
            expected: Expected::default(),
        }));
        for (pattern, expected) in state.expected.matching(message).into_iter().cloned() {
            match found.binary_search_by(|it| precedence(&it.pattern, &pattern)) {
                Ok(place) => found[place].expected = expected,
                Err(place) => found.insert(place, Match { pattern, offers: None, expected }),
            }
        }
        found
    }

    /// Returns the best pattern for a message among those that only this member expects.
    pub(crate) fn expected_by_member(&self, message: &impl Compared) -> Option<Pattern> {
        let state = self.state.lock();
        let mut found = state.expected.matching(message).into_iter();
        found.find(|(_, expected)| expected.by_member).map(|(pattern, _)| pattern.clone())
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Returns the number to pass to [`Directory::wait_for_change`].
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Waits until the remote or local actions have changed since `version`.
    pub(crate) fn wait_for_change(&self, version: u64, deadline: Instant) {
        let state = self.state.lock();
        if state.version == version {
            drop(self.changed.wait_until(state, deadline));
        }
    }

    /// Wakes the waiting threads after the local actions have changed.
    pub(crate) fn notify_changed(&self) {
        self.wake_waiters(self.state.lock());
    }

    fn wake_waiters(&self, mut state: MutexGuard<'_, State>) {
        state.version += 1;
        drop(state);
        self.changed.notify_all();
        // A call that waits for the join can go ahead as soon as its action is offered.
        self.node.wake_waiters();
    }

    pub(crate) fn subscribe(&self, interest: Interest) -> Subscription<ServiceEvent> {
        Subscribers::subscribe(&self.subscribers, interest, self.common.config.events)
    }

    /// Returns the remote services, sorted by node and address.
    pub(crate) fn services(&self) -> Vec<ServiceInfo> {
        self.state.lock().known.values().map(|known| known.info.clone()).collect()
    }

    pub(crate) fn stats(&self) -> Vec<ProviderStats> {
        let providers: Vec<_> =
            self.state.lock().known.values().map(|known| known.provider.clone()).collect();
        let mut stats: Vec<_> = providers.iter().map(|provider| provider.stats()).collect();
        stats.sort_by(|a, b| a.addr.cmp(&b.addr));
        for (pattern, offers) in self.state.lock().matcher.iter() {
            for offer in offers.iter().filter(|offer| offer.record.is_ejected()) {
                if let Some(stats) = stats.iter_mut().find(|it| it.addr == offer.provider.addr) {
                    stats.ejected.push(pattern.clone());
                }
            }
        }
        stats
    }

    /// Returns the memory budget for responses.
    pub(crate) fn budget(&self) -> &Arc<MemoryBudget> {
        &self.common.budget
    }

    /// Returns whether a request is still being sent.
    pub(crate) fn is_sending(&self) -> bool {
        self.state.lock().known.values().any(|known| known.provider.is_sending())
    }

    /// Closes all connections, after a short grace period for sending one-way messages.
    pub(crate) fn close(&self) {
        threads::wait_while(CLOSING_TIME, || self.is_sending());
        self.common.closed.store(true, Ordering::Relaxed);
        let mut state = self.state.lock();
        state.closed = true;
        state.matcher = Matcher::new();
        let known = std::mem::take(&mut state.known);
        let mut subscribers = self.subscribers.lock();
        subscribers.publish(&ServiceEvent::Stopped);
        subscribers.close();
        drop(subscribers);
        self.wake_waiters(state);
        for known in known.values() {
            known.provider.close();
        }
    }
}

fn is_in_own_zone(node: &Node, member: &Member) -> bool {
    member.zone.is_some() && node.member(node.addr()).is_some_and(|me| me.zone == member.zone)
}

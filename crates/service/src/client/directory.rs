//! Tracks the actions that other nodes publish in their maps, until those nodes fail or leave.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use fastrand::Rng;
use grapevine_cluster::support::{Published, Subscribers};
use grapevine_cluster::{
    Member, MemberFilter, MemberState, Name, Node, PeerAddr, Subscription, Value,
};
use log::Level;
use serde::Serialize;

use crate::client::advertisement::{Advertised, Advertisement, KEY, read};
use crate::client::connection::{Common, Retired};
use crate::client::provider::{Location, Provider};
use crate::config::ServiceConfig;
use crate::lock::{Condvar, Mutex, MutexGuard};
use crate::logging::log_limited;
use crate::net::budget::MemoryBudget;
use crate::net::encryption::Keys;
use crate::outliers::{self, Health, Record};
use crate::pattern::compare::Compared;
use crate::pattern::matcher::Matcher;
use crate::pattern::{self, Pattern};
use crate::stats::{Counters, ProviderStats};
use crate::sync::{self, AtomicBool, Ordering};
use crate::threads::{self, CLOSING_TIME};

/// How many patterns without a provider are remembered for the log.
const MAX_LOST: usize = 256;

/// The actions offered by one node, or by a service outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ServiceInfo {
    /// The node's gossip address, or `None` for a service outside the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<PeerAddr>,
    /// The node's name, or `None` for a service outside the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The address at which the actions can be called.
    pub addr: String,
    /// The actions' patterns, in sorted order.
    pub patterns: Vec<Pattern>,
}

/// A change in the actions that other nodes offer.
///
/// When serialized, the `event` field names the variant, for example `service_offered`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ServiceEvent {
    /// A node has started offering actions.
    #[serde(rename = "service_offered")]
    Offered(ServiceInfo),
    /// A node's actions or service address changed.
    #[serde(rename = "service_changed")]
    Changed(ServiceInfo),
    /// A node no longer offers any actions, because it removed them, closed its service, failed or
    /// left.
    #[serde(rename = "service_withdrawn")]
    Withdrawn(ServiceInfo),
    /// The subscriber fell behind and lost the oldest events. Call
    /// [`Service::services`](crate::Service::services) to catch up.
    #[non_exhaustive]
    Missed {
        /// The number of lost events.
        count: u64,
    },
    /// This service was closed, or its node has stopped. This is the last event.
    Stopped,
}

#[doc(hidden)]
impl Published for ServiceEvent {
    type Filter = ();

    fn passes(&self, (): &()) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        matches!(self, ServiceEvent::Stopped)
    }

    fn missed(count: u64) -> Self {
        ServiceEvent::Missed { count }
    }

    fn bytes(&self) -> usize {
        match self {
            ServiceEvent::Offered(info)
            | ServiceEvent::Changed(info)
            | ServiceEvent::Withdrawn(info) => {
                info.patterns.iter().map(|it| size_of::<Pattern>() + it.to_string().len()).sum()
            }
            ServiceEvent::Missed { .. } | ServiceEvent::Stopped => 0,
        }
    }
}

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
    /// The latest patterns to lose their last provider, which explain why calls fail.
    lost: VecDeque<Pattern>,
    rng: Rng,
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
}

/// The provider that gets a call.
#[derive(Clone, Copy)]
enum Candidate<'a> {
    /// The local action.
    Own(&'a Health),
    Remote(&'a Offer),
}

impl<'a> Candidate<'a> {
    fn health(&self) -> &Health {
        match self {
            Candidate::Own(health) => health,
            Candidate::Remote(offer) => &offer.record.plain,
        }
    }

    fn is_remote_and_near(&self) -> bool {
        self.offer().is_some_and(|offer| offer.provider.is_near)
    }

    fn offer(self) -> Option<&'a Offer> {
        match self {
            Candidate::Own(_) => None,
            Candidate::Remote(offer) => Some(offer),
        }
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

impl Known {
    /// Returns why this provider is retired, now that its node has this generation.
    fn reason_to_retire(&self, generation: u64) -> Retired {
        if self.generation == generation { Retired::Withdrawn } else { Retired::Gone }
    }
}

impl State {
    fn insert(&mut self, source: Source, known: Known) {
        for pattern in &known.info.patterns {
            let offer = Offer {
                provider: known.provider.clone(),
                record: Record::default(),
                is_vacant: known.vacant.binary_search(pattern).is_ok(),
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
        patterns.iter().filter(|it| self.matcher.get_mut(it).is_none()).cloned().collect()
    }

    /// Remembers which of a provider's former patterns nobody offers now.
    fn note_lost(&mut self, former: &[Pattern]) {
        let lost = self.without_provider(former);
        self.lost.extend(lost);
        self.lost.drain(..self.lost.len().saturating_sub(MAX_LOST));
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
            lost: VecDeque::new(),
            rng: Rng::with_seed(sync::unpredictable()),
        };
        let directory = Directory {
            state: Mutex::new(state),
            changed: Condvar::new(),
            node: node.clone(),
            subscribers: Arc::default(),
            common: Arc::new(common),
        };
        for (addr, pin) in &config.clients {
            directory.add_client(addr, pin);
        }
        directory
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
            },
            provider: Arc::new(Provider::new(addr, None, &self.common)),
            vacant: Vec::new(),
            generation: 0,
            value: None,
        });
        known.info.patterns.push(pin.clone());
        known.info.patterns.sort();
        known.info.patterns.dedup();
        state.insert(source, known);
        self.wake_waiters(state);
        true
    }

    /// Refreshes every node's actions.
    pub(crate) fn refresh_all(&self, node: &Node) {
        let mut peers: Vec<PeerAddr> =
            node.members(MemberFilter::all().without_self()).iter().map(|info| info.peer).collect();
        // Include the nodes that are no longer members: `refresh` removes their actions.
        for source in self.state.lock().known.keys() {
            if let Source::Node(peer) = source {
                peers.push(*peer);
            }
        }
        for peer in peers {
            self.refresh(node, peer);
        }
    }

    /// Reads the actions that a node currently publishes.
    pub(crate) fn refresh(&self, node: &Node, peer: PeerAddr) {
        let mut state = self.state.lock();
        // Read the map under the lock, so that a concurrent call cannot store older actions after
        // this.
        let member = node.member(peer);
        // The last answers of a member that has left may still be on their way.
        if member.as_ref().is_some_and(|info| info.state == MemberState::Failed) {
            self.common.retire_failed(peer);
        }
        let live = member
            .filter(|info| info.state == MemberState::Alive && !info.duplicate && !info.is_self)
            .map(|info| (info.generation, is_in_own_zone(node, &info), info.zone));
        // Version 0 marks a value from before a restart. It does not describe the current process.
        let entry = node.entry(peer, KEY).filter(|entry| !entry.stale || entry.version > 0);
        if state.closed {
            return;
        }
        let source = Source::Node(peer);
        let Some((generation, is_near, zone)) = live else {
            self.withdraw(state, &source, Retired::Gone);
            return;
        };
        let Some(entry) = entry else {
            if let Some(known) = state.known.get(&source) {
                let reason = known.reason_to_retire(generation);
                self.withdraw(state, &source, reason);
            }
            return;
        };
        let name = entry.name;
        let value = entry.value;
        let member = Location { cluster: node.cluster(), peer, name: name.clone(), is_near, zone };
        if let Some(known) = state.known.get(&source)
            && known.value.as_ref() == Some(&value)
            && known.provider.runs_on(&member)
        {
            // A new generation is a new process, so it starts with a clean record.
            if known.generation != generation
                && let Some(known) = state.remove(&source)
            {
                known.provider.reset_backoff();
                state.insert(source, Known { generation, ..known });
            }
            return;
        }
        let published = value.decode::<Advertisement>().map_err(|error| error.to_string());
        let Advertised { addr, patterns, vacant } =
            match published.and_then(|published| read(peer, &published)) {
                Ok(published) => published,
                Err(problem) => {
                    self.common.counters.refuse(
                        "bad_advertisement",
                        Some(peer.socket_addr()),
                        &problem,
                    );
                    self.withdraw(state, &source, Retired::Withdrawn);
                    return;
                }
            };
        let info = ServiceInfo { peer: Some(peer), name: Some(name), addr, patterns };
        let new = state.without_provider(&info.patterns);
        let before = state.remove(&source);
        let former = before.as_ref().map(|known| known.info.patterns.clone()).unwrap_or_default();
        let event = match &before {
            None => Some(ServiceEvent::Offered(info.clone())),
            Some(known) if known.info == info => None,
            Some(_) => Some(ServiceEvent::Changed(info.clone())),
        };
        let provider = match before {
            // Keep the connections if the address is the same.
            Some(known) if known.info.addr == info.addr && known.provider.runs_on(&member) => {
                known.provider
            }
            before => {
                if let Some(known) = before {
                    known.provider.retire(known.reason_to_retire(generation));
                }
                Arc::new(Provider::new(&info.addr, Some(&member), &self.common))
            }
        };
        provider.reset_backoff();
        state.insert(source, Known { info, vacant, provider, generation, value: Some(value) });
        state.lost.retain(|pattern| new.binary_search(pattern).is_err());
        state.note_lost(&former);
        if let Some(event) = event {
            self.publish(&event);
        }
        self.wake_waiters(state);
        if let Some(first) = new.first() {
            log_limited!(
                Level::Info,
                first,
                "{} now offers {}",
                member.name,
                pattern::listed(&new)
            );
        }
    }

    fn withdraw(&self, mut state: MutexGuard<'_, State>, source: &Source, reason: Retired) {
        let Some(known) = state.remove(source) else { return };
        state.note_lost(&known.info.patterns);
        self.publish(&ServiceEvent::Withdrawn(known.info.clone()));
        self.wake_waiters(state);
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

    /// Publishes an event. Callers hold the lock, so that the events are in order.
    fn publish(&self, event: &ServiceEvent) {
        self.subscribers.lock().publish(event);
    }

    /// Chooses one of these providers, by picking two at random and taking the less busy one.
    ///
    /// Providers that are ejected or in backoff are a last resort, and other zones are used only if
    /// this one is doing badly.
    ///
    /// If the same action exists locally, `own` is its health. The local action is preferred, and
    /// this returns `None` when it is chosen.
    pub(crate) fn choose<'a>(
        &self,
        offers: impl Iterator<Item = &'a Offer> + Clone,
        own: Option<&'a Health>,
    ) -> Option<Offer> {
        let now = sync::now();
        let ready = offers.clone().filter(|offer| offer.provider.backoff(now).is_zero());
        let mut candidates: Vec<_> = ready.map(Candidate::Remote).collect();
        candidates.extend(own.map(Candidate::Own));
        if candidates.is_empty() {
            return offers.min_by_key(|offer| offer.provider.backoff(now)).cloned();
        }
        outliers::prefer(&mut candidates, Candidate::health, |it| it.offer().is_none(), now);
        if self.common.config.prefer_zone && candidates.iter().any(Candidate::is_remote_and_near) {
            let is_near = |it: &Candidate<'_>| it.offer().is_none_or(|it| it.provider.is_near);
            outliers::prefer(&mut candidates, Candidate::health, is_near, now);
        }
        outliers::remove_ejected(&mut candidates, Candidate::health, now);
        let (first, second) = draw_two(&mut self.state.lock().rng, candidates.len());
        // The local action has no in-flight count, so it gets the call if it is drawn first.
        let first = candidates[first].offer()?;
        let second = candidates[second].offer().unwrap_or(first);
        [first, second].into_iter().min_by_key(|offer| offer.provider.in_flight()).cloned()
    }

    /// Returns the patterns that accept a message, the most specific first.
    pub(crate) fn matching(&self, message: &impl Compared) -> Vec<(Pattern, Offers)> {
        self.state.lock().matcher.matching(message).into_iter().cloned().collect()
    }

    /// Returns a pattern for this message that has lost its last provider.
    pub(crate) fn lost(&self, message: &impl Compared) -> Option<Pattern> {
        self.state.lock().lost.iter().rev().find(|pattern| pattern.accepts(message)).cloned()
    }

    /// Returns every provider that has an action for a message.
    pub(crate) fn all(&self, message: &impl Compared, passed: &[Pattern]) -> Vec<Arc<Provider>> {
        let state = self.state.lock();
        let mut providers = Vec::new();
        for (pattern, offers) in state.matcher.matching(message) {
            if !passed.contains(pattern) {
                providers.extend(offers.iter().map(|offer| offer.provider.clone()));
            }
        }
        providers.sort_by(|a, b| a.addr.cmp(&b.addr).then(b.peer.cmp(&a.peer)));
        // Two members may claim one address, whereas a client route is just another way to it.
        providers.dedup_by(|next, kept| {
            next.addr == kept.addr && (next.peer == kept.peer || next.peer.is_none())
        });
        providers
    }

    /// Waits until another node offers an action for this message, or `is_local` finds one here.
    pub(crate) fn wait_for(
        &self,
        message: &impl Compared,
        deadline: Instant,
        is_local: impl Fn() -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let mut timed_out = false;
        loop {
            if is_local() || !state.matcher.matching(message).is_empty() {
                return true;
            }
            if state.closed || timed_out {
                return false;
            }
            let waited = self.changed.wait_until(state, deadline);
            state = waited.guard;
            timed_out = waited.timed_out;
        }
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

    pub(crate) fn subscribe(&self) -> Subscription<ServiceEvent> {
        Subscribers::subscribe(&self.subscribers, (), self.common.config.events)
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

/// Draws two random indexes below `len`. They differ unless `len` is 1.
fn draw_two(rng: &mut Rng, len: usize) -> (usize, usize) {
    if len == 1 {
        return (0, 0);
    }
    let first = rng.usize(..len);
    let distance = rng.usize(1..len);
    (first, (first + distance) % len)
}

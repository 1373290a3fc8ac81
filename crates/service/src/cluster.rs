//! Publishes this service's actions to the cluster, and watches what other nodes publish.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use grapevine_cluster::{
    Error, Event, EventFilter, EventKind, Extension, Node, PeerAddr, Subscription, TryRecvError,
};

use crate::actions::Presence;
use crate::actions::absence::Ending;
use crate::client::advertisement::{EXTENSION, KEY, PATTERNS};
use crate::client::listing::{Listing, State, Status};
use crate::config::{ServiceConfig, config};
use crate::pattern::Pattern;
use crate::retirement;
use crate::runtime::Runtime;
use crate::sync::{after, at, never, select};
use crate::work::Phase;

/// How long after the join an application has to add its actions, before its pins are checked.
const STARTUP_TIME: Duration = Duration::from_secs(5);

/// Publishes the patterns that other nodes can call now. `changed` is the only action that has
/// changed, or `None` if any may have.
pub(super) fn publish(runtime: &Runtime, changed: Option<&Pattern>) -> Result<(), Error> {
    let Some(addr) = runtime.advertised() else { return Ok(()) };
    if runtime.work.phase() > Phase::Running {
        runtime.withdraw();
        return Ok(());
    }
    let (listing, changed) = runtime.listing.lock().take().zip(changed).unzip();
    let mut listing = listing.unwrap_or_default();
    let mut reviewed = match changed {
        Some(pattern) => vec![pattern.clone()],
        None => runtime.actions.patterns_where(|_| true),
    };
    // A pin stands for the action that it would call.
    let is_affected = |pin: &&Pattern| changed.is_none_or(|action| action.matches_fields(*pin));
    reviewed.extend(runtime.config.pins.iter().filter(is_affected).cloned());
    reviewed.sort();
    reviewed.dedup();
    let mut offered = Vec::new();
    for pattern in &reviewed {
        let status = status_of(runtime, pattern);
        listing.set(pattern, status)?;
        if status.is_offered() {
            offered.push(pattern.clone());
        }
    }
    if listing.offered_count() > PATTERNS {
        return Err(Error::too_many_actions(PATTERNS));
    }
    if !listing.is_empty() || runtime.node.entry(runtime.node.addr(), KEY).is_some() {
        write(runtime, &listing, addr)?;
        runtime.directory.set_own(changed.and(Some(&reviewed)), offered);
    }
    *runtime.listing.lock() = Some(listing);
    Ok(())
}

/// Returns what to publish about a pattern. It may stand for the action that has this pattern, and
/// if it is a pin, for the more general action that the pin calls.
fn status_of(runtime: &Runtime, pattern: &Pattern) -> Status {
    let mut actions = Vec::from_iter(runtime.actions.get(pattern).map(|it| (pattern.clone(), it)));
    if runtime.config.pins.contains(pattern) {
        actions.extend(runtime.actions.find(pattern, &[]).map(|it| (it.pattern, it.action)));
    }
    actions.retain(|(own, _)| runtime.offered_as(own).contains(pattern));
    let presences = Vec::from_iter(actions.iter().filter_map(|(_, it)| it.presence_for(None)));
    let by_precedence = [
        (Presence::Vacant, State::Vacant),
        (Presence::Served, State::Served),
        (Presence::Withdrawing, State::Withdrawing),
        (Presence::Absent, State::Absent),
    ];
    let found = by_precedence.into_iter().find(|(presence, _)| presences.contains(presence));
    Status {
        state: found.map(|(_, state)| state),
        is_retiring: actions.iter().any(|(_, action)| action.is_retiring()),
    }
}

/// Sets the key. If the value is too large, the other lists make way for the patterns on offer.
fn write(runtime: &Runtime, listing: &Listing, addr: SocketAddr) -> Result<(), Error> {
    let addr = addr.to_string();
    let instance = runtime.instance.split('/').next().unwrap_or_default();
    // A deletion would look like a stop, so an empty advertisement stays for a while.
    let ttl = listing.is_empty().then_some(runtime.config.absence_time);
    let mut draft = listing.draft();
    if let Some(extension) = runtime.extension.lock().as_ref() {
        loop {
            match extension.set_with_ttl(draft.encode(&addr, instance)?, ttl) {
                Ok(()) => break,
                Err(Error::ValueTooLarge { len, limit, .. })
                    if draft.shorten(len.saturating_sub(limit).max(1)) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ending::Evicted.log(&draft.evicted());
    Ok(())
}

/// Reserves the node for a service that other nodes can call. A node can have only one.
pub(super) fn take_place(node: &Node) -> Result<Extension, Error> {
    if let Some(extension) = node.extension(EXTENSION) {
        return Ok(extension);
    }
    let problem = "another service is already listening on this node; start one node per service";
    Err(config("node", problem.to_owned()))
}

/// Returns the address for calls as far as the settings determine it; see [`Runtime::advertised`].
pub(super) fn configured(settings: &ServiceConfig, bound: SocketAddr) -> SocketAddr {
    let mut addr = settings.advertise.unwrap_or(bound);
    if addr.port() == 0 {
        addr.set_port(bound.port());
    }
    addr
}

/// Logs the settings that differ from the defaults, if there are any.
pub(super) fn log_settings(config: &ServiceConfig) {
    if log::log_enabled!(log::Level::Info) {
        let differences = config.differences().join(", ");
        if !differences.is_empty() {
            log::info!("service settings that differ from the library's defaults: {differences}");
        }
    }
}

/// Logs the address for calls, and warns if other members can't use it.
pub(super) fn log_address(runtime: &Runtime) {
    let Some(addr) = runtime.advertised() else { return };
    let peer = runtime.node.addr();
    log::info!("node {peer} accepts calls at {addr}");
    if addr.ip().is_loopback() && !peer.ip().is_loopback() {
        log::warn!(
            "nodes on other hosts cannot call {addr}; set `advertise` to an address that they can \
             reach"
        );
    }
    // The reverse is fine, because `[::]` accepts both families.
    if addr.is_ipv6() && runtime.addr.is_some_and(|configured| configured.is_ipv4()) {
        log::warn!(
            "other members cannot call {addr}, because 0.0.0.0 only accepts IPv4; set `listen` to \
             [::]:{}",
            addr.port()
        );
    }
}

/// Selects the events that can affect another node's actions, and the end of this node's join.
pub(super) fn membership() -> EventFilter {
    let kinds = [
        EventKind::PeerAlive,
        EventKind::PeerFailed,
        EventKind::PeerLeft,
        EventKind::PeerForgotten,
        EventKind::Update,
        EventKind::Delete,
        EventKind::Expire,
        EventKind::NewPeer,
        EventKind::Ready,
    ];
    EventFilter::all().kinds(kinds).key_prefix(KEY)
}

/// Watches other nodes' actions until this node stops or the service is closed.
pub(super) fn watch(events: &Subscription, runtime: &Runtime, started_as: PeerAddr) {
    let node = &runtime.node;
    let mut published_as = None;
    let mut pin_check = never();
    // The requests that come with the join are about the actions of earlier processes.
    let mut has_joined = false;
    let mut own_absence_ends = None;
    let (_, absence_changed) = &runtime.absence_changed;
    runtime.directory.refresh_all(node);
    loop {
        // The node may have been ready before the subscription, or before its events were read.
        has_joined = has_joined || node.health().is_ready() && events.readable().is_empty();
        let deadline = runtime.directory.expire().into_iter().chain(own_absence_ends).min();
        let event = select! {
            recv(events.readable()) -> _ => events.try_recv(),
            recv(runtime.ended) -> _ => return,
            recv(absence_changed) -> _ => {
                own_absence_ends = review_absences(runtime);
                continue;
            }
            recv(deadline.map_or_else(never, at)) -> _ => {
                own_absence_ends = review_absences(runtime);
                continue;
            }
            recv(pin_check) -> _ => {
                runtime.warn_of_empty_pins();
                continue;
            }
        };
        // If this node's address changes, we see an update to its own entry.
        let me = node.addr();
        if published_as != Some(me) {
            if published_as.unwrap_or(started_as) != me {
                log_address(runtime);
            }
            published_as = Some(me);
            publish_again(runtime, None);
        }
        match event {
            Ok(Event::Stopped { .. }) | Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) => {}
            Ok(Event::Ready) => {
                has_joined = true;
                pin_check = after(STARTUP_TIME);
            }
            Ok(Event::Update { peer, key, value, .. }) if *key != *KEY => {
                if let Some(pattern) = retirement::requested_by(&key, &value)
                    && has_joined
                    && peer != me
                {
                    retirement::retire(runtime, &pattern);
                    announce_change(runtime, None);
                }
            }
            Ok(Event::Missed { .. }) => {
                events.skip_waiting();
                runtime.directory.refresh_all(node);
            }
            Ok(event) => {
                if let Some(peer) = event.peer()
                    && peer != me
                {
                    runtime.directory.refresh(node, peer);
                }
            }
        }
    }
    // A stopped node receives no updates, so the directory would be out of date.
    runtime.directory.close();
    review_absences(runtime);
}

/// Ends the local absences that are due, and returns when the next one is.
fn review_absences(runtime: &Runtime) -> Option<Instant> {
    let review = retirement::review(runtime);
    if review.has_changed {
        announce_change(runtime, None);
    }
    review.next_deadline
}

/// Tells other nodes, and the calls that wait here, that the actions have changed. `changed` is as
/// for [`publish`].
pub(super) fn announce_change(runtime: &Runtime, changed: Option<&Pattern>) {
    publish_again(runtime, changed);
    runtime.directory.notify_changed();
}

pub(super) fn publish_again(runtime: &Runtime, changed: Option<&Pattern>) {
    let _publishing = runtime.publishing.lock();
    if runtime.is_closed() {
        return;
    }
    // The same patterns were published before, so this fails only if the node has stopped.
    let _ = publish(runtime, changed);
}

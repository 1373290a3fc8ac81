//! Publishes this service's actions to the cluster, and watches what other nodes publish.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::{
    Error, Event, EventFilter, EventKind, Extension, Node, PeerAddr, Subscription, TryRecvError,
};

use crate::actions::{Action, Kinds, Presence};
use crate::client::advertisement::{EXTENSION, KEY, PATTERNS};
use crate::client::listing::{Listing, Status};
use crate::config::{ServiceConfig, config};
use crate::pattern::Pattern;
use crate::routes::{Own, Unreviewed};
use crate::runtime::Runtime;
use crate::sync::{Receiver, after, never, select_biased};
use crate::work::Phase;

/// How long after the join an application has to add its actions, before its pins and
/// fallbacks are checked.
const STARTUP_TIME: Duration = Duration::from_secs(5);
/// How often a record that couldn't be written is tried again.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Publishes the patterns that other nodes can call now. `changed` is the only action that has
/// changed, or `None` if any may have.
pub(super) fn publish(runtime: &Runtime, changed: Option<&Pattern>) -> Result<(), Error> {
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
    let mut described = Vec::new();
    for pattern in reviewed {
        let (status, own) = describe(runtime, &pattern);
        listing.set(&pattern, status)?;
        described.push((pattern, own));
    }
    if listing.len() > PATTERNS {
        return Err(Error::too_many_actions(PATTERNS));
    }
    write(runtime, &listing)?;
    *runtime.listing.lock() = Some(listing);
    for (pattern, own) in described {
        runtime.routes.set_own(&pattern, own);
    }
    Ok(())
}

/// Returns what to publish about a pattern, and what the routes need to know. It may stand for the
/// action that has this pattern, and if it is a pin, for the more general action that the pin calls.
fn describe(runtime: &Runtime, pattern: &Pattern) -> (Status, Own) {
    let action = runtime.actions.get(pattern).filter(|it| it.presence_for(None).is_some());
    let is_pin = runtime.config.pins.contains(pattern);
    let behind = is_pin.then(|| runtime.actions.find(pattern, &[])).flatten();
    let behind = behind.filter(|it| it.pattern != *pattern);
    let behind = behind.filter(|it| runtime.offered_as(&it.pattern).contains(pattern));
    let is_open = action.is_some() && runtime.offered_as(pattern).contains(pattern);
    let offered = action.iter().filter(|_| is_open).chain(behind.iter().map(|it| &it.action));
    let presences = Vec::from_iter(offered.filter_map(|it| it.presence_for(None)));
    let presence =
        [Presence::Vacant, Presence::Served].into_iter().find(|it| presences.contains(it));
    let actions = action.iter().chain(behind.iter().map(|it| &it.action));
    let kinds: Kinds = actions.map(|it| it.kinds()).collect();
    let has_successor =
        |it: &Arc<Action>| it.has_worker() || runtime.node.name().as_addr().is_none();
    let own = Own {
        kinds,
        is_offered: presence.is_some(),
        is_private: action.is_some() && !is_open,
        is_pin: action.is_some() && is_pin,
        has_successor: (is_pin || !is_open) && action.as_ref().is_some_and(has_successor),
        stands_for: behind.map(|it| it.pattern),
    };
    (Status { presence, is_fallback: kinds.has_fallback }, own)
}

fn write(runtime: &Runtime, listing: &Listing) -> Result<(), Error> {
    let Some(addr) = runtime.advertised() else { return Ok(()) };
    match runtime.extension.lock().as_ref() {
        Some(key) if listing.len() == 0 => key.delete().map(drop),
        Some(key) => key.set_with_ttl(listing.encode(&addr.to_string())?, None),
        None => Ok(()),
    }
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
    let mut fallback_check = never();
    let mut retry = never();
    let routes = &runtime.routes;
    routes.refresh_all();
    loop {
        let event = select_biased! {
            recv(runtime.ended) -> _ => return,
            recv(routes.has_news) -> _ => {
                if node.ensure_running().is_err() {
                    break;
                }
                routes.read();
                continue;
            }
            recv(routes.needs_review) -> _ => {
                retry = review_routes(runtime);
                continue;
            }
            recv(retry) -> _ => {
                retry = review_routes(runtime);
                continue;
            }
            recv(pin_check) -> _ => {
                runtime.warn_of_empty_pins();
                continue;
            }
            recv(runtime.fallback_check.first_action) -> _ => {
                fallback_check = after(STARTUP_TIME);
                continue;
            }
            recv(fallback_check) -> _ => {
                if node.health().is_participating() && runtime.work.phase() <= Phase::Running {
                    runtime.fallback_check.warn();
                }
                continue;
            }
            recv(events.readable()) -> _ => events.try_recv(),
            // This comes last, because it tells a call that nothing else is pending.
            send(runtime.caught_up.0, ()) -> _ => continue,
        };
        // If this node's address changes, we see an update to its own entry.
        let me = node.addr();
        if published_as != Some(me) {
            if published_as.unwrap_or(started_as) != me {
                log_address(runtime);
            }
            published_as = Some(me);
            routes.read_name();
            publish_again(runtime, None);
        }
        match event {
            Ok(Event::Stopped { .. }) | Err(TryRecvError::Disconnected) => break,
            Err(TryRecvError::Empty) => {}
            Ok(Event::Ready) => {
                pin_check = after(STARTUP_TIME);
                fallback_check = after(STARTUP_TIME);
                retry = review_routes(runtime);
            }
            Ok(Event::Missed { .. }) => {
                events.skip_waiting();
                routes.refresh_all();
                retry = review_routes(runtime);
            }
            Ok(event) => {
                if let Some(peer) = event.peer()
                    && peer != me
                {
                    routes.refresh(peer);
                }
            }
        }
    }
    // A stopped node receives no updates, so the directory would be out of date.
    runtime.directory.close();
}

/// Acts on the records that have changed, and writes the pending ones. Returns when to try again.
fn review_routes(runtime: &Runtime) -> Receiver<Instant> {
    let pins = &runtime.config.pins;
    // A record that matches a pin can change which action the pin stands for.
    let affects_pin =
        |pattern: &Pattern| pins.iter().any(|pin| pin == pattern || pattern.matches_fields(pin));
    match runtime.routes.take_unreviewed() {
        Unreviewed::Only(patterns) if !patterns.iter().any(affects_pin) => {
            for pattern in &patterns {
                release_if_retired(runtime, pattern);
            }
        }
        _ => {
            let groups = Vec::from_iter(runtime.groups.lock().keys().cloned());
            for pattern in groups {
                release_if_retired(runtime, &pattern);
            }
            if !pins.is_empty() {
                announce_change(runtime, None);
            }
        }
    }
    let may_write = runtime.node.health().is_participating();
    if may_write && runtime.routes.write_pending() { after(RETRY_PERIOD) } else { never() }
}

/// Stops holding calls for the next worker of an action, if none is to come.
pub(super) fn release_if_retired(runtime: &Runtime, pattern: &Pattern) {
    let group = runtime.groups.lock().get(pattern).cloned();
    let Some(group) = group.filter(|it| it.is_lingering()) else { return };
    if runtime.names_of(pattern).iter().any(|name| runtime.routes.is_retired(name)) {
        group.stop_lingering();
        announce_change(runtime, Some(pattern));
    }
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

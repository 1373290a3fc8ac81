//! Publishes this service's actions to the cluster, and watches what other nodes publish.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use grapevine_cluster::{
    Error, Event, EventFilter, EventKind, Extension, Node, PeerAddr, Subscription, TryRecvError,
    Value,
};

use crate::actions::Action;
use crate::actions::absence::Ending;
use crate::client::advertisement::{Advertisement, EXTENSION, KEY, PATTERNS};
use crate::config::{ServiceConfig, config};
use crate::pattern::Pattern;
use crate::retirement;
use crate::runtime::Runtime;
use crate::sync::{after, at, never, select};
use crate::work::Phase;

/// How long after the join an application has to add its actions, before its pins are checked.
const STARTUP_TIME: Duration = Duration::from_secs(5);

/// Publishes the patterns that other nodes can call now.
pub(super) fn publish(runtime: &Runtime) -> Result<(), Error> {
    let Some(addr) = runtime.advertised() else { return Ok(()) };
    if runtime.work.phase() > Phase::Running {
        runtime.withdraw();
        return Ok(());
    }
    // An action only moves from served to vacant to absent without the `publishing` lock, so in
    // this order, none is missed.
    let offered = runtime.offered();
    if offered.len() > PATTERNS {
        return Err(Error::too_many_actions(PATTERNS));
    }
    let offers_where = |condition: fn(&Action) -> bool| {
        runtime.offers_of(&runtime.actions.patterns_where(condition))
    };
    let is_offered = |pattern: &&Pattern| offered.binary_search(pattern).is_ok();
    let vacant = offers_where(Action::is_lingering);
    let mut absent = offers_where(Action::is_absent);
    absent.retain(|pattern| !is_offered(&pattern));
    let is_empty = offered.is_empty() && absent.is_empty();
    let withdrawn = offers_where(Action::is_withdrawing);
    let (withdrawing, absent): (Vec<_>, Vec<_>) =
        absent.into_iter().partition(|pattern| withdrawn.binary_search(pattern).is_ok());
    let served = offered.iter().filter(|pattern| vacant.binary_search(pattern).is_err());
    let retiring = offers_where(Action::is_retiring);
    let advertisement = Advertisement {
        addr: addr.to_string(),
        patterns: served.map(Pattern::to_string).collect(),
        vacant: vacant.iter().map(Pattern::to_string).collect(),
        instance: runtime.instance.split('/').next().map(str::to_owned),
        withdrawing: withdrawing.iter().map(Pattern::to_string).collect(),
        absent: absent.iter().map(Pattern::to_string).collect(),
        retiring: retiring.iter().filter(is_offered).map(Pattern::to_string).collect(),
    };
    if is_empty && runtime.node.entry(runtime.node.addr(), KEY).is_none() {
        return Ok(());
    }
    // A deletion would look like a stop, so an empty advertisement stays for a while.
    let ttl = is_empty.then_some(runtime.config.absence_time);
    let absent_count = write(runtime, advertisement, ttl)?;
    Ending::Evicted.log(&absent[absent_count..]);
    runtime.directory.set_own(offered);
    Ok(())
}

/// Sets the key. If the value is too large, the other lists make way for the patterns on
/// offer. Returns how many absent ones have fit.
fn write(
    runtime: &Runtime,
    mut advertisement: Advertisement,
    ttl: Option<Duration>,
) -> Result<usize, Error> {
    let extension = runtime.extension.lock();
    loop {
        let count = advertisement.absent.len();
        let Some(extension) = extension.as_ref() else { return Ok(count) };
        let written = extension.set_with_ttl(Value::encode(&advertisement)?, ttl);
        let Advertisement { retiring, withdrawing, absent, .. } = &mut advertisement;
        let optional = [retiring, withdrawing, absent].into_iter().find(|list| !list.is_empty());
        match (written, optional) {
            (Err(Error::ValueTooLarge { len, limit, .. }), Some(optional)) => {
                let mut excess = len.saturating_sub(limit).max(1);
                while excess > 0
                    && let Some(dropped) = optional.pop()
                {
                    excess = excess.saturating_sub(dropped.len());
                }
            }
            (written, _) => return written.map(|()| count),
        }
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
            publish_again(runtime);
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
                    announce_change(runtime);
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
        announce_change(runtime);
    }
    review.next_deadline
}

/// Tells other nodes, and the calls that wait here, that the actions have changed.
pub(super) fn announce_change(runtime: &Runtime) {
    publish_again(runtime);
    runtime.directory.notify_changed();
}

pub(super) fn publish_again(runtime: &Runtime) {
    let _publishing = runtime.publishing.lock();
    if runtime.is_closed() {
        return;
    }
    // The same patterns were published before, so this fails only if the node has stopped.
    let _ = publish(runtime);
}

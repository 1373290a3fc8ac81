//! Chooses the peers that get this node's own changes directly, because the mesh would take them a
//! long way around.
//!
//! With zones, that is one member of each other zone, because on the mesh alone, a change would
//! cross the zones one after another. Without zones, the rings know nothing about the network, so
//! two servers on one switch may have only slow members between them. A node with slow neighbors
//! therefore pings other members, and links to those on its own network, like the proximity
//! neighbors in GoCast (Tang, Chang, Ward 2005).
//!
//! That gets its own changes out. To get the others' changes in, a node with at most one fast
//! neighbor also asks two of those members to relay them. It does the same for them, because its
//! fast neighbor may have no other way out.
//!
//! Only changes that someone is waiting for are relayed. Relaying routine ones as well would add to
//! the traffic of every busy cluster that spans many regions, so larger sites need zones for those.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::clock::Limiter;
use crate::protocol::congestion::{DETOUR_RTT, LOCAL_RTT};
use crate::protocol::context::Context;
use crate::protocol::logging::log_at;
use crate::protocol::membership::ring::Ring;
use crate::protocol::replication::broadcast::link::Role;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Ping};

/// The maximum number of zones to which an owner sends its changes directly.
const MAX_ZONES: usize = 16;
/// The maximum number of members on its own network to which it does, and to which a node relays.
const MAX_LOCAL: usize = 8;
/// How many members a node asks to relay. With two, a random graph is almost surely connected.
const RELAYS: usize = 2;
/// An owner chooses among this many members. With zones, that also caps how many owners link to any
/// one member, however small its zone is.
const CANDIDATES: usize = 48;
/// The number of intervals between the first two searches. It doubles up to ten times as many.
const SEARCH_INTERVALS: u32 = 60;

#[derive(Debug)]
pub(super) enum Direct {
    /// The candidates are this node's successors on a ring.
    OtherZones(Ring),
    Local(Search),
}

/// The search for members on the local network.
#[derive(Debug, Default)]
pub(super) struct Search {
    found: Vec<PeerAddr>,
    to_ping: Vec<PeerAddr>,
    pinged: Vec<Pinged>,
    /// Whether the neighbors have had a chance to show that they are quick after all.
    has_checked_neighbors: bool,
    /// The neighbors count as slow until this time.
    needed_until: Instant,
    /// Whether this node has searched, and hasn't changed anything since.
    is_settled: bool,
    next: Instant,
    pause: Duration,
    /// The members that this node has asked to relay, and when it has to ask again.
    relays: Vec<PeerAddr>,
    next_request: Instant,
    /// The members that have asked this node to relay, and until when.
    relayed_to: Vec<(PeerAddr, Instant)>,
    warnings: Limiter,
}

#[derive(Debug)]
struct Pinged {
    id: u32,
    peer: PeerAddr,
    at: Instant,
}

impl Direct {
    pub(super) fn new(members: &Members) -> Self {
        if members.own_zone().is_none() {
            return Direct::Local(Search::default());
        }
        Direct::OtherZones(Ring::new(Ring::SHORTCUTS, members.me(), CANDIDATES, &[], members))
    }

    /// The choice of zones only changes when the membership does, so that the receivers see no
    /// gaps.
    pub(super) fn links(&self, members: &Members) -> Vec<(PeerAddr, Role)> {
        let candidates = match self {
            Direct::Local(search) => {
                let relayed_to = search.relayed_to.iter().map(|(peer, _)| (*peer, Role::Relay));
                let role =
                    |peer| if search.relays.contains(peer) { Role::Relay } else { Role::Direct };
                let found = search.found.iter().map(|peer| (*peer, role(peer)));
                return relayed_to.chain(found).collect();
            }
            Direct::OtherZones(ring) => ring.successors(),
        };
        let mut zones = vec![members.own_zone()];
        let mut chosen = Vec::new();
        for peer in candidates {
            let zone = members.zone(peer);
            if chosen.len() < MAX_ZONES && !zones.contains(&zone) {
                zones.push(zone);
                chosen.push((peer, Role::Direct));
            }
        }
        chosen
    }

    /// Handles a change in a peer's state. Returns whether the choice may have changed.
    pub(super) fn on_state_changed(&mut self, cx: &Context, peer: PeerAddr) -> bool {
        let search = match self {
            Direct::OtherZones(ring) => return ring.update(peer, &cx.members),
            Direct::Local(search) => search,
        };
        if !cx.members.is_alive(peer) {
            let before = search.found.len() + search.relayed_to.len();
            search.found.retain(|found| *found != peer);
            search.relayed_to.retain(|(receiver, _)| *receiver != peer);
            return search.found.len() + search.relayed_to.len() < before;
        }
        search.consider(cx, peer);
        false
    }

    /// Notes that a peer is no longer a neighbor. The search has skipped it for being one.
    pub(super) fn lost_neighbor(&mut self, cx: &Context, peer: PeerAddr) {
        if let Direct::Local(search) = self
            && cx.members.is_alive(peer)
            && !is_slow(cx, peer)
        {
            search.consider(cx, peer);
        }
    }

    pub(super) fn note_own_change(&mut self) {
        if let Direct::Local(search) = self {
            search.is_settled = false;
        }
    }
}

impl Search {
    /// Whether the search is under way or may have to begin, or this node is relaying.
    pub(super) fn has_work(
        &self,
        cx: &Context,
        mut neighbors: impl Iterator<Item = PeerAddr>,
    ) -> bool {
        let is_active = self.has_checked_neighbors || !self.relayed_to.is_empty();
        is_active || neighbors.any(|peer| is_slow(cx, peer))
    }

    /// Continues the search while at least half of the `neighbors` are slow.
    pub(super) fn handle_interval(&mut self, cx: &mut Context, neighbors: &[PeerAddr]) {
        let shortest_pause = cx.config.interval * SEARCH_INTERVALS;
        let slow = neighbors.iter().filter(|peer| is_slow(cx, **peer)).count();
        let is_needed = slow > 0 && slow * 2 >= neighbors.len();
        self.relayed_to.retain(|(_, until)| cx.now < *until);
        self.pinged.clear();
        if is_needed && !self.has_checked_neighbors {
            // They may only have been busy when they were last measured.
            self.has_checked_neighbors = true;
            for &peer in neighbors {
                self.ping(cx, peer);
            }
            return;
        }
        if is_needed {
            self.needed_until = cx.now + shortest_pause;
        } else if cx.now >= self.needed_until {
            let relayed_to = std::mem::take(&mut self.relayed_to);
            *self = Search { relayed_to, ..Search::default() };
            return;
        }
        // A slow link may look fast while it is idle.
        self.to_ping.extend(self.found.extract_if(.., |peer| is_slow(cx, *peer)));
        if is_needed && cx.now >= self.next && !self.is_settled {
            self.is_settled = true;
            self.pause = (self.pause * 2).clamp(shortest_pause, shortest_pause * 10);
            self.next = cx.now + self.pause;
            self.to_ping = cx.sample(CANDIDATES);
        }
        self.to_ping.retain(|peer| !neighbors.contains(peer) && !self.found.contains(peer));
        if slow + 1 >= neighbors.len() {
            self.ask_for_relays(cx);
        }
        let detours = neighbors.iter().filter(|peer| is_detour(cx, **peer)).count();
        let needs_zone = detours > 0 && detours * 2 >= neighbors.len() && !self.to_ping.is_empty();
        if self.found.len() < MAX_LOCAL {
            self.ping_candidates(cx);
        } else if needs_zone && self.warnings.allows(cx.now, self.pause, 1) {
            log_at!(
                cx.out,
                Warn,
                Replication,
                "this node's neighbors are far away, so it sends its changes directly to \
                 {MAX_LOCAL} members on its own network, but any others may have to wait for \
                 routine changes to pass through a slow member; give each site's members a `zone`"
            );
        }
    }

    /// Adds a candidate to a search that is under way.
    fn consider(&mut self, cx: &Context, peer: PeerAddr) {
        if cx.now < self.needed_until && self.to_ping.len() < CANDIDATES {
            self.to_ping.push(peer);
        }
    }

    /// Asks again when the choice changes, and often enough that one request may be lost.
    fn ask_for_relays(&mut self, cx: &mut Context) {
        let chosen = &self.found[..self.found.len().min(RELAYS)];
        if self.relays == chosen && cx.now < self.next_request {
            return;
        }
        self.relays = chosen.to_vec();
        self.next_request = cx.now + cx.config.interval * SEARCH_INTERVALS / 3;
        for &peer in &self.relays {
            let ping = Ping { wants_relay: true, ..Ping::default() };
            cx.send(&cx.path_to(peer).bare(), &Message::Ping(ping));
        }
    }

    /// Handles a member's request to relay changes to it.
    pub(super) fn relay_to(&mut self, cx: &Context, peer: PeerAddr) {
        self.relayed_to.retain(|(receiver, _)| *receiver != peer);
        if self.relayed_to.len() < MAX_LOCAL && cx.members.is_alive(peer) {
            self.relayed_to.push((peer, cx.now + cx.config.interval * SEARCH_INTERVALS));
        }
    }

    /// Handles the answer to a ping, and returns whether it has found a member.
    pub(super) fn handle_answer(&mut self, cx: &mut Context, peer: PeerAddr, id: u32) -> bool {
        let is_answered = |pinged: &mut Pinged| pinged.id == id && pinged.peer == peer;
        let Some(pinged) = self.pinged.extract_if(.., is_answered).next() else { return false };
        let now = cx.now;
        if now - pinged.at > LOCAL_RTT || !cx.members.is_alive(peer) {
            return false;
        }
        cx.path_state_mut(peer).sample(now, now - pinged.at);
        if now >= self.needed_until {
            // It is a neighbor, because the search hasn't begun.
            return false;
        }
        let has_room = self.found.len() < MAX_LOCAL;
        let list = if has_room { &mut self.found } else { &mut self.to_ping };
        list.push(peer);
        has_room
    }

    fn ping_candidates(&mut self, cx: &mut Context) {
        while self.pinged.len() < MAX_LOCAL && !self.to_ping.is_empty() {
            let peer = self.to_ping.remove(0);
            self.ping(cx, peer);
        }
    }

    fn ping(&mut self, cx: &mut Context, peer: PeerAddr) {
        let id = cx.rng.u32(..);
        cx.send_ping(peer, id);
        self.pinged.push(Pinged { id, peer, at: cx.now });
    }
}

fn is_slow(cx: &Context, peer: PeerAddr) -> bool {
    is_detour(cx, peer) || cx.path_state(peer).is_congested(cx.now)
}

/// A peer on the same host may be busy, but it is never a detour.
fn is_detour(cx: &Context, peer: PeerAddr) -> bool {
    let ip = peer.ip();
    let is_on_this_host = ip.is_loopback() || ip == cx.me().ip();
    !is_on_this_host && cx.path_state(peer).min_rtt() > DETOUR_RTT
}

//! One seed: its addresses, and what happened the last time each of them was contacted.
//!
//! None of this is final. An address that led nowhere, to another cluster or back to this node may
//! lead to the cluster a moment later.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::{Config, seed_with_port};
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::join::contacts::{ANYONE, Contacts};
use crate::protocol::join::pacing::Pacing;
use crate::protocol::logging::{debug, is_on};
use crate::protocol::state::Members;
use crate::protocol::wire::seed_hash;

/// The maximum number of addresses kept per seed. Each lookup picks a new random subset.
const MAX_ADDRESSES: usize = 1_024;
/// A report lists at most this many addresses per seed.
const REPORTED: usize = 5;
/// An address counts as this node's own once this many contacts in a row have come back. A single
/// one proves nothing, because anyone on the path can send a datagram back.
const ECHOES: u8 = 4;

/// The result of contacting an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    NotAsked,
    /// The OS refused to send the datagram, for this reason.
    NotSent(String),
    Pending,
    /// This member answered. It may advertise another address.
    Member(PeerAddr),
    /// The contact came back to this node.
    Echo,
    OtherCluster(String),
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::NotAsked => f.write_str("has not been contacted yet"),
            Answer::NotSent(why) => write!(f, "cannot be reached ({why})"),
            Answer::Pending => f.write_str("does not answer"),
            Answer::Member(peer) => write!(f, "has answered, and advertises {peer}"),
            Answer::Echo => f.write_str("sent this node's own datagram back"),
            Answer::OtherCluster(name) => write!(f, "belongs to the cluster {name:?}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Seed {
    /// `HOST:PORT`, or the ID of a lookup.
    name: String,
    /// What messages call it.
    label: String,
    /// `None` unless the application looks it up.
    pacing: Option<Pacing>,
    lookup: Lookup,
    /// Whether a lookup has succeeded since one was last requested.
    is_answered: bool,
    /// The address to contact next comes first.
    addresses: VecDeque<Address>,
}

/// The outcome of the last lookup of a seed.
#[derive(Debug, PartialEq, Eq)]
enum Lookup {
    /// The seed is an address.
    NotNeeded,
    Outstanding,
    Succeeded,
    Failed(String),
}

#[derive(Debug)]
struct Address {
    addr: SocketAddr,
    answer: Answer,
    /// The number of contacts in a row that came back.
    echoes: u8,
}

impl Seed {
    /// A node's configured seeds.
    pub(super) fn all(config: &Config) -> Vec<Seed> {
        let mut seeds: Vec<Seed> =
            config.seeds.iter().flat_map(|seed| seed_with_port(seed)).map(Seed::new).collect();
        for lookup in &config.seed_lookups {
            let label = lookup.label.clone();
            seeds.push(Seed {
                label,
                pacing: Some(Pacing::default()),
                ..Seed::new(lookup.id.clone())
            });
        }
        seeds
    }

    pub(super) fn new(name: String) -> Seed {
        let addr = name.parse().ok();
        let lookup = if addr.is_some() { Lookup::NotNeeded } else { Lookup::Outstanding };
        Seed {
            label: format!("seed {name}"),
            name,
            pacing: None,
            lookup,
            is_answered: true,
            addresses: addr.into_iter().map(Address::new).collect(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn is_paced(&self) -> bool {
        self.pacing.is_some()
    }

    /// Whether the addresses have to be looked up before they are used again.
    pub(super) fn needs_lookup(&self, now: Instant, longest_reuse: Duration) -> bool {
        match &self.pacing {
            Some(pacing) => pacing.is_due(now, longest_reuse),
            None => self.lookup != Lookup::NotNeeded,
        }
    }

    /// Whether a paced lookup has only just finished. After a slow one, the next is already due.
    pub(super) fn has_recent_result(&self, now: Instant) -> bool {
        self.pacing.as_ref().is_some_and(|pacing| pacing.has_recent_result(now))
    }

    /// The addresses from the last successful lookup.
    pub(super) fn addresses(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        self.addresses.iter().map(|address| address.addr.into())
    }

    /// The members that may be behind the addresses.
    pub(super) fn members(&self) -> impl Iterator<Item = PeerAddr> + '_ {
        let answered = self.addresses.iter().filter_map(|address| match address.answer {
            Answer::Member(peer) => Some(peer),
            _ => None,
        });
        self.addresses().chain(answered)
    }

    /// Whether any address leads to this node.
    pub(super) fn includes(&self, me: PeerAddr) -> bool {
        self.addresses.iter().any(|address| address.is_own(me))
    }

    /// The address at which the seed leads to this node, preferably the advertised one.
    pub(super) fn own_address(&self, me: PeerAddr) -> Option<PeerAddr> {
        let own = self.addresses.iter().filter(|address| address.is_own(me));
        own.map(|address| PeerAddr::from(address.addr)).min_by_key(|addr| *addr != me)
    }

    /// Whether the seed leads to this node and to no other. A host's name often has a loopback
    /// address too, or one in each family.
    pub(super) fn is_only(&self, me: PeerAddr) -> bool {
        let kind = |address: &Address| (address.addr.is_ipv4(), address.addr.ip().is_loopback());
        let Some(own) = self.addresses.iter().find(|it| it.is_own(me)) else { return false };
        let others = || self.addresses.iter().filter(|it| !it.is_own(me));
        others().all(|other| {
            kind(other) != kind(own) && others().filter(|it| kind(it) == kind(other)).count() == 1
        })
    }

    /// Whether the seed has addresses, and all are known to lead to this node or to `peers`.
    pub(super) fn leads_only_to(&self, me: PeerAddr, peers: &[PeerAddr]) -> bool {
        let is_known = |address: &Address| match address.answer {
            Answer::Member(peer) => peers.contains(&peer),
            _ => address.is_own(me) || peers.contains(&address.addr.into()),
        };
        !self.addresses.is_empty() && self.addresses.iter().all(is_known)
    }

    /// Whether the seed hasn't had a chance to answer yet.
    pub(super) fn is_untried(&self, me: PeerAddr) -> bool {
        let is_untried =
            |address: &Address| address.answer == Answer::NotAsked && !address.is_own(me);
        self.lookup == Lookup::Outstanding || self.addresses.iter().any(is_untried)
    }

    pub(super) fn has_answered(&self) -> bool {
        self.addresses.iter().any(|address| matches!(address.answer, Answer::Member(_)))
    }

    pub(super) fn has_silent_address(&self) -> bool {
        self.addresses.iter().any(|address| address.answer == Answer::Pending)
    }

    pub(super) fn has_silent_loopback_address(&self) -> bool {
        self.addresses.iter().any(|it| it.answer == Answer::Pending && it.addr.ip().is_loopback())
    }

    /// Requests a lookup. Returns whether the previous one succeeded.
    pub(super) fn look_up(&mut self, cx: &mut Context) -> bool {
        cx.out.resolve.push(self.name.clone());
        if let Some(pacing) = &mut self.pacing {
            pacing.on_requested(cx.now);
        }
        let was_answered = self.is_answered;
        self.is_answered = false;
        was_answered
    }

    /// Handles the result of a lookup. New addresses go to the front of the line. If the lookup
    /// failed, the old addresses are kept.
    pub(super) fn on_resolved(&mut self, cx: &mut Context, result: Result<&[SocketAddr], &str>) {
        if let Some(pacing) = &mut self.pacing {
            pacing.on_finished(cx.now);
        }
        let mut addrs = match result {
            Ok(addrs) => addrs.to_vec(),
            Err(problem) => {
                let failed = Lookup::Failed(problem.to_owned());
                if self.lookup != failed {
                    debug!(cx, Join, "{}", self.failure(problem));
                }
                self.lookup = failed;
                return;
            }
        };
        if is_on!(cx.out, Debug, Join) && !self.has_resolved_to(&addrs) {
            let shown = &addrs[..addrs.len().min(REPORTED)];
            debug!(cx, Join, "{} resolves to {shown:?} ({} in all)", self.label, addrs.len());
        }
        self.lookup = Lookup::Succeeded;
        self.is_answered = true;
        // Undo the resolver's ordering, which puts this host's subnet first.
        cx.rng.shuffle(&mut addrs);
        addrs.truncate(MAX_ADDRESSES);
        self.addresses.retain(|address| addrs.contains(&address.addr));
        for addr in addrs {
            if self.addresses.iter().all(|address| address.addr != addr) {
                self.addresses.push_front(Address::new(addr));
            }
        }
    }

    fn has_resolved_to(&self, addrs: &[SocketAddr]) -> bool {
        self.lookup == Lookup::Succeeded
            && self.addresses.len() == addrs.len()
            && self.addresses.iter().all(|address| addrs.contains(&address.addr))
    }

    /// Contacts the next `count` addresses, skipping any for which `is_in_touch` returns true.
    pub(super) fn contact(
        &mut self,
        cx: &mut Context,
        contacts: &mut Contacts,
        count: usize,
        is_in_touch: impl Fn(&Members, PeerAddr) -> bool,
    ) {
        // An address that DNS no longer vouches for may belong to another cluster by now.
        let is_outdated = matches!(self.lookup, Lookup::Failed(_));
        let receiver = if is_outdated { seed_hash(&self.name) } else { ANYONE };
        let mut left = count;
        for _ in 0..self.addresses.len() {
            if left == 0 {
                return;
            }
            let address = &mut self.addresses[0];
            let peer = PeerAddr::from(address.addr);
            if let Some(reason) = peer.unreachable_because() {
                address.answer = Answer::NotSent(reason.to_owned());
            } else if is_in_touch(&cx.members, peer) {
                address.answer = Answer::Member(peer);
            } else if peer != cx.me() {
                address.ask();
                contacts.send(cx, address.addr, receiver);
                left -= 1;
            }
            self.addresses.rotate_left(1);
        }
    }

    pub(super) fn on_answered(&mut self, to: SocketAddr, answer: &Answer) {
        for address in self.addresses.iter_mut().filter(|address| address.addr == to) {
            address.answer = answer.clone();
            address.echoes = match answer {
                Answer::Echo => address.echoes.saturating_add(1),
                _ => 0,
            };
        }
    }

    /// Says why the seed's addresses are missing or out of date, if they are.
    pub(super) fn lookup_problem(&self, now: Instant) -> Option<String> {
        if let Some(waited) = self.pacing.as_ref().and_then(|pacing| pacing.overdue(now)) {
            return Some(format!("{} has been running for {} s", self.label, waited.as_secs()));
        }
        let Lookup::Failed(problem) = &self.lookup else { return None };
        Some(self.failure(problem))
    }

    fn failure(&self, problem: &str) -> String {
        let verdict = if self.is_paced() { "has failed" } else { "does not resolve" };
        format!("{} {verdict} ({problem})", self.label)
    }

    /// Describes what happened at each address.
    pub(super) fn report(&self, cx: &Context) -> String {
        if let Some(problem) = self.lookup_problem(cx.now) {
            return problem;
        }
        // Silent addresses are the least informative, so they come last.
        let (silent, mut addresses): (Vec<&Address>, Vec<&Address>) =
            self.addresses.iter().partition(|address| address.answer == Answer::Pending);
        addresses.extend(silent);
        let mut parts: Vec<String> = addresses
            .iter()
            .take(REPORTED)
            .map(|address| address.report(cx.me(), cx.is_provisional()))
            .collect();
        if addresses.len() > REPORTED {
            parts.push(format!("{} more", addresses.len() - REPORTED));
        }
        match &self.lookup {
            Lookup::NotNeeded => format!("seed {}", parts.join(", ")),
            Lookup::Outstanding if self.is_paced() => format!("{} is still running", self.label),
            Lookup::Outstanding => format!("{} is not resolved yet", self.label),
            _ => format!("{}: {}", self.label, parts.join(", ")),
        }
    }
}

impl Address {
    fn new(addr: SocketAddr) -> Address {
        Address { addr, answer: Answer::NotAsked, echoes: 0 }
    }

    fn is_own(&self, me: PeerAddr) -> bool {
        PeerAddr::from(self.addr) == me || self.echoes >= ECHOES
    }

    /// Notes that a contact is being sent. An answer that explains why the join is failing is kept
    /// until a new one arrives, so that the report doesn't depend on timing.
    fn ask(&mut self) {
        if self.answer == Answer::Pending {
            self.echoes = 0;
        }
        if !matches!(self.answer, Answer::NotSent(_) | Answer::OtherCluster(_)) {
            self.answer = Answer::Pending;
        }
    }

    /// `is_provisional` tells whether `me` is a placeholder.
    fn report(&self, me: PeerAddr, is_provisional: bool) -> String {
        let is_on_loopback = me.ip().is_loopback() && !is_provisional;
        let outcome: &dyn fmt::Display = match &self.answer {
            _ if self.is_own(me) => &"is this node itself",
            Answer::Member(peer) if *peer == self.addr.into() => &"has answered",
            Answer::Member(peer) => &format!(
                "has answered, but advertises {peer} (if that address can't be reached from here, \
                 set `interface` or `advertise` on that seed)"
            ),
            Answer::Echo | Answer::OtherCluster(_) => &self.answer,
            _ if is_on_loopback && !self.addr.ip().is_loopback() => {
                &"cannot reach this node's loopback address (set `bind` to 0.0.0.0)"
            }
            Answer::NotAsked | Answer::Pending
                if !is_on_loopback && self.addr.ip().is_loopback() =>
            {
                &"is a loopback address, but this node's address is not"
            }
            answer => answer,
        };
        format!("{} {outcome}", self.addr)
    }
}

//! The progress of one join, from the first contact until this node has the state of a cluster.
//!
//! ```text
//! Searching ──agrees on the members──▶ Entries ──▶ Values ──▶ Done
//!   ▲  │                                  │          │         ▲
//!   │  └── this node is a seed, and nobody answered ─┼─────────┘
//!   └── all peers with the state are gone ┴──────────┘
//! ```
//!
//! A join compares the fingerprints of the member lists rather than of the maps, because the maps
//! in a busy cluster never agree. It also matters whether the other side has joined, or two
//! newcomers would mistake each other for a running cluster.

use std::net::SocketAddr;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::{Context, Notice};
use crate::protocol::join::contacts::Contacts;
use crate::protocol::join::pacing::{REUSE_WHILE_NEEDED, SLOW_LOOKUP};
use crate::protocol::join::seed::{Answer, Seed};
use crate::protocol::logging::{debug, is_on};
use crate::protocol::membership;
use crate::protocol::readiness::{Fetch, Waited};
use crate::protocol::state::{Members, Progress};
use crate::protocol::wire::Heartbeat;

/// The backoff after the first attempt. It doubles up to one interval.
const FIRST_BACKOFF: Duration = Duration::from_millis(50);
/// How many of a seed's addresses the first attempt contacts. This doubles with each attempt.
const FIRST_FAN_OUT: usize = 3;
const MAX_FAN_OUT: usize = 48;
/// How long a node that already knows one of the seeds waits for the others: four attempts.
const OTHER_SIDE_TIMEOUT: Duration = FIRST_BACKOFF.saturating_mul(10);
/// The factor by which a node extends its wait when silence proves little.
const LONG_TIMEOUT_FACTOR: u32 = 10;
/// The longest time between two debug lines about what a join is waiting for.
const MAX_LOG_PAUSE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Join {
    pub(super) seeds: Vec<Seed>,
    /// The heartbeat interval, which the backoff and the timeout depend on.
    interval: Duration,
    phase: Phase,
    /// The sorted addresses and generations that were known when this node agreed on the members.
    /// The join waits for the live ones, even if they have been out of reach in between.
    known: Vec<(PeerAddr, u64)>,
    began: Instant,
    next_attempt: Instant,
    next_log: Instant,
    backoff: Duration,
    fan_out: usize,
    /// When the wait began for a running cluster to answer, or to find this node.
    waiting_since: Instant,
    /// The address at which a seed has led to this node. It stays set, because DNS may leave out a
    /// different address each time.
    listed_as: Option<PeerAddr>,
    /// The seed whose heartbeat the last attempt has asked for. By the time that arrives, DNS or a
    /// load balancer may lead to another member.
    probed_seed: Option<PeerAddr>,
    /// The peers that were alive when the join began.
    own_side: Vec<PeerAddr>,
    /// Whether any other seed has answered. It takes a second round trip to become a member.
    has_other_side_answered: bool,
    /// Whether this node has taken a higher generation, so that another member keeps its name.
    has_yielded: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    /// This node doesn't know all members yet.
    Searching,
    /// This node has known all members since `agreed`, and is fetching their entries and the shared
    /// keys. Members that arrive later don't count, or a growing cluster could never be joined.
    Entries {
        agreed: Instant,
    },
    /// This node is fetching these members' large values, up to these versions, and waiting for the
    /// members that are pending. Later values don't count, or a busy cluster could never be joined.
    Values {
        agreed: Instant,
        versions: Vec<(PeerAddr, u64)>,
    },
    Done,
}

impl Join {
    /// Begins a join through these seeds.
    pub(super) fn new(
        now: Instant,
        members: &Members,
        interval: Duration,
        seeds: Vec<Seed>,
    ) -> Join {
        Join {
            seeds,
            interval,
            phase: Phase::Searching,
            known: Vec::new(),
            began: now,
            next_attempt: now,
            next_log: now + FIRST_BACKOFF,
            backoff: FIRST_BACKOFF.min(interval / 2),
            fan_out: FIRST_FAN_OUT,
            waiting_since: now,
            listed_as: None,
            probed_seed: None,
            own_side: members.alive().to_vec(),
            has_other_side_answered: false,
            has_yielded: false,
        }
    }

    pub(super) fn is_searching(&self) -> bool {
        self.phase == Phase::Searching
    }

    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Whether the join is waiting for maps or values, and not for something that may never happen.
    pub(super) fn needs_state(&self, members: &Members) -> bool {
        match &self.phase {
            Phase::Values { versions, .. } if !versions.is_empty() => true,
            Phase::Searching | Phase::Values { .. } => members.pending().next().is_some(),
            Phase::Entries { .. } => true,
            Phase::Done => false,
        }
    }

    /// Whether other nodes are meant to come to this one. A node without seeds is its own seed.
    pub(super) fn is_seed(&self) -> bool {
        self.listed_as.is_some() || self.seeds.is_empty()
    }

    /// The address that makes this node a seed, if it could also lead to other hosts.
    pub(super) fn alias(&self, me: PeerAddr) -> Option<PeerAddr> {
        self.listed_as.filter(|addr| *addr != me && !addr.ip().is_loopback())
    }

    pub(super) fn began(&self) -> Instant {
        self.began
    }

    /// Ends the join without a cluster, or because another join has found one.
    pub(super) fn end(&mut self) {
        self.phase = Phase::Done;
        self.known = Vec::new();
    }

    pub(super) fn search_again(&mut self) {
        if !self.is_done() {
            self.phase = Phase::Searching;
        }
    }

    /// Restarts the wait for the seeds, because they haven't had a chance to answer.
    pub(super) fn wait_again(&mut self, now: Instant) {
        self.waiting_since = now;
        self.listed_as = None;
    }

    /// How long a running cluster needs to answer, or to notice that its seed is gone and look for
    /// it.
    pub(super) fn timeout(&self) -> Duration {
        (self.interval * 3).max(Duration::from_secs(1))
    }

    pub(super) fn long_timeout(&self) -> Duration {
        self.timeout() * LONG_TIMEOUT_FACTOR
    }

    /// When a running cluster should have found this node. Its members may go by an earlier result
    /// of a paced lookup for a while. They notice that their seed is gone during that time, and
    /// then need an interval to begin the next lookup, and another if a contact is lost.
    fn deadline(&self) -> Instant {
        let usual = self.waiting_since + self.timeout();
        if !self.seeds.iter().any(Seed::is_paced) {
            return usual;
        }
        // Their lookup may be slow although ours was quick.
        let looked_up = self.waiting_since.max(self.began + SLOW_LOOKUP);
        usual.max(looked_up + REUSE_WHILE_NEEDED + (self.interval * 2).max(Duration::from_secs(1)))
    }

    /// When this node should have heard of a cluster even if its seeds had to start one.
    pub(super) fn end_of_cold_start(&self) -> Instant {
        self.deadline() + self.interval * 2
    }

    /// Whether a healthy cold start would explain why the join isn't complete: the seeds are
    /// waiting for a running cluster, or the news that they have started one is on its way.
    pub(super) fn may_be_cold_start(&self, now: Instant) -> bool {
        let is_promising = |seed: &Seed| seed.is_paced() || seed.has_answered();
        now < self.end_of_cold_start()
            && self.seeds.iter().any(is_promising)
            && self.seeds.iter().all(|seed| seed.lookup_problem(now).is_none())
    }

    /// Whether a running cluster has had time to answer, or to find this node as its seed.
    pub(super) fn has_waited(&self, now: Instant, me: PeerAddr) -> bool {
        self.waited(now, me) >= Waited::Enough
    }

    pub(super) fn waited(&self, now: Instant, me: PeerAddr) -> Waited {
        // DNS may be slow, or may return a very long list of addresses.
        let has_tried_all = || !self.seeds.iter().any(|seed| seed.is_untried(me));
        if now >= self.waiting_since + self.long_timeout() {
            Waited::Long
        } else if now >= self.deadline() && has_tried_all() {
            Waited::Enough
        } else {
            Waited::Briefly
        }
    }

    pub(super) fn fetch(&self) -> Fetch {
        match self.phase {
            Phase::Searching => Fetch::Idle,
            Phase::Entries { .. } | Phase::Values { .. } => Fetch::Running,
            Phase::Done => Fetch::Complete,
        }
    }

    /// Notes the result of contacting an address, in case it belongs to a seed.
    pub(super) fn note_answer(&mut self, to: SocketAddr, answer: &Answer) {
        let is_new = matches!(answer, Answer::Member(peer) if !self.own_side.contains(peer));
        for seed in &mut self.seeds {
            seed.on_answered(to, answer);
            if is_new && seed.addresses().any(|addr| addr == to.into()) {
                self.has_other_side_answered = true;
            }
        }
    }

    /// Handles the result of a lookup, and contacts the addresses if the join is still searching.
    pub(super) fn on_resolved(
        &mut self,
        cx: &mut Context,
        contacts: &mut Contacts,
        name: &str,
        result: Result<&[SocketAddr], &str>,
    ) {
        let is_searching = self.is_searching();
        for seed in self.seeds.iter_mut().filter(|seed| seed.name() == name) {
            let had_addresses = seed.addresses().next().is_some();
            let was_seed = self.listed_as.is_some() || seed.includes(cx.me());
            seed.on_resolved(cx, result);
            // Other new addresses don't restart the wait. If DNS returned a few at a time, the wait
            // would never end.
            let has_become_seed = !was_seed && seed.includes(cx.me());
            let is_news = !had_addresses || has_become_seed;
            if result.is_ok() && is_news {
                self.waiting_since = cx.now;
            }
            if is_searching && seed.is_untried(cx.me()) {
                seed.contact(cx, contacts, self.fan_out, Members::is_alive);
            }
        }
    }

    pub(super) fn next_attempt(&self) -> Option<Instant> {
        // Many nodes may be starting together, so the first quick attempts continue even after the
        // join is complete.
        let has_quick_attempts_left = self.backoff < self.interval && !self.seeds.is_empty();
        if self.is_done() && !has_quick_attempts_left {
            return None;
        }
        Some(self.next_attempt)
    }

    /// Makes an attempt if one is due: contacts the seeds, compares members with a peer, and asks
    /// for its fingerprint. Returns the fan-out used for each seed, or 0 if none was contacted.
    pub(super) fn attempt(&mut self, cx: &mut Context, contacts: &mut Contacts) -> usize {
        let is_due = self.next_attempt().is_some_and(|due| due <= cx.now);
        if !is_due {
            return 0;
        }
        self.schedule_attempt(cx.now);
        self.log_wait(cx);
        let random_peer = cx.sample(1).pop();
        if let Some(peer) = random_peer {
            cx.notify(Notice::Compare(peer));
        }
        if !self.is_searching() {
            return 0;
        }
        let fan_out = self.fan_out;
        self.fan_out = (fan_out * 2).min(MAX_FAN_OUT);
        // This comes first, because contacting an address again discards its last answer.
        self.probed_seed = cx.rng.choice(self.decisive_seeds(cx.now, &cx.members));
        for seed in &mut self.seeds {
            seed.contact(cx, contacts, fan_out, Members::is_alive);
            if seed.needs_lookup(cx.now, REUSE_WHILE_NEEDED) {
                seed.look_up(cx);
            }
        }
        // A probe is answered with a heartbeat, which contains the fingerprint.
        if let Some(seed) = self.probed_seed
            && Some(seed) != random_peer
        {
            cx.send_probe(seed);
        }
        if let Some(peer) = random_peer {
            cx.send_probe(peer);
        }
        fan_out
    }

    /// The seeds whose heartbeats can end a requested search.
    ///
    /// A seed on this node's own side says nothing about the cluster of the other seeds, so it only
    /// counts if none of those has answered in time.
    pub(super) fn decisive_seeds(&self, now: Instant, members: &Members) -> Vec<PeerAddr> {
        let mut seeds: Vec<PeerAddr> = self.live_seeds(members).collect();
        seeds.extend(self.probed_seed.filter(|seed| members.is_alive(*seed)));
        let is_new = |seed: &PeerAddr| !self.own_side.contains(seed);
        let expects_more = seeds.iter().any(is_new) || self.may_find_other_side(now, members.me());
        // Even a live seed may be out of this node's reach.
        if expects_more && now < self.waiting_since + self.timeout() {
            seeds.retain(is_new);
        }
        seeds
    }

    fn may_find_other_side(&self, now: Instant, me: PeerAddr) -> bool {
        let is_early = now < self.waiting_since + OTHER_SIDE_TIMEOUT;
        let mut awaited = self.seeds.iter().filter(|seed| is_early || seed.is_untried(me));
        self.has_other_side_answered || awaited.any(|seed| !seed.leads_only_to(me, &self.own_side))
    }

    /// Logs what the join is waiting for, each time that its length has doubled.
    fn log_wait(&mut self, cx: &mut Context) {
        if is_on!(cx.out, Debug, Join) && !self.is_done() && cx.now >= self.next_log {
            let waited = cx.now - self.began;
            self.next_log = cx.now + waited.min(MAX_LOG_PAUSE);
            debug!(cx, Join, "after {waited:.1?}, the join is waiting for {}", self.awaited(cx));
        }
    }

    fn awaited(&self, cx: &Context) -> String {
        let members = &cx.members;
        let (what, peer, count) = match (&self.phase, members.pending().next()) {
            (_, Some(peer)) if members.is_doubted(peer) => {
                ("a sign of life", peer, members.pending().count())
            }
            (_, Some(peer)) => ("the keys", peer, members.pending().count()),
            (Phase::Values { versions, .. }, _) if !versions.is_empty() => {
                ("large values", versions[0].0, versions.len())
            }
            (Phase::Entries { .. }, _) if cx.awaits_table => {
                return format!("the shared keys, of which it has {}", cx.table.size().keys);
            }
            (Phase::Entries { .. }, _) => return "the answers to its last requests".to_owned(),
            _ if self.seeds.is_empty() => return "a running cluster to find this node".to_owned(),
            _ => {
                return format!("a member that is ready: {}", self.report(cx).join("; "));
            }
        };
        format!("{what} from {} (members to go: {count})", members.label(peer))
    }

    fn schedule_attempt(&mut self, now: Instant) {
        self.next_attempt = now + self.backoff;
        let deadline = self.deadline();
        if now < deadline {
            self.next_attempt = self.next_attempt.min(deadline);
        }
        self.backoff = (self.backoff * 2).min(self.interval);
    }

    pub(super) fn live_seeds<'a>(
        &'a self,
        members: &'a Members,
    ) -> impl Iterator<Item = PeerAddr> + 'a {
        self.seeds.iter().flat_map(Seed::members).filter(|peer| members.is_alive(*peer))
    }

    /// Notes that this node agrees with a peer on the members, and fetches any entries that the
    /// peer has and this node is missing.
    pub(super) fn agree(&mut self, cx: &mut Context, peer: PeerAddr, heartbeat: &Heartbeat) {
        self.phase = Phase::Entries { agreed: cx.now };
        self.known = cx.members.iter().map(|(peer, member)| (peer, member.generation())).collect();
        debug_assert!(self.known.is_sorted());
        if heartbeat.fingerprint == cx.members.fingerprint() {
            return;
        }
        // The maps differ, and a comparison that would show where may have been lost.
        let source = cx.path_to(peer);
        for owner in cx.members.alive().to_vec() {
            if let Some(member) = cx.members.get(owner) {
                let progress = Progress { max_version: u64::MAX, ..member.progress() };
                cx.notify(Notice::MissingEntries { owner, progress, source, is_recent: false });
            }
        }
    }

    /// Advances through as many phases as possible. `is_fetching` tells whether state is still
    /// missing, given the members, when the join began and when it knew them all.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        is_fetching: impl Fn(&Members, Instant, Instant) -> bool,
    ) {
        if self.is_done() {
            return;
        }
        for addr in self.seeds.iter().filter_map(|seed| seed.own_address(cx.me())) {
            if self.listed_as != Some(cx.me()) {
                self.listed_as = Some(addr);
            }
        }
        self.advance_phase(&cx.members, is_fetching);
        // A newcomer yields its name once when it first sees the conflict, before peers hand the
        // name over, and once more at the end. Any more often, and two newcomers would keep
        // outbidding each other.
        let is_newcomer = self.own_side.is_empty();
        let may_yield = is_newcomer && (!self.has_yielded || self.is_done());
        if may_yield && membership::yield_name(cx) {
            self.has_yielded = true;
        }
    }

    fn advance_phase(
        &mut self,
        members: &Members,
        is_fetching: impl Fn(&Members, Instant, Instant) -> bool,
    ) {
        if members.alive().is_empty() {
            self.phase = Phase::Searching;
        }
        let (Phase::Entries { agreed } | Phase::Values { agreed, .. }) = self.phase else { return };
        if is_fetching(members, self.began, agreed) {
            return;
        }
        let was_there = |peer| {
            members
                .get(peer)
                .is_some_and(|it| self.known.binary_search(&(peer, it.generation())).is_ok())
        };
        if matches!(self.phase, Phase::Entries { .. }) {
            let version = |peer| Some((peer, members.get(peer)?.progress().max_version));
            let owners = members.awaiting().filter(|peer| was_there(*peer));
            self.phase = Phase::Values { agreed, versions: owners.filter_map(version).collect() };
        }
        if let Phase::Values { versions, .. } = &mut self.phase {
            versions.retain(|(peer, version)| {
                let Some(member) = members.get(*peer) else { return false };
                members.is_alive(*peer) && member.map().lacks_values_up_to(*version)
            });
            let has_everything = versions.is_empty() && !members.pending().any(was_there);
            if has_everything && members.over_limit().next().is_none() {
                self.end();
            }
        }
    }

    /// Describes what happened with each seed, and what is still missing.
    pub(super) fn report(&self, cx: &Context) -> Vec<String> {
        let mut parts: Vec<String> = self.seeds.iter().map(|seed| seed.report(cx)).collect();
        if cx.is_provisional() {
            let advice = "wait for the network and DNS, or set `interface` or `advertise`";
            parts.push(format!("this node only has a provisional address ({advice})"));
        } else if let Some(peer) = cx.members.over_limit().next() {
            let advice = "raise them to match the other members";
            parts.push(format!("the map of {peer} exceeds this node's `limits` ({advice})"));
        } else if self.is_searching() && cx.members.len() >= cx.config.limits.peers {
            parts.push("the cluster has more members than `limits.peers` allows".to_owned());
        } else if cx.awaits_table && cx.members.alive().is_empty() {
            let advice = "if the cluster is gone for good, restart this node";
            parts.push(format!("lost touch before all shared keys had arrived ({advice})"));
        } else if !self.is_searching() && !self.is_done() {
            let maps = cx.members.pending().count().max(1);
            parts.push(format!("still waiting for keys from {maps} of the members"));
        } else if !cx.members.alive().is_empty() && self.live_seeds(&cx.members).next().is_some() {
            let advice = "the seed isn't ready either: it may be waiting for a second seed, or may \
                          not be among its own seeds, so give every member the same list";
            parts.push(format!("no established member has confirmed the member list ({advice})"));
        } else if self.seeds.iter().any(Seed::has_silent_address) {
            let causes = "no node is running there, UDP is blocked, the encryption keys differ, \
                          or encryption hides that the cluster names differ";
            parts.push(format!("perhaps {causes}"));
            let is_on_loopback = cx.me().ip().is_loopback();
            if is_on_loopback && self.seeds.iter().any(Seed::has_silent_loopback_address) {
                let text = "this node is on loopback, so a seed that advertises a network address \
                            ignores it (in that case, set `seed` to that address, and `bind` to \
                            0.0.0.0)";
                parts.push(text.to_owned());
            }
        }
        parts
    }
}

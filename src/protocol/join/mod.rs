//! Finding the cluster. [`Joiner`] owns every join from its request to its end, and afterwards keeps
//! looking for seeds and peers that are missing, because they may be the other half of the cluster.

mod contacts;
mod progress;
mod remembered;
mod seed;

use std::net::SocketAddr;
use std::time::Duration;

use log::Level;

use crate::config::seed_with_port;
use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::listing;
use crate::protocol::state::Members;
use crate::protocol::wire::{Heartbeat, name_hash};
use crate::stats::Refusal;

use contacts::{Contact, Contacts};
use progress::{Join, patience};
use remembered::Remembered;
pub(super) use seed::Answer;
use seed::Seed;

/// A node warns if no seed has answered after this time.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);
/// A contact that comes back later than this is a replay.
const MAX_ECHO_DELAY: Duration = Duration::from_millis(50);
/// How many members look for a lost seed in each interval, on average. A restarted seed waits for
/// three intervals, so in a large cluster it is missed with a probability of e⁻¹². In a small
/// cluster every member looks.
const SEARCHERS: usize = 4;
/// The most lost seeds that one member looks for in an interval.
const MAX_LOST_SEEDS: usize = 8;
/// How many addresses of a seed are contacted at once after the join.
const CONTACTS_PER_SEED: usize = 6;
/// The highest average number of failed peers that a member contacts in one interval.
const MAX_FAILED_CONTACTS: f64 = 32.0;
/// The mean number of intervals between two routine checks of the seeds. It grows with the cluster,
/// so that all members together make at most one in an interval.
const ROUTINE_INTERVALS: usize = 60;

/// Identifies a join that the application has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JoinId(u64);

#[derive(Debug)]
pub(super) struct Joiner {
    /// The join through the configured seeds, which begins when the node starts.
    initial: Join,
    /// The joins that calls of the application are waiting for.
    requested: Vec<(JoinId, Join)>,
    requests_so_far: u64,
    /// `None` unless the node keeps a file of peers.
    remembered: Option<Remembered>,
    /// Whether the last run has left any peers in that file.
    has_recalled_peers: bool,
    /// Whether there were signs of a running cluster before any member got through.
    has_heard_of_a_cluster: bool,
    contacts: Contacts,
    /// The live peers that had stopped answering this node at the last interval.
    silent: Vec<Peer>,
    intervals_since_routine: usize,
    intervals_between_routines: usize,
    warnings: Limiter,
}

impl Joiner {
    pub(super) fn new(cx: &mut Context) -> Joiner {
        let seeds: Vec<String> =
            cx.config.seeds.iter().flat_map(|seed| seed_with_port(seed)).collect();
        cx.has_joined = seeds.is_empty();
        let mut initial = Join::new(cx, seeds);
        if cx.has_joined {
            initial.end();
        }
        Joiner {
            initial,
            requested: Vec::new(),
            requests_so_far: 0,
            remembered: None,
            has_recalled_peers: false,
            has_heard_of_a_cluster: false,
            contacts: Contacts::default(),
            silent: Vec::new(),
            intervals_since_routine: 0,
            intervals_between_routines: 1,
            warnings: Limiter::default(),
        }
    }

    /// The time at which this node started.
    pub(super) fn started(&self) -> Instant {
        self.initial.began()
    }

    // Requests of the application.

    /// Begins a join through these seeds, which are `HOST:PORT`.
    pub(super) fn begin(&mut self, cx: &mut Context, seeds: Vec<String>) -> JoinId {
        self.requests_so_far += 1;
        let id = JoinId(self.requests_so_far);
        let mut join = Join::new(cx, seeds);
        join.attempt(cx, &mut self.contacts);
        self.requested.push((id, join));
        id
    }

    pub(super) fn end(&mut self, id: JoinId) {
        self.requested.retain(|(other, _)| *other != id);
    }

    /// Whether a join has ended. `None` stands for the initial one.
    pub(super) fn is_done(&self, id: Option<JoinId>) -> bool {
        self.get(id).is_done()
    }

    /// Whether a join is waiting for maps or values.
    pub(super) fn needs_state(&self, members: &Members) -> bool {
        let requested = self.requested.iter().map(|(_, join)| join);
        requested.chain([&self.initial]).any(|join| join.needs_state(members))
    }

    /// Says why a join hasn't ended.
    pub(super) fn report(&self, cx: &Context, id: Option<JoinId>) -> String {
        let mut parts = self.get(id).report(cx);
        if id.is_none() && self.has_recalled_peers && cx.members.alive().is_empty() {
            parts.push("no remembered peer has answered".to_owned());
        }
        parts.join("; ")
    }

    fn get(&self, id: Option<JoinId>) -> &Join {
        let requested = self.requested.iter().find(|(other, _)| Some(*other) == id);
        requested.map_or(&self.initial, |(_, join)| join)
    }

    // Remembered peers.

    /// Takes the peers that the last run has remembered, and keeps the list from now on. Call it
    /// before the node sends anything. After an error the list starts out empty.
    pub(super) fn recall(&mut self, cx: &mut Context, text: &str) -> Result<(), String> {
        self.remembered = Some(Remembered::default());
        let remembered = Remembered::from_text(text, &cx.config.cluster)?;
        self.has_recalled_peers = !remembered.is_empty();
        self.remembered = Some(remembered);
        if self.has_recalled_peers && self.initial.is_done() {
            // Even without seeds, this node is not the first of its cluster.
            self.initial = Join::new(cx, Vec::new());
            cx.has_joined = false;
        }
        Ok(())
    }

    /// The text for the next run to [recall](Joiner::recall).
    pub(super) fn remembered(&mut self, cx: &Context) -> Option<String> {
        let remembered = self.remembered.as_mut()?;
        remembered.refresh(&cx.members);
        Some(remembered.to_text(&cx.config.cluster))
    }

    // Answers.

    /// Takes the answer to the contact with this id. Returns whether there was such a contact.
    pub(super) fn answered(&mut self, cx: &Context, id: u32, answer: &Answer) -> bool {
        let Some(Contact { to, sent, .. }) = self.contacts.take(cx.now, id) else { return false };
        // A datagram that really leads back to this node went to its port, and returns at once.
        let is_own_port = [cx.me().addr().port(), cx.config.bind.port()].contains(&to.port());
        if *answer != Answer::Echo || is_own_port && cx.now - sent <= MAX_ECHO_DELAY {
            self.note_answer(to, answer);
        }
        true
    }

    /// Notes the result of contacting an address, in case it belongs to a seed.
    pub(super) fn note_answer(&mut self, to: SocketAddr, answer: &Answer) {
        let requested = self.requested.iter_mut().flat_map(|(_, join)| &mut join.seeds);
        for seed in self.initial.seeds.iter_mut().chain(requested) {
            seed.answered(to, answer);
        }
    }

    /// Takes the addresses that a hostname has resolved to, or the reason why it hasn't.
    pub(super) fn resolved(
        &mut self,
        cx: &mut Context,
        name: &str,
        result: Result<&[SocketAddr], &str>,
    ) {
        self.initial.resolved(cx, &mut self.contacts, name, result);
        for (_, join) in &mut self.requested {
            join.resolved(cx, &mut self.contacts, name, result);
        }
        let index = self.initial.seeds.iter().position(|seed| seed.name() == name);
        if let Some(index) = index.filter(|_| cx.has_joined && result.is_ok()) {
            self.contact_seed(cx, index);
        }
    }

    /// A heartbeat with this node's own fingerprint of the members shows that it knows them all.
    pub(super) fn handle_heartbeat(&mut self, cx: &mut Context, peer: Peer, heartbeat: &Heartbeat) {
        // The lower half covers the members, but not their maps.
        if heartbeat.fingerprint as u32 != cx.members.fingerprint() as u32 {
            return;
        }
        // Two newcomers must not take each other for the cluster, unless there seems to be none.
        if self.initial.is_searching() {
            let may_start = self.initial.is_seed() || self.has_recalled_peers;
            if !heartbeat.is_joining || may_start && self.initial.has_waited(cx) {
                self.initial.agree(cx, peer, heartbeat);
            }
        }
        for (_, join) in self.requested.iter_mut().filter(|(_, join)| join.is_searching()) {
            let has_cluster = !heartbeat.is_joining || join.has_waited(cx);
            if has_cluster && join.knows_the_seeds(&cx.members, peer) {
                join.agree(cx, peer, heartbeat);
            }
        }
    }

    /// Whether this node answers a stranger that is looking for an earlier node at its address.
    ///
    /// The stranger may be of the same cluster, and this node a restart. But the address may also
    /// have passed from one cluster to another, and an answer would merge the two. So a node
    /// answers only if it has no better way to find its cluster.
    pub(super) fn is_open(&self, cx: &Context) -> bool {
        let seeds = &self.initial.seeds;
        let is_fixed_seed = |seed: &Seed| !seed.is_hostname() && seed.includes(cx.me());
        let is_where_others_come =
            seeds.iter().all(|seed| seed.is_only(cx.me())) || seeds.iter().any(is_fixed_seed);
        if cx.members.is_empty() {
            return is_where_others_come || self.initial.has_waited(cx);
        }
        // A member with a name is asked for by that name.
        let cannot_be_named = cx.config.name.is_none() && self.requests_so_far == 0;
        is_where_others_come && (!cx.has_joined || cannot_be_named)
    }

    /// Gives the seeds the full time to answer again, because this node was paused or had another
    /// address.
    pub(super) fn wait_again(&mut self, now: Instant) {
        self.initial.wait_again(now);
    }

    /// Notes that someone is trying to reach this node. On a bad network that takes many attempts.
    pub(super) fn contacted(&mut self) {
        self.has_heard_of_a_cluster = true;
    }

    /// Takes note of a datagram that wasn't admitted. It may show that a cluster is running: one
    /// that is looking for an earlier run of this node, or one at a seed with other keys.
    pub(super) fn refused(&mut self, cx: &Context, from: SocketAddr, reason: Refusal) {
        if cx.has_joined {
            return;
        }
        let is_seed = |seed: &Seed| seed.addresses().any(|peer| peer.addr() == from);
        self.has_heard_of_a_cluster |= match reason {
            Refusal::WrongReceiver => self.is_open(cx),
            Refusal::UnknownKey | Refusal::Unencrypted | Refusal::WrongCluster => {
                self.initial.seeds.iter().any(is_seed)
            }
            _ => false,
        };
    }

    // Progress.

    pub(super) fn next_deadline(&self, cx: &Context) -> Option<Instant> {
        let requested = self.requested.iter().map(|(_, join)| join);
        requested.chain([&self.initial]).filter_map(|join| join.next_attempt(&cx.config)).min()
    }

    pub(super) fn handle_deadline(&mut self, cx: &mut Context) {
        let fan_out = self.initial.attempt(cx, &mut self.contacts);
        // Seeds are safer than old addresses, so they get a head start.
        let head_start = patience(&cx.config) / 6;
        let is_their_turn = self.initial.seeds.is_empty() || cx.now - self.started() >= head_start;
        if let Some(remembered) = self.remembered.as_mut().filter(|_| is_their_turn) {
            remembered.contact(cx, &mut self.contacts, fan_out);
        }
        for (_, join) in &mut self.requested {
            join.attempt(cx, &mut self.contacts);
        }
    }

    /// Ends the joins that are complete. `is_fetching` tells whether entries are on their way that
    /// were already missing at a given time.
    pub(super) fn advance(&mut self, cx: &mut Context, is_fetching: impl Fn(Instant) -> bool) {
        if cx.is_provisional {
            return;
        }
        for (_, join) in self.requested.iter_mut().filter(|(_, join)| !join.is_done()) {
            join.advance(cx, &is_fetching);
            if join.is_done() {
                cx.out.join_has_ended = true;
                self.initial.end();
            }
        }
        if cx.has_joined {
            return;
        }
        self.initial.advance(cx, &is_fetching);
        let may_start = self.initial.is_seed() || self.initial.seeds.is_empty();
        let has_waited = if self.has_heard_of_a_cluster {
            self.initial.has_waited_long(cx)
        } else {
            self.initial.has_waited(cx)
        };
        if may_start && cx.members.alive().is_empty() && has_waited {
            self.initial.end();
        }
        if self.initial.is_done() {
            become_ready(cx);
        }
    }

    // Looking for the rest of the cluster.

    /// Looks for failed peers and lost seeds. `silent` are the live peers that have stopped
    /// answering this node.
    pub(super) fn handle_interval(&mut self, cx: &mut Context, silent: Vec<Peer>) {
        self.silent = silent;
        if let Some(remembered) = &mut self.remembered {
            remembered.refresh(&cx.members);
        }
        self.look_for_failed_peers(cx);
        if cx.has_joined {
            self.look_for_seeds(cx);
        }
        self.warn(cx);
    }

    /// All members together contact a peer that failed n intervals ago with the probability 1/n in
    /// each interval, and at least one failed peer.
    fn look_for_failed_peers(&mut self, cx: &mut Context) {
        let age =
            |peer: Peer| cx.members.get(peer).map_or(Duration::ZERO, |it| cx.now - it.since());
        // A peer may have been forgotten only because this node couldn't reach it.
        let forgotten = cx.members.in_state(PeerState::Forgotten).iter().rev();
        let cut_off = forgotten
            .take_while(|peer| age(**peer) < cx.config.grace)
            .filter(|peer| cx.members.is_out_of_reach(**peer));
        let failed = cx.members.in_state(PeerState::Failed).iter().chain(cut_off);
        let least = 1.0 / failed.clone().count() as f64;
        let chance =
            |peer: &Peer| cx.config.interval.div_duration_f64(age(*peer)).min(1.0).max(least);
        let chances: Vec<(Peer, f64)> = failed.map(|peer| (*peer, chance(peer))).collect();
        let sum: f64 = chances.iter().map(|(_, chance)| chance).sum();
        let share = (MAX_FAILED_CONTACTS / sum).min(1.0 / (cx.members.alive().len() + 1) as f64);
        for (peer, chance) in chances {
            if cx.rng.f64() < chance * share {
                self.look_for(cx, peer);
            }
        }
    }

    /// Contacts the last address of a member. If it had a name, any later run with that name
    /// answers. Otherwise only the same run does, or a node that [is open](Joiner::is_open).
    fn look_for(&mut self, cx: &mut Context, peer: Peer) {
        match cx.members.name(peer).as_given() {
            Some(name) => self.contacts.send(cx, peer.addr(), name_hash(name)),
            None => cx.notify(Notice::Compare(peer)),
        }
    }

    /// A seed that leads to no live member is lost. It may restart at any moment, and it would
    /// start a second cluster unless this one finds it first. Other seeds are checked rarely.
    fn look_for_seeds(&mut self, cx: &mut Context) {
        let peers = cx.members.alive().len();
        let is_searcher = cx.rng.usize(..=peers) < SEARCHERS;
        let is_routine = self.is_routine_due(cx);
        let mut lost = 0;
        let mut due = Vec::new();
        for (index, seed) in self.initial.seeds.iter().enumerate() {
            let is_lost = !seed.includes(cx.me())
                && !seed.members().any(|peer| is_in_touch(cx, &self.silent, peer));
            // The others won't know until its failure is reported, so its observers go first.
            let is_observer = seed.members().any(|peer| self.silent.contains(&peer));
            if is_lost {
                lost += 1;
            }
            if is_routine || is_lost && (is_searcher || is_observer) {
                due.push(index);
            }
        }
        cx.rng.shuffle(&mut due);
        due.truncate(MAX_LOST_SEEDS);
        for index in due {
            if self.initial.seeds[index].is_hostname() {
                self.look_up_seed(cx, index);
            } else {
                self.contact_seed(cx, index);
            }
        }
        let needs_stand_ins = lost == self.initial.seeds.len() || peers == 0;
        if let Some(remembered) =
            self.remembered.as_mut().filter(|_| needs_stand_ins && is_searcher)
        {
            remembered.contact(cx, &mut self.contacts, 1);
        }
    }

    /// Counts an interval. Routine checks come soon after the start, and then ever more rarely.
    fn is_routine_due(&mut self, cx: &mut Context) -> bool {
        self.intervals_since_routine += 1;
        if self.intervals_since_routine < self.intervals_between_routines {
            return false;
        }
        // Members that started together spread out.
        let mean = ROUTINE_INTERVALS.max(cx.members.alive().len());
        let longest = cx.rng.usize(mean / 2..=mean * 3 / 2);
        self.intervals_since_routine = 0;
        self.intervals_between_routines = (self.intervals_between_routines * 2).min(longest);
        true
    }

    /// Asks for the addresses of a hostname. Only a fresh answer is safe, because an old address may
    /// belong to another cluster by now. If DNS doesn't answer, or names more addresses than get a
    /// turn, this node also asks for a member that it knew at one of them.
    fn look_up_seed(&mut self, cx: &mut Context, index: usize) {
        let seed = &mut self.initial.seeds[index];
        let was_answered = seed.look_up(cx);
        let mut known: Vec<Peer> = seed.addresses().collect();
        if was_answered && known.len() <= CONTACTS_PER_SEED {
            return;
        }
        known.retain(|peer| {
            cx.members.get(*peer).is_some() && !is_in_touch(cx, &self.silent, *peer)
        });
        if let Some(peer) = cx.rng.choice(known) {
            self.look_for(cx, peer);
        }
    }

    fn contact_seed(&mut self, cx: &mut Context, index: usize) {
        let is_in_touch = |cx: &Context, peer| is_in_touch(cx, &self.silent, peer);
        self.initial.seeds[index].contact(cx, &mut self.contacts, CONTACTS_PER_SEED, is_in_touch);
    }

    /// Logs that no seed has answered since the start, with the likely causes.
    fn warn(&mut self, cx: &mut Context) {
        // The first node of a cluster may have only itself as a seed.
        let has_other_seeds = !self.initial.seeds.iter().all(|seed| seed.is_only(cx.me()));
        let is_late = cx.now - self.started() >= SEED_TIMEOUT;
        let is_stuck = cx.members.is_empty() && has_other_seeds && is_late;
        if is_stuck && self.warnings.allows_once_a_minute(cx.now) {
            let text = format!("no seed has answered: {}; will retry", self.report(cx, None));
            cx.out.log(Level::Warn, text);
        }
    }
}

/// Whether a peer is alive, and nothing suggests otherwise.
fn is_in_touch(cx: &Context, silent: &[Peer], peer: Peer) -> bool {
    let is_suspected = cx.members.get(peer).is_some_and(|member| member.is_suspected());
    cx.members.is_alive(peer) && !is_suspected && !silent.contains(&peer)
}

/// Ends the initial join.
fn become_ready(cx: &mut Context) {
    // While this node is joining, a name goes to its senior member without any delay.
    listing::settle_names(cx);
    cx.has_joined = true;
    listing::settle_names(cx);
    cx.out.join_has_ended = true;
    let text = match cx.members.alive().len() {
        0 => "no other seed has answered, so this node starts the cluster".to_owned(),
        peers => format!("joined a cluster of {} members", peers + 1),
    };
    cx.out.log(Level::Info, text);
}

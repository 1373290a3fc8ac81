//! Heartbeats and probes. Each member is observed by the next three live members on a ring, which
//! report it if it stays silent.

use std::collections::VecDeque;
use std::time::Duration;

use fastrand::Rng;
use log::Level;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::isolation::Isolation;
use crate::protocol::detector::phi::{Detector, Parameters};
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::detector::tuning::Tuning;
use crate::protocol::membership;
use crate::protocol::output::Output;
use crate::protocol::path::{LOCAL_ROUND_TRIP, MAX_AMPLIFICATION, Path, Sender};
use crate::protocol::ring::Ring;
use crate::protocol::state::Members;
use crate::protocol::wire::{Heartbeat, Message, Probe, Report};

/// The number of observers per member. In a cluster of up to four, everyone observes everyone else.
const OBSERVERS: usize = 3;
/// The φ at which an observer sends the first probe.
const FIRST_PROBE_PHI: f64 = 3.0;
/// The minimum that `DetectorConfig::tolerance` adds to a timeout, however short the interval. A
/// busy machine can delay a thread for about this long.
const MIN_TOLERANCE: Duration = Duration::from_millis(250);
/// The shortest time between probes of a member.
const MIN_PROBE_GAP: Duration = Duration::from_millis(10);
/// A silent member is reported after this many unanswered probes, or earlier if another observer
/// confirms the silence.
const UNANSWERED: u8 = 3;
/// A slow link may hold up a heartbeat, or the answer to a probe, for this many intervals.
const ANSWER_INTERVALS: u32 = 2;
/// How much longer a distant newcomer waits for a member's first heartbeat.
const NEWCOMER_INTERVALS: u32 = 10;
/// The number of random members that probe a silent member on an observer's behalf, as in SWIM (Das
/// et al. 2002, section 3.1).
const RELAYS: usize = 2;
/// The number of random members that are probed after each failure that this node detects.
const SWEPT_PER_FAILURE: usize = 4;
/// The maximum number of members being probed at a time, whether for this node or for a peer.
const MAX_PROBED: usize = 256;
/// The maximum number of doubted peers being probed at a time. Their answers must fit in the socket
/// buffer.
const MAX_DOUBTED: usize = 64;
/// For how many intervals a refuted report makes its observer more patient.
const REPORT_MEMORY: u32 = 60;
/// A node warns if the only heartbeats it gets for this long (at least three intervals) are answers
/// to its probes.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// A member that this node observes.
#[derive(Debug)]
struct Observed {
    peer: PeerAddr,
    /// The counter in the last heartbeat. 0 before the first one.
    counter: u64,
    detector: Detector,
    /// When this node began to observe the current generation.
    since: Instant,
    /// Extra silence to tolerate, because earlier reports were refuted.
    patience: Duration,
    /// The member that last relayed a sign of life. It may be the only member that can reach both
    /// sides.
    relay: Option<PeerAddr>,
    /// Whether this node started probing the member without being one of its observers.
    is_swept: bool,
    probes: Probes,
    answer_time: AnswerTime,
    /// Whether it or this node may be behind a slow link, whose queue can hold up heartbeats.
    expects_queue: bool,
    /// Whether it has sent a keepalive since its last heartbeat. A second one shows a burst.
    has_sent_keepalive: bool,
}

/// Measures how long a member takes to answer a probe.
#[derive(Debug, Default)]
struct AnswerTime {
    /// A lost probe makes a sample too long, so the shortest counts.
    shortest: Option<Duration>,
    last_probe: Option<Instant>,
    timed_probe: Option<Instant>,
    /// Whether the last answer came at once. `shortest` won't do, because a stray answer can
    /// arrive just after a probe.
    is_local: bool,
}

impl AnswerTime {
    /// Answers don't say which probe they belong to, so a probe is timed only if any earlier ones
    /// are more than `longest` ago (Karn's rule: RFC 6298, section 3).
    fn probed(&mut self, awake: Instant, longest: Duration) {
        if self.last_probe.replace(awake).is_none_or(|last| awake - last > longest) {
            self.timed_probe = Some(awake);
        }
    }

    fn is_remote(&self) -> bool {
        self.shortest > Some(LOCAL_ROUND_TRIP)
    }

    fn answered(&mut self, awake: Instant, longest: Duration) {
        if let Some(sent) = self.last_probe.filter(|sent| awake - *sent <= longest) {
            self.is_local = awake - sent <= LOCAL_ROUND_TRIP;
        }
        if let Some(sent) = self.timed_probe.take() {
            self.shortest = Some(self.shortest.unwrap_or(longest).min(awake - sent));
        }
    }
}

impl Observed {
    /// Whether it has left a probe unanswered.
    fn is_silent(&self) -> bool {
        self.probes.count > 1
    }
}

/// The probes sent to a member since its last sign of life.
#[derive(Clone, Copy, Debug, Default)]
struct Probes {
    first: Instant,
    last: Instant,
    count: u8,
    /// The number of consecutive probes after which this node heard from no one at all.
    unheard: u8,
    /// Whether another observer has confirmed the silence.
    is_confirmed: bool,
    /// When other members were first asked. Cleared as soon as one of them answers.
    asked_others: Option<Instant>,
}

/// A heartbeat that this node has received, or that another member has reported.
#[derive(Clone, Copy, Debug)]
struct SignOfLife {
    counter: u64,
    at: Instant,
    /// The member that reported it.
    relay: Option<PeerAddr>,
    /// Whether it comes out of turn, and so says nothing about the rhythm of the heartbeats.
    is_answer: bool,
}

/// A member that this node probes on behalf of one of its observers.
#[derive(Debug)]
struct Relayed {
    since: Instant,
    peer: PeerAddr,
    observer: Path,
}

/// A member that this node has reported as failed.
#[derive(Debug)]
struct Reported {
    at: Instant,
    peer: PeerAddr,
}

/// Sends heartbeats and observes other members. Silence is measured on the awake clock, which stops
/// during pauses.
#[derive(Debug)]
pub(crate) struct Observers {
    ring: Ring,
    next_heartbeat: Instant,
    /// This node's predecessors on the ring, plus any members it is watching only until their next
    /// sign of life.
    observed: Vec<Observed>,
    relayed: Vec<Relayed>,
    /// When this node caught up after its last long pause.
    resumed: Instant,
    /// This node's recent failure reports, newest first.
    reported: VecDeque<Reported>,
    timeouts: Timeouts,
    /// Every heartbeat received since this time has been the answer to a probe.
    only_answers_since: Option<Instant>,
    warnings: Limiter,
}

impl Observers {
    /// The first heartbeat is due at a random time, so that nodes that start together don't send in
    /// lockstep.
    pub(crate) fn new(now: Instant, config: &Config, members: &Members, rng: &mut Rng) -> Self {
        Observers {
            ring: ring_around(members, members.me(), &[]),
            next_heartbeat: now + config.interval.mul_f64(rng.f64()),
            observed: Vec::new(),
            relayed: Vec::new(),
            resumed: Instant::ZERO,
            reported: VecDeque::new(),
            timeouts: Timeouts::new(config),
            only_answers_since: None,
            warnings: Limiter::default(),
        }
    }

    pub(crate) fn next_heartbeat(&self) -> Instant {
        self.next_heartbeat
    }

    /// Sends a heartbeat to this node's observers.
    pub(crate) fn beat(&mut self, cx: &mut Context) {
        let next = self.next_heartbeat + cx.config.interval;
        // Skip any heartbeats that fell due during a pause.
        self.next_heartbeat = if next > cx.now { next } else { cx.now + cx.config.interval };
        cx.stats.heartbeats += 1;
        if cx.members.alive().is_empty() {
            self.only_answers_since = None;
        }
        self.watch_for_bursts(cx);
        let heartbeat = Message::Heartbeat(new_heartbeat(cx));
        for observer in self.ring.successors() {
            cx.send(&cx.path_to(observer).bare(), &heartbeat);
        }
        if cx.stats.heartbeats.is_multiple_of(REPORT_MEMORY.into()) {
            self.measure_distant_members(cx);
        }
        let memory = cx.config.interval * REPORT_MEMORY;
        self.reported.retain(|reported| cx.awake - reported.at < memory);
    }

    /// Begins an interval of traffic. It needs no keepalives if its heartbeat warns of a queue.
    fn watch_for_bursts(&self, cx: &mut Context) {
        let has_remote_peers = self.observed.iter().any(|it| it.answer_time.is_remote())
            || cx.estimates.iter().any(|(_, path)| path.is_remote());
        let unaware =
            || if cx.expects_queue() { Vec::new() } else { self.ring.successors().collect() };
        let observers = has_remote_peers.then(unaware);
        cx.bursts.handle_interval(observers);
        if cx.sees_long_queue() {
            cx.bursts.forget_peaks();
        }
    }

    /// Probes the members whose round trips may delay a report, in case they were only slow once.
    fn measure_distant_members(&mut self, cx: &mut Context) {
        for observed in &mut self.observed {
            if observed.answer_time.shortest > Some(cx.config.interval / 4) {
                observed.answer_time.probed(cx.awake, cx.config.interval * ANSWER_INTERVALS);
                cx.send_probe(observed.peer);
            }
        }
    }

    /// Sends an extra heartbeat to a few peers, which may be waiting for this node to be ready. It
    /// could be gone by the next regular one.
    pub(crate) fn announce_readiness(&mut self, cx: &mut Context) {
        const PEERS: usize = 8;
        for peer in cx.sample(PEERS) {
            let heartbeat = Heartbeat { is_answer: true, ..new_heartbeat(cx) };
            cx.send(&cx.path_to(peer).bare(), &Message::Heartbeat(heartbeat));
        }
    }

    /// Handles a change in a peer's state.
    pub(crate) fn state_changed(&mut self, cx: &mut Context, peer: PeerAddr) {
        if self.is_observer_of(peer) && cx.members.state(peer) == Some(MemberState::Left) {
            // It may have been another node with the same address that left, so give the peer a
            // chance to refute it.
            cx.send_record_of(&cx.path_to(peer), peer);
        }
        if !cx.members.is_alive(peer) {
            self.stop_observing(peer);
        }
        let has_changed = self.ring.update(peer, &cx.members);
        if has_changed {
            self.observe_predecessors(cx.awake);
        }
    }

    /// Makes the observed members match the ring.
    fn observe_predecessors(&mut self, awake: Instant) {
        let predecessors: Vec<PeerAddr> = self.ring.predecessors().collect();
        // Keep watching a silent member, because its new observer has to start from scratch.
        self.observed.retain(|observed| {
            predecessors.contains(&observed.peer) || observed.is_swept || observed.is_silent()
        });
        for peer in predecessors {
            self.observe(awake, peer);
        }
    }

    /// Starts over with a peer that has restarted.
    ///
    /// The peer has forgotten how long the members that it observes have been silent, and it may
    /// restart again before it detects a failure. So this node probes those members once.
    pub(crate) fn restarted(&mut self, cx: &Context, peer: PeerAddr) {
        self.stop_observing(peer);
        self.reported.retain(|reported| reported.peer != peer);
        if !self.is_observer_of(peer) {
            return;
        }
        self.observe(cx.awake, peer);
        let settled = cx.now - self.timeouts.first;
        let mut older = cx.members.alive().to_vec();
        older.retain(|peer| cx.members.get(*peer).is_some_and(|member| member.since() < settled));
        self.sweep(cx.awake, ring_around(&cx.members, peer, &older).predecessors());
    }

    /// Publishes a suspect's failure. If this node reported it, it also probes a few random
    /// members, in case their observers have failed too. Otherwise, after a mass failure, the
    /// survivors would have to discover the failures one by one.
    pub(crate) fn failed(&mut self, cx: &mut Context, peer: PeerAddr) {
        let Some(member) = cx.members.get(peer) else { return };
        let state = member.status().state();
        let phi = self.phi_of_failure(cx.awake, peer);
        membership::report(cx, peer, state, phi);
        if self.reports_of(peer) > 0 {
            let others = cx.sample(SWEPT_PER_FAILURE);
            self.sweep(cx.awake, others.into_iter());
        }
    }

    /// The φ of a failed peer, if this node has observed its silence for the whole timeout.
    fn phi_of_failure(&self, awake: Instant, peer: PeerAddr) -> Option<f64> {
        let observed = self.get(peer)?;
        if awake < self.timeouts.fails_at(observed) {
            return None;
        }
        self.phi(awake, peer).filter(|phi| *phi > 0.0)
    }

    /// Probes the peers that are only known from hearsay, a batch at a time.
    pub(crate) fn probe_doubted(&mut self, awake: Instant, members: &Members) {
        if self.observed.len() <= MAX_DOUBTED / 2 {
            self.sweep(awake, members.doubted().take(MAX_DOUBTED));
        }
    }

    /// The peers that have not answered a probe.
    pub(crate) fn silent(&self) -> Vec<PeerAddr> {
        let silent = self.observed.iter().filter(|observed| observed.is_silent());
        silent.map(|observed| observed.peer).collect()
    }

    /// Observes as many of these peers as there is room for, until their next sign of life.
    fn sweep(&mut self, awake: Instant, peers: impl Iterator<Item = PeerAddr>) {
        let room = MAX_PROBED.saturating_sub(self.observed.len());
        for peer in peers.take(room) {
            self.observe(awake, peer);
        }
    }

    fn observe(&mut self, awake: Instant, peer: PeerAddr) {
        if self.get(peer).is_some() {
            return;
        }
        self.observed.push(Observed {
            peer,
            counter: 0,
            detector: Detector::default(),
            since: awake,
            patience: self.patience(peer),
            relay: None,
            is_swept: !self.is_observer_of(peer),
            probes: Probes::default(),
            answer_time: AnswerTime::default(),
            expects_queue: false,
            has_sent_keepalive: false,
        });
    }

    fn stop_observing(&mut self, peer: PeerAddr) {
        self.observed.retain(|observed| observed.peer != peer);
    }

    /// An observer whose reports keep being refuted may be at fault itself, so it waits longer each
    /// time (based on Lifeguard: Dadgar, Phillips, Currey 2018, section IV).
    fn patience(&self, peer: PeerAddr) -> Duration {
        let intervals = match self.reports_of(peer) {
            0 => 0,
            1 => 1,
            2 => 3,
            3 => 7,
            _ => 15,
        };
        self.timeouts.interval * intervals
    }

    /// How many times this node has reported a peer recently.
    fn reports_of(&self, peer: PeerAddr) -> usize {
        self.reported.iter().filter(|reported| reported.peer == peer).count()
    }

    fn get(&self, peer: PeerAddr) -> Option<&Observed> {
        self.observed.iter().find(|observed| observed.peer == peer)
    }

    fn get_mut(&mut self, peer: PeerAddr) -> Option<&mut Observed> {
        self.observed.iter_mut().find(|observed| observed.peer == peer)
    }

    fn is_observer_of(&self, peer: PeerAddr) -> bool {
        self.ring.predecessors().any(|other| other == peer)
    }

    /// When an observed peer's last heartbeat arrived.
    pub(crate) fn last_heartbeat(&self, peer: PeerAddr) -> Option<Instant> {
        self.get(peer)?.detector.last()
    }

    /// The suspicion level φ of an observed peer.
    pub(crate) fn phi(&self, awake: Instant, peer: PeerAddr) -> Option<f64> {
        Some(self.get(peer)?.detector.phi(awake, &self.timeouts.failure))
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        cx: &mut Context,
        peer: PeerAddr,
        heartbeat: &Heartbeat,
    ) {
        let Heartbeat { counter, is_answer, .. } = *heartbeat;
        if !is_answer {
            self.only_answers_since = None;
        } else if self.gets_only_answers(cx.awake) {
            self.warn_of_wrong_address(cx.now, cx.me(), &mut cx.out);
        }
        if let Some(observed) = self.get_mut(peer) {
            observed.expects_queue = heartbeat.expects_queue;
            observed.has_sent_keepalive = false;
            if is_answer {
                observed.answer_time.answered(cx.awake, cx.config.interval * ANSWER_INTERVALS);
            }
        }
        self.note_sign_of_life(peer, SignOfLife { counter, at: cx.awake, relay: None, is_answer });
        let report = Message::Report(Report { peer, counter, age: Duration::ZERO });
        for relayed in self.relayed.extract_if(.., |relayed| relayed.peer == peer) {
            cx.send(&relayed.observer, &report);
        }
    }

    /// Notes a heartbeat that answers a probe, and returns whether no other kind has arrived for a
    /// long time.
    fn gets_only_answers(&mut self, awake: Instant) -> bool {
        let since = *self.only_answers_since.get_or_insert(awake);
        awake - since >= UNREACHABLE_AFTER.max(self.timeouts.interval * 3)
    }

    /// Answers go to the address that a probe came from, but other heartbeats go to the advertised
    /// address. So if only answers arrive, that address doesn't work.
    fn warn_of_wrong_address(&mut self, now: Instant, me: PeerAddr, out: &mut Output) {
        if self.warnings.allows_once_a_minute(now) {
            let text = format!(
                "members answer this node, but cannot reach it at its advertised address {me}; \
                 check `advertise`, and make sure that firewalls and NAT let UDP through"
            );
            out.log(Level::Warn, text);
        }
    }

    /// Processes another member's answer to a probe. If that member has seen a later heartbeat than
    /// this node has, that is a sign of life. Otherwise another observer has confirmed the silence.
    pub(crate) fn handle_report(&mut self, cx: &mut Context, sender: &Sender, report: &Report) {
        let Report { peer, counter, age } = *report;
        if peer == sender.peer {
            return self.handle_keepalive(cx.awake, sender, counter);
        }
        let Some(observed) = self.get_mut(peer) else { return };
        if observed.probes.count == 0 {
            return;
        }
        let has_seen_heartbeat = counter > 0;
        if has_seen_heartbeat {
            observed.probes.is_confirmed = true;
        }
        // The length of a suspicion depends on the round trip, and a quiet cluster has few other
        // samples.
        if let Some(asked) = observed.probes.asked_others.take() {
            cx.note_round_trip(sender.peer, cx.awake - asked);
        }
        // A heartbeat from before `since` belongs to an earlier generation.
        let at = cx.awake - age;
        if has_seen_heartbeat && at > observed.since {
            let sign = SignOfLife { counter, at, relay: Some(sender.peer), is_answer: true };
            self.note_sign_of_life(peer, sign);
            cx.notify(Notice::SignOfLife(peer));
        }
    }

    fn handle_keepalive(&mut self, awake: Instant, sender: &Sender, counter: u64) {
        let Some(observed) = self.get_mut(sender.peer) else { return };
        if sender.is_stranger || counter <= observed.counter {
            return;
        }
        observed.expects_queue |= observed.has_sent_keepalive;
        observed.has_sent_keepalive = true;
        // It may stand in for a lost heartbeat, and that gap is no part of the rhythm.
        observed.detector.skip_interval();
        let sign = SignOfLife { counter, at: awake, relay: None, is_answer: true };
        self.note_sign_of_life(sender.peer, sign);
    }

    /// Stops probing a peer, unless this node has already seen this heartbeat or a later one.
    fn note_sign_of_life(&mut self, peer: PeerAddr, sign: SignOfLife) {
        let Some(index) = self.observed.iter().position(|observed| observed.peer == peer) else {
            return;
        };
        if sign.counter <= self.observed[index].counter {
            return;
        }
        if !self.is_observer_of(peer) {
            self.observed.swap_remove(index);
            return;
        }
        let patience = self.patience(peer);
        let observed = &mut self.observed[index];
        // The answer to a probe comes between two regular heartbeats.
        let is_regular = !sign.is_answer && observed.probes.count == 0;
        if is_regular {
            observed.detector.heartbeat(sign.at, &self.timeouts.failure);
        } else {
            observed.detector.alive(sign.at);
        }
        observed.probes = Probes::default();
        observed.counter = sign.counter;
        observed.relay = sign.relay;
        observed.patience = patience;
    }

    /// Answers a probe: with a heartbeat if it asks about this node, and otherwise with a report.
    pub(crate) fn handle_probe(&mut self, cx: &mut Context, sender: &Sender, peer: PeerAddr) {
        let path = sender.path.bare();
        if peer == cx.me() {
            let heartbeat = new_heartbeat(cx);
            cx.send(&path, &Message::Heartbeat(Heartbeat { is_answer: true, ..heartbeat }));
            return;
        }
        let report = self.report_on(cx.awake, peer);
        let sent = cx.send(&path, &Message::Report(report));
        if cx.awake < self.resumed {
            return;
        }
        self.relayed.retain(|relayed| cx.awake - relayed.since < cx.config.interval);
        let has_seen_heartbeat = report.counter > 0;
        // The second report is like the first, but with a counter that may be longer.
        let may_report_again = 2 * sent + size_of::<u64>() <= MAX_AMPLIFICATION * sender.size;
        if !has_seen_heartbeat && may_report_again && cx.members.is_alive(peer) {
            self.relay_probe(cx, peer, path);
        }
    }

    /// Reports the peer's last heartbeat that this node can vouch for, or a counter of 0 if there
    /// is none.
    fn report_on(&self, awake: Instant, peer: PeerAddr) -> Report {
        if let Some(observed) = self.get(peer)
            && let Some(at) = observed.detector.last()
            && at >= self.resumed
        {
            return Report { peer, counter: observed.counter, age: awake - at };
        }
        Report { peer, counter: 0, age: Duration::ZERO }
    }

    /// Probes a peer for an observer, which may be the only member that can't reach it. The
    /// observer gets a report when the peer answers.
    fn relay_probe(&mut self, cx: &mut Context, peer: PeerAddr, observer: Path) {
        let is_repeated = self
            .relayed
            .iter()
            .any(|relayed| relayed.peer == peer && relayed.observer.to == observer.to);
        if is_repeated || self.relayed.len() >= MAX_PROBED {
            return;
        }
        // Send just one probe for all observers, because the address could belong to a victim.
        let is_probed = self.relayed.iter().any(|relayed| relayed.peer == peer);
        if !is_probed {
            cx.send_probe(peer);
        }
        self.relayed.push(Relayed { since: cx.awake, peer, observer });
    }

    /// Stops vouching for heartbeats that are read before `awake`. This node was paused, so they
    /// are older than its clock shows.
    pub(crate) fn resume(&mut self, awake: Instant) {
        self.resumed = awake;
        self.relayed.clear();
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.observed.iter().map(|observed| self.timeouts.due(observed)).min()
    }

    /// Whether [`Observers::handle_deadline`] may report a member now.
    pub(crate) fn may_report(&self, awake: Instant) -> bool {
        self.observed.iter().any(|observed| {
            awake >= self.timeouts.due(observed) && awake >= self.timeouts.reports_at(observed)
        })
    }

    /// Restarts probing from scratch, because this node may have missed the answers.
    pub(crate) fn probe_again(&mut self) {
        self.only_answers_since = None;
        for observed in &mut self.observed {
            observed.probes = Probes::default();
            observed.detector.skip_interval();
        }
    }

    /// Probes members whose heartbeats are late, and reports any that stay silent.
    pub(crate) fn handle_deadline(&mut self, cx: &mut Context, isolation: &mut Isolation) {
        self.timeouts.set_distance(cx.round_trip.mean(), cx.has_joined());
        for index in 0..self.observed.len() {
            if cx.awake >= self.timeouts.due(&self.observed[index]) {
                self.handle_silence(cx, index, isolation);
            }
        }
    }

    /// Probes an observed member once more, and decides what its silence so far means.
    fn handle_silence(&mut self, cx: &mut Context, index: usize, isolation: &mut Isolation) {
        let observed = &mut self.observed[index];
        let is_local = observed.answer_time.is_local || cx.estimate(observed.peer).is_local();
        observed.expects_queue = !is_local && (observed.expects_queue || cx.expects_queue());
        let earlier = observed.probes;
        let has_heard_anyone = earlier.count == 0 || isolation.has_heard_since(earlier.last);
        observed.probes.unheard =
            if has_heard_anyone { 0 } else { earlier.unheard.saturating_add(1) };
        let asks_others_from = self.timeouts.asks_others_from(observed);
        probe(cx, observed, asks_others_from, isolation.last_sender());

        let is_everyone_silent = observed.probes.unheard >= UNANSWERED;
        let is_silence_proven = earlier.is_confirmed || earlier.count >= UNANSWERED;
        let is_report_due = cx.awake >= self.timeouts.reports_at(observed);
        if is_everyone_silent && cx.awake >= self.timeouts.fails_at(observed) {
            isolation.begin(cx);
        } else if is_report_due && is_silence_proven && has_heard_anyone {
            let peer = observed.peer;
            self.report_failure(cx, peer);
        }
    }

    /// Tells the cluster that a peer has failed, unless it is already suspected.
    fn report_failure(&mut self, cx: &mut Context, peer: PeerAddr) {
        let Some(member) = cx.members.get(peer) else { return };
        if member.is_suspected() {
            return;
        }
        membership::set_status(cx, peer, member.status().with(MemberState::Failed));
        self.reported.truncate(MAX_PROBED - 1);
        self.reported.push_front(Reported { at: cx.awake, peer });
    }

    /// Notes that a peer has refuted a report. That counts as a sign of life, even if this node
    /// can't reach the peer directly.
    pub(crate) fn refuted(&mut self, awake: Instant, members: &Members, peer: PeerAddr) {
        let patience = self.patience(peer);
        let Some(observed) = self.get_mut(peer) else { return };
        if members.is_doubted(peer) && observed.counter == 0 {
            // The refutation is hearsay too, so keep probing, but restart the timeout.
            self.stop_observing(peer);
            self.observe(awake, peer);
            return;
        }
        observed.detector.alive(awake);
        observed.detector.skip_interval();
        observed.probes = Probes::default();
        observed.patience = patience;
        // The route may have become longer.
        observed.answer_time.shortest = None;
        if !self.is_observer_of(peer) {
            self.stop_observing(peer);
        }
    }
}

fn new_heartbeat(cx: &mut Context) -> Heartbeat {
    cx.heartbeat_counter += 1;
    Heartbeat {
        counter: cx.heartbeat_counter,
        status: cx.members.own_record().status,
        fingerprint: cx.members.fingerprint(),
        is_joining: cx.may_lack_state(),
        is_answer: false,
        expects_queue: cx.expects_queue(),
        table_sum: cx.table.sum(),
    }
}

/// Sends the next probe for a silent member. The first goes only to the member itself. Once
/// `asks_others_from` has passed, later probes also go to other members.
fn probe(
    cx: &mut Context,
    observed: &mut Observed,
    asks_others_from: Instant,
    last_sender: Option<PeerAddr>,
) {
    let peer = observed.peer;
    let earlier = observed.probes;
    if earlier.count == 0 {
        observed.probes.first = cx.awake;
    }
    observed.answer_time.probed(cx.awake, cx.config.interval * ANSWER_INTERVALS);
    observed.probes.last = cx.awake;
    observed.probes.count = earlier.count.saturating_add(1);
    if earlier.count == 0 || cx.awake < asks_others_from {
        cx.send_probe(peer);
        return;
    }
    let has_asked_others = earlier.count > 1 && earlier.last >= asks_others_from;
    if !has_asked_others {
        observed.probes.asked_others = Some(cx.awake);
    }

    let mut receivers = vec![peer];
    receivers.extend(ring_around(&cx.members, peer, cx.members.alive()).successors());
    receivers.extend(cx.sample(RELAYS));
    if let Some(relay) = observed.relay {
        receivers.push(relay);
    }
    // Its answer shows that this node is not isolated, even if most members have failed.
    if let Some(last_sender) = last_sender {
        receivers.push(last_sender);
    }
    receivers.retain(|receiver| cx.members.is_alive(*receiver));
    receivers.sort_unstable();
    receivers.dedup();
    for receiver in receivers {
        cx.send(&cx.path_to(receiver).bare(), &Message::Probe(Probe { peer }));
    }
}

/// The observers of `center` among `peers`, and the members that it observes.
fn ring_around(members: &Members, center: PeerAddr, peers: &[PeerAddr]) -> Ring {
    Ring::new(Ring::OBSERVERS, center, OBSERVERS, peers, members)
}

/// The times at which a silent member is probed and reported.
#[derive(Debug)]
struct Timeouts {
    interval: Duration,
    probe: Parameters,
    failure: Parameters,
    /// The failure timeout for a member that hasn't sent a heartbeat yet.
    first: Duration,
    /// What this node's own distance from the others adds to that.
    distance: Duration,
}

impl Timeouts {
    fn new(config: &Config) -> Self {
        let interval = config.interval;
        let threshold = config.detector.threshold;
        let tolerance = config.detector.tolerance.max(MIN_TOLERANCE.div_duration_f64(interval));
        let probe = Tuning {
            threshold: FIRST_PROBE_PHI.min(threshold),
            tolerance: 0.0,
            ..Tuning::default()
        };
        let failure = Tuning { threshold, tolerance, ..Tuning::default() };
        Timeouts {
            interval,
            probe: Parameters::new(&probe, interval),
            failure: Parameters::new(&failure, interval),
            first: interval.mul_f64(1.5 + tolerance.max(1.0)),
            distance: Duration::ZERO,
        }
    }

    /// Allows for a round trip that is too long for the usual timeout. A newcomer is still more
    /// patient then, because its join fills its link before it has measured much.
    fn set_distance(&mut self, round_trip: Duration, has_joined: bool) {
        // Until the first sample, it could be that long (RFC 6298, section 2.1).
        let round_trip = if round_trip.is_zero() { self.interval } else { round_trip };
        self.distance = round_trip.saturating_sub(self.interval / 4) * 3;
        if !has_joined && !self.distance.is_zero() {
            self.distance += self.interval * NEWCOMER_INTERVALS;
        }
    }

    /// When the next probe or the report is due.
    fn due(&self, observed: &Observed) -> Instant {
        let Probes { last, count, is_confirmed, .. } = observed.probes;
        if count == 0 {
            return observed.detector.suspect_at(&self.probe).unwrap_or(observed.since);
        }
        let gap = if count == 1 { self.interval / 10 } else { self.interval / 4 };
        let shortest_gap = if observed.counter == 0 { self.distance / 8 } else { Duration::ZERO };
        let next_probe = last + gap.max(shortest_gap).max(MIN_PROBE_GAP);
        // The report does not have to wait for the next probe.
        let report = self.reports_at(observed);
        if is_confirmed && report > last { next_probe.min(report) } else { next_probe }
    }

    /// When to start asking other members about a silent member.
    ///
    /// A member that has never answered gets a head start. While a cluster is starting, observers
    /// change constantly and answers are slow, and indirect probes would only add to the load.
    fn asks_others_from(&self, observed: &Observed) -> Instant {
        let head_start = self.first / 3 + self.distance;
        if observed.counter == 0 { observed.since + head_start } else { observed.since }
    }

    /// When to report a member. A confirmed silence is reported early, so that the suspicion ends
    /// just as φ reaches the threshold. But a distant member needs time to answer its probes, or a
    /// single lost heartbeat would make it fail.
    fn reports_at(&self, observed: &Observed) -> Instant {
        let queue = self.interval * if observed.expects_queue { ANSWER_INTERVALS } else { 0 };
        let deadline = self.fails_at(observed) + observed.patience + queue;
        let is_confirmed = observed.probes.is_confirmed;
        let lead = if is_confirmed { shortest_suspicion(self.interval) } else { Duration::ZERO };
        let round_trip = observed.answer_time.shortest.unwrap_or_default();
        (deadline - lead).max(observed.probes.first + round_trip * 2)
    }

    fn fails_at(&self, observed: &Observed) -> Instant {
        let first = observed.since + self.first + self.distance;
        observed.detector.suspect_at(&self.failure).unwrap_or(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_answer_does_not_make_a_member_local() {
        let at = |millis| Instant::ZERO + Duration::from_millis(millis);
        let longest = Duration::from_secs(2);
        let mut time = AnswerTime::default();
        time.probed(at(0), longest);
        time.answered(at(3), longest);
        assert!(time.is_local);
        time.answered(at(60), longest);
        assert!(!time.is_local);
    }

    #[test]
    fn member_that_has_never_answered_is_probed_directly_at_first() {
        let cx = &mut Context::with_peers(20);
        cx.round_trip.sample(cx.now, Duration::from_millis(1));
        let mut observers = Observers::new(cx.now, &cx.config, &cx.members, &mut cx.rng);
        observers.observe(cx.awake, cx.members.alive()[0]);
        let datagrams_of_each_probe = [(); 5].map(|()| {
            let before = cx.stats.datagrams_sent;
            cx.awake = observers.next_deadline().unwrap();
            observers.handle_deadline(cx, &mut Isolation::default());
            cx.stats.datagrams_sent - before
        });
        assert_eq!(datagrams_of_each_probe[..4], [1; 4]);
        assert!(datagrams_of_each_probe[4] > OBSERVERS as u64);
    }
}

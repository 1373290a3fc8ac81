//! Heartbeats and probes. The next three live members on a ring observe a member, and report it
//! when it stays silent.

use std::collections::VecDeque;
use std::time::Duration;

use log::Level;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::isolation::Isolation;
use crate::protocol::detector::phi::{Detector, Parameters};
use crate::protocol::detector::suspicion::shortest_suspicion;
use crate::protocol::detector::tuning::Tuning;
use crate::protocol::membership;
use crate::protocol::path::{Path, Sender};
use crate::protocol::ring::Ring;
use crate::protocol::wire::{Heartbeat, Message, Probe, Report};

/// The number of observers of a member. In clusters of up to four members, all observe each other.
const OBSERVERS: usize = 3;
/// The φ at which an observer sends the first probe.
const FIRST_PROBE_PHI: f64 = 3.0;
/// The least silence that `DetectorConfig::tolerance` adds to a timeout, even with a short
/// interval. A busy machine delays threads for about as long.
const MIN_TOLERANCE: Duration = Duration::from_millis(250);
/// The shortest time between two probes of a member.
const MIN_PROBE_GAP: Duration = Duration::from_millis(10);
/// A silent member is reported after this many unanswered probes, or earlier if another observer
/// confirms the silence.
const UNANSWERED: u8 = 3;
/// The number of random members that probe a silent one for its observer, as in SWIM (Das et al.
/// 2002, section 3.1).
const RELAYS: usize = 2;
/// The number of random members that are probed after each failure that this node detects.
const SWEPT_PER_FAILURE: usize = 4;
/// The most members that are probed at once, for this node and for others.
const MAX_PROBED: usize = 256;
/// The most doubted peers that are probed at once. Their answers must fit into the socket buffer.
const MAX_DOUBTED: usize = 64;
/// The time for which a refuted report makes its observer more patient, in intervals.
const REPORT_MEMORY: u32 = 60;
/// A node warns if heartbeats arrive only as answers for this time, or for three intervals.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// A member that this node observes.
#[derive(Debug)]
struct Observed {
    peer: Peer,
    /// The last heartbeat. 0 before the first one.
    counter: u64,
    detector: Detector,
    /// The time at which this node began to observe the current generation.
    since: Instant,
    /// The additional silence that is tolerated, because earlier reports were refuted.
    patience: Duration,
    /// The member that last reported a sign of life. It may be the only one that reaches both.
    relay: Option<Peer>,
    /// This node began to probe it without being its observer.
    is_swept: bool,
    probes: Probes,
}

/// The probes of a member since its last sign of life.
#[derive(Clone, Copy, Debug, Default)]
struct Probes {
    last: Instant,
    count: u8,
    /// The number of probes in a row after which no datagram of any member arrived.
    unheard: u8,
    /// Another observer has received no later heartbeat either.
    is_confirmed: bool,
    /// The time at which other members were first asked, until one of them answers.
    asked_others: Option<Instant>,
}

/// Sends heartbeats, and observes those of others. Silence is measured on the clock that stands
/// still in pauses.
#[derive(Debug)]
pub(crate) struct Observers {
    ring: Ring,
    /// The number of heartbeats that this node has sent.
    counter: u64,
    next_heartbeat: Instant,
    /// The predecessors on the ring, and other members until their next sign of life.
    observed: Vec<Observed>,
    /// The members that this node probes for an observer, with the path to the observer.
    relayed: Vec<(Instant, Peer, Path)>,
    /// When this node had caught up after its last long pause.
    resumed: Instant,
    /// The members that this node has reported lately.
    reported: VecDeque<(Instant, Peer)>,
    timeouts: Timeouts,
    /// The first of the heartbeats in a row that were answers to probes.
    only_answers_since: Option<Instant>,
    warnings: Limiter,
}

impl Observers {
    /// The first heartbeat is due at a random time, so that nodes which start together do not send
    /// in step.
    pub(crate) fn new(cx: &mut Context) -> Self {
        Observers {
            ring: ring_around(cx, cx.me(), &[]),
            counter: 0,
            next_heartbeat: cx.now + cx.config.interval.mul_f64(cx.rng.f64()),
            observed: Vec::new(),
            relayed: Vec::new(),
            resumed: Instant::ZERO,
            reported: VecDeque::new(),
            timeouts: Timeouts::new(cx),
            only_answers_since: None,
            warnings: Limiter::default(),
        }
    }

    pub(crate) fn next_heartbeat(&self) -> Instant {
        self.next_heartbeat
    }

    /// Sends a heartbeat to the observers of this node.
    pub(crate) fn beat(&mut self, cx: &mut Context) {
        let next = self.next_heartbeat + cx.config.interval;
        // Skip the heartbeats that were due in a pause.
        self.next_heartbeat = if next > cx.now { next } else { cx.now + cx.config.interval };
        cx.stats.heartbeats += 1;
        self.only_answers_since.take_if(|_| cx.members.alive().is_empty());
        let heartbeat = self.heartbeat(cx, false);
        for observer in self.ring.successors() {
            cx.send(&cx.path_to(observer).bare(), &heartbeat);
        }
        self.reported.retain(|(at, _)| cx.awake - *at < cx.config.interval * REPORT_MEMORY);
    }

    fn heartbeat(&mut self, cx: &Context, is_answer: bool) -> Message<'static> {
        self.counter += 1;
        let (status, fingerprint) = (cx.members.own_record().status, cx.members.fingerprint());
        let (counter, is_joining) = (self.counter, !cx.has_joined);
        Message::Heartbeat(Heartbeat { counter, status, fingerprint, is_joining, is_answer })
    }

    /// Follows the state of a peer.
    pub(crate) fn state_changed(&mut self, cx: &mut Context, peer: Peer) {
        if self.is_observer_of(peer) && cx.members.state(peer) == Some(PeerState::Left) {
            // Another node with its address may have left. The peer then refutes this.
            cx.send_records(&cx.path_to(peer), cx.members.record(peer).as_slice());
        }
        if !cx.members.is_alive(peer) {
            self.observed.retain(|observed| observed.peer != peer);
        }
        if self.ring.update(peer, &cx.members) {
            let wanted: Vec<Peer> = self.ring.predecessors().collect();
            // A silent member stays, because its new observer has to begin from the start.
            let stays = |observed: &Observed| observed.is_swept || observed.probes.count > 1;
            self.observed.retain(|observed| wanted.contains(&observed.peer) || stays(observed));
            wanted.into_iter().for_each(|peer| self.observe(cx, peer));
        }
    }

    /// Resets the heartbeats of a peer. It has also forgotten the silence of those that it
    /// observes, and may restart again before it detects a failure. So this node probes them once.
    pub(crate) fn restarted(&mut self, cx: &Context, peer: Peer) {
        self.observed.retain(|observed| observed.peer != peer);
        self.reported.retain(|(_, other)| *other != peer);
        if !self.is_observer_of(peer) {
            return;
        }
        self.observe(cx, peer);
        let settled = cx.now - self.timeouts.first;
        let mut older = cx.members.alive().to_vec();
        older.retain(|peer| cx.members.get(*peer).is_some_and(|member| member.since() < settled));
        self.sweep(cx, ring_around(cx, peer, &older).predecessors());
    }

    /// Publishes the failure of a suspect. If this node has reported it, it probes random members,
    /// whose observers may have failed too. A few survivors would otherwise detect all failures one
    /// after the other.
    pub(crate) fn failed(&mut self, cx: &mut Context, peer: Peer) {
        let Some(status) = cx.members.get(peer).map(|member| member.status()) else { return };
        let is_silent = |observed: &Observed| cx.awake >= self.timeouts.fails_at(observed);
        let phi = self
            .phi(cx.awake, peer)
            .filter(|phi| *phi > 0.0 && self.get(peer).is_some_and(is_silent));
        membership::report(cx, peer, status.state(), phi);
        if self.reported.iter().any(|(_, other)| *other == peer) {
            let others = cx.sample(SWEPT_PER_FAILURE);
            self.sweep(cx, others.into_iter());
        }
    }

    /// Probes the peers that are only known from hearsay, a batch at a time.
    pub(crate) fn probe_doubted(&mut self, cx: &Context) {
        if self.observed.len() <= MAX_DOUBTED / 2 {
            self.sweep(cx, cx.members.doubted().take(MAX_DOUBTED));
        }
    }

    /// The peers that have not answered a probe.
    pub(crate) fn silent(&self) -> Vec<Peer> {
        let silent = self.observed.iter().filter(|observed| observed.probes.count > 1);
        silent.map(|observed| observed.peer).collect()
    }

    fn sweep(&mut self, cx: &Context, peers: impl Iterator<Item = Peer>) {
        let room = MAX_PROBED.saturating_sub(self.observed.len());
        peers.take(room).for_each(|peer| self.observe(cx, peer));
    }

    fn observe(&mut self, cx: &Context, peer: Peer) {
        if self.get(peer).is_none() {
            let (counter, detector, relay, probes) = Default::default();
            let (since, patience) = (cx.awake, self.patience(peer));
            let is_swept = !self.is_observer_of(peer);
            let new =
                Observed { peer, counter, detector, since, patience, relay, is_swept, probes };
            self.observed.push(new);
        }
    }

    /// The fault may lie with an observer whose reports are refuted, so it waits longer each time
    /// (after Lifeguard: Dadgar, Phillips, Currey 2018, section IV).
    fn patience(&self, peer: Peer) -> Duration {
        let reports = self.reported.iter().filter(|(_, other)| *other == peer).count();
        self.timeouts.interval * ((1 << reports.min(4)) - 1)
    }

    fn get(&self, peer: Peer) -> Option<&Observed> {
        self.observed.iter().find(|observed| observed.peer == peer)
    }

    fn is_observer_of(&self, peer: Peer) -> bool {
        self.ring.predecessors().any(|other| other == peer)
    }

    /// The last heartbeat of a observed peer, and when it arrived.
    pub(crate) fn last_heartbeat(&self, peer: Peer) -> Option<(u64, Instant)> {
        self.get(peer).and_then(|observed| Some((observed.counter, observed.detector.last()?)))
    }

    /// The suspicion level φ of a observed peer.
    pub(crate) fn phi(&self, awake: Instant, peer: Peer) -> Option<f64> {
        Some(self.get(peer)?.detector.phi(awake, &self.timeouts.failure))
    }

    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, peer: Peer, heartbeat: &Heartbeat) {
        let Heartbeat { counter, is_answer, .. } = *heartbeat;
        self.check_reachability(cx, is_answer);
        self.sign_of_life(peer, counter, cx.awake, None, is_answer);
        for (.., observer) in self.relayed.extract_if(.., |(_, other, _)| *other == peer) {
            cx.send(&observer, &Message::Report(Report { peer, counter, age: Duration::ZERO }));
        }
    }

    /// Answers go to the address that a probe came from, and other heartbeats to the advertised
    /// one.
    fn check_reachability(&mut self, cx: &mut Context, is_answer: bool) {
        let since = self.only_answers_since.unwrap_or(cx.awake);
        self.only_answers_since = is_answer.then_some(since);
        let is_long = cx.awake - since >= UNREACHABLE_AFTER.max(cx.config.interval * 3);
        if is_answer && is_long && self.warnings.allows_once_a_minute(cx.now) {
            let text = format!(
                "members answer this node, but cannot reach it at its advertised address {}; \
                 check `advertise`, and that firewalls and NAT let UDP pass to it",
                cx.me()
            );
            cx.out.log(Level::Warn, text);
        }
    }

    /// A later heartbeat than the one known here is a sign of life. Otherwise the report of another
    /// observer confirms the silence.
    pub(crate) fn handle_report(&mut self, cx: &mut Context, sender: &Sender, report: &Report) {
        let (Report { peer, counter, .. }, at) = (*report, cx.awake - report.age);
        let is_probed =
            |observed: &&mut Observed| observed.peer == peer && observed.probes.count > 0;
        let Some(observed) = self.observed.iter_mut().find(is_probed) else { return };
        observed.probes.is_confirmed |= counter > 0;
        // The length of a suspicion depends on it, and a quiet cluster has few other samples.
        if let Some(asked) = observed.probes.asked_others.take() {
            cx.note_round_trip(sender.peer, cx.awake - asked);
        }
        // A heartbeat from before `since` belongs to an earlier generation.
        if at > observed.since {
            self.sign_of_life(peer, counter, at, Some(sender.peer), true);
            if counter > 0 {
                cx.notify(Notice::SignOfLife(peer));
            }
        }
    }

    fn sign_of_life(
        &mut self,
        peer: Peer,
        counter: u64,
        at: Instant,
        relay: Option<Peer>,
        is_answer: bool,
    ) {
        let is_later = |observed: &Observed| observed.peer == peer && counter > observed.counter;
        let Some(index) = self.observed.iter().position(is_later) else { return };
        if !self.is_observer_of(peer) {
            self.observed.swap_remove(index);
            return;
        }
        let (patience, observed) = (self.patience(peer), &mut self.observed[index]);
        // The answer to a probe comes between two regular heartbeats.
        match std::mem::take(&mut observed.probes).count {
            0 if !is_answer => observed.detector.heartbeat(at, &self.timeouts.failure),
            _ => observed.detector.alive(at),
        }
        (observed.counter, observed.relay, observed.patience) = (counter, relay, patience);
    }

    pub(crate) fn handle_probe(&mut self, cx: &mut Context, sender: &Sender, peer: Peer) {
        let path = sender.path.bare();
        if peer == cx.me() {
            cx.send(&path, &self.heartbeat(cx, true));
            return;
        }
        let last = self.last_heartbeat(peer).filter(|(_, at)| *at >= self.resumed);
        let (counter, at) = last.unwrap_or((0, cx.awake));
        cx.send(&path, &Message::Report(Report { peer, counter, age: cx.awake - at }));
        if cx.awake < self.resumed {
            return;
        }
        // Perhaps only the observer cannot reach the peer. This node then reports its answer.
        self.relayed.retain(|(since, ..)| cx.awake - *since < cx.config.interval);
        let is_known = self
            .relayed
            .iter()
            .any(|(_, other, observer)| (*other, observer.to) == (peer, path.to));
        if counter == 0 && cx.members.is_alive(peer) && !is_known && self.relayed.len() < MAX_PROBED
        {
            // One probe answers all observers. The address may be that of a victim.
            if self.relayed.iter().all(|(_, other, _)| *other != peer) {
                cx.send(&cx.path_to(peer).bare(), &Message::Probe(Probe { peer }));
            }
            self.relayed.push((cx.awake, peer, path));
        }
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
        let due = |observed| self.timeouts.reports_at(observed).max(self.timeouts.due(observed));
        self.observed.iter().any(|observed| awake >= due(observed))
    }

    /// Starts the probes again, because this node may have lost the answers.
    pub(crate) fn probe_again(&mut self) {
        self.only_answers_since = None;
        for observed in &mut self.observed {
            observed.probes = Probes::default();
            observed.detector.skip_interval();
        }
    }

    /// Probes the members whose heartbeats are late, and reports those that stay silent.
    pub(crate) fn handle_deadline(&mut self, cx: &mut Context, isolation: &mut Isolation) {
        for index in 0..self.observed.len() {
            let observed = &mut self.observed[index];
            if cx.awake < self.timeouts.due(observed) {
                continue;
            }
            let (peer, probes) = (observed.peer, observed.probes);
            let Probes { last, count, unheard, is_confirmed, .. } = probes;
            let has_heard = count == 0 || isolation.has_heard_since(last);
            let unheard = if has_heard { 0 } else { unheard.saturating_add(1) };
            let is_late = cx.awake >= self.timeouts.reports_at(observed);
            observed.probes =
                Probes { last: cx.awake, count: count.saturating_add(1), unheard, ..probes };
            let mut receivers = vec![peer];
            let others_from = self.timeouts.asks_others_from(observed);
            if count > 0 && cx.awake >= others_from {
                if count == 1 || last < others_from {
                    observed.probes.asked_others = Some(cx.awake);
                }
                receivers.extend(ring_around(cx, peer, cx.members.alive()).successors());
                receivers.extend(cx.sample(RELAYS).into_iter().chain(observed.relay));
                // Its answer shows that this node is not isolated, even if most members have
                // failed.
                receivers.extend(isolation.last_sender());
                receivers.retain(|receiver| cx.members.is_alive(*receiver));
                receivers.sort_unstable();
                receivers.dedup();
            }
            for receiver in receivers {
                cx.send(&cx.path_to(receiver).bare(), &Message::Probe(Probe { peer }));
            }
            if unheard >= UNANSWERED && cx.awake >= self.timeouts.fails_at(observed) {
                isolation.begin(cx);
            } else if is_late && has_heard && (is_confirmed || count >= UNANSWERED) {
                self.report(cx, index);
            }
        }
    }

    fn report(&mut self, cx: &mut Context, index: usize) {
        let peer = self.observed[index].peer;
        let Some(member) = cx.members.get(peer).filter(|member| !member.is_suspected()) else {
            return;
        };
        membership::set_status(cx, peer, member.status().with(PeerState::Failed));
        self.reported.truncate(MAX_PROBED - 1);
        self.reported.push_front((cx.awake, peer));
    }

    /// Notes that a peer has refuted a report. That is a sign of life, even if it is out of reach.
    pub(crate) fn refuted(&mut self, cx: &Context, peer: Peer) {
        if cx.members.is_doubted(peer) && self.get(peer).is_some_and(|it| it.counter == 0) {
            // The refutation is hearsay too, so the probes go on, but with the full time to answer.
            self.observed.retain(|observed| observed.peer != peer);
            return self.observe(cx, peer);
        }
        let patience = self.patience(peer);
        if let Some(observed) = self.observed.iter_mut().find(|observed| observed.peer == peer) {
            observed.detector.alive(cx.awake);
            observed.detector.skip_interval();
            (observed.probes, observed.patience) = (Probes::default(), patience);
        }
        if !self.is_observer_of(peer) {
            self.observed.retain(|observed| observed.peer != peer);
        }
    }
}

/// The observers of `center` among `peers`, and the members that it observes.
fn ring_around(cx: &Context, center: Peer, peers: &[Peer]) -> Ring {
    Ring::new(Ring::OBSERVERS, center, OBSERVERS, peers, &cx.members)
}

/// The times at which a silent member is probed and reported.
#[derive(Debug)]
struct Timeouts {
    interval: Duration,
    probe: Parameters,
    failure: Parameters,
    /// The time until a member without any heartbeat may fail.
    first: Duration,
}

impl Timeouts {
    fn new(cx: &Context) -> Self {
        let (interval, threshold) = (cx.config.interval, cx.config.detector.threshold);
        let tolerance = cx.config.detector.tolerance.max(MIN_TOLERANCE.div_duration_f64(interval));
        let parameters = |threshold, tolerance| {
            Parameters::new(&Tuning { threshold, tolerance, ..Tuning::default() }, interval)
        };
        let (probe, failure) =
            (parameters(FIRST_PROBE_PHI.min(threshold), 0.0), parameters(threshold, tolerance));
        Timeouts { interval, probe, failure, first: interval.mul_f64(1.5 + tolerance.max(1.0)) }
    }

    /// The time at which the next probe or the report is due.
    fn due(&self, observed: &Observed) -> Instant {
        let Probes { last, count, is_confirmed, .. } = observed.probes;
        let next_probe = match count {
            0 => return observed.detector.suspect_at(&self.probe).unwrap_or(observed.since),
            1 => last + (self.interval / 10).max(MIN_PROBE_GAP),
            _ => last + (self.interval / 4).max(MIN_PROBE_GAP),
        };
        // The report does not have to wait for the next probe.
        let report = self.reports_at(observed);
        if is_confirmed && report > last { next_probe.min(report) } else { next_probe }
    }

    /// The time from which other members are asked about a silent one.
    ///
    /// A member that has never answered gets a head start. While a cluster starts, observers change
    /// all the time and answers are slow, and asking others would make them slower still.
    fn asks_others_from(&self, observed: &Observed) -> Instant {
        if observed.counter == 0 { observed.since + self.first / 3 } else { observed.since }
    }

    /// A confirmed silence is reported so early that the suspicion ends when φ reaches the
    /// threshold.
    fn reports_at(&self, observed: &Observed) -> Instant {
        let lead = shortest_suspicion(self.interval) * u32::from(observed.probes.is_confirmed);
        self.fails_at(observed) + observed.patience - lead
    }

    fn fails_at(&self, observed: &Observed) -> Instant {
        observed.detector.suspect_at(&self.failure).unwrap_or(observed.since + self.first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_has_never_answered_is_probed_directly_at_first() {
        let cx = &mut Context::with_peers(20);
        let mut observers = Observers::new(cx);
        observers.observe(cx, cx.members.alive()[0]);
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

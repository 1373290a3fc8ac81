//! Heartbeats, probes, failures, and the ends of TTLs.

use std::time::Duration;

use crate::instant::Instant;
use crate::node::membership::event_of;
use crate::node::paths::Sender;
use crate::node::spread::sample;
use crate::node::watchers::{Check, watchers_of};
use crate::node::{Core, Output};
use crate::peer::{Peer, PeerState};
use crate::protocol::state::Member;
use crate::protocol::wire::{Heartbeat, Message, Probe, Report};

/// The number of members that are asked about a silent one in addition to its watchers. They probe
/// it for this node, as in SWIM (Das et al. 2002, section 3.1). Their answers also show this node
/// that it is not isolated, even if all of the watchers have failed.
const ASKED_BESIDES_WATCHERS: usize = 2;
/// The number of members that are probed after each failure that this node detects.
const SWEPT_PER_FAILURE: usize = 4;

impl Core {
    /// Whether [`Core::detect`] may report a peer as failed now. If so, process all waiting
    /// datagrams before you call it: the heartbeat of the peer may be among them.
    pub fn suspects(&mut self, now: Instant, out: &mut Output) -> bool {
        self.enter(now, out);
        !self.has_left() && self.watchers.suspects(self.clock.at(now))
    }

    /// Asks all suspected peers again, because the system has dropped datagrams that arrived here.
    pub fn probe_again(&mut self) {
        self.watchers.probe_again();
    }

    /// Does the work that is due: probes, failures, and the ends of TTLs and grace periods. Call it
    /// at [`Core::next_detect`]; an earlier or later call does no harm.
    pub fn detect(&mut self, now: Instant, out: &mut Output) {
        self.enter(now, out);
        self.expire(now, out);
        self.forget_old_peers(now, out);
        if self.next_collection().is_some_and(|due| now >= due) {
            self.members.change_own(|own| own.collect(now - self.config.grace));
        }
        if !self.has_left() {
            self.check_watched(now, out);
        }
        self.finish(now, out);
    }

    fn check_watched(&mut self, now: Instant, out: &mut Output) {
        let awake = self.clock.at(now);
        let mut failed = 0;
        for check in self.watchers.check(awake, self.heard) {
            match check {
                Check::Probe { peer, ask_others } => self.probe(now, peer, ask_others, out),
                Check::Isolated => self.isolate(now, out),
                Check::Failed { peer, phi } => {
                    if let Some(member) = self.members.get(peer) {
                        let status = member.status().with(PeerState::Failed);
                        failed += usize::from(self.set_status(now, peer, status, phi, out));
                    }
                }
            }
        }
        if failed > 0 {
            let others = sample(self.members.alive(), SWEPT_PER_FAILURE * failed, &mut self.rng);
            self.watchers.sweep(awake, others.into_iter());
        }
    }

    fn probe(&mut self, now: Instant, peer: Peer, ask_others: bool, out: &mut Output) {
        let mut receivers = vec![peer];
        if ask_others {
            receivers.extend(watchers_of(peer, self.members.alive()));
            receivers.extend(sample(self.members.alive(), ASKED_BESIDES_WATCHERS, &mut self.rng));
            receivers.sort_unstable();
            receivers.dedup();
        }
        for receiver in receivers {
            let path = self.path_to(now, receiver.addr()).bare();
            self.send(&path, &Message::Probe(Probe { peer }), out);
        }
    }

    pub(super) fn handle_probe(
        &mut self,
        now: Instant,
        sender: &Sender,
        probe: &Probe,
        out: &mut Output,
    ) {
        let path = sender.path.bare();
        if probe.peer == self.me() {
            // The answer has to be later than the heartbeat that the sender knows.
            self.heartbeat += 1;
            let heartbeat = self.own_heartbeat();
            self.send(&path, &Message::Heartbeat(heartbeat), out);
            return;
        }
        let awake = self.clock.at(now);
        let (counter, at) = self.watchers.last_heartbeat(probe.peer).unwrap_or((0, awake));
        let report = Report { peer: probe.peer, counter, age: awake - at };
        self.send(&path, &Message::Report(report), out);
        // Perhaps only the watcher cannot reach the peer. This node then reports its answer.
        let is_alive = |member: &Member| member.state() == PeerState::Alive;
        if counter == 0
            && self.members.get(probe.peer).is_some_and(is_alive)
            && self.watchers.ask(awake, probe.peer, path)
        {
            let to_peer = self.path_to(now, probe.peer.addr()).bare();
            self.send(&to_peer, &Message::Probe(*probe), out);
        }
    }

    pub(super) fn handle_report(&mut self, now: Instant, report: &Report) {
        self.watchers.reported(self.clock.at(now), report.peer, report.counter, report.age);
    }

    /// The heartbeat that this node sends now.
    pub(super) fn own_heartbeat(&self) -> Heartbeat {
        let status = self.members.own_record().status;
        Heartbeat { counter: self.heartbeat, status, fingerprint: self.members.fingerprint() }
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        now: Instant,
        sender: &Sender,
        heartbeat: &Heartbeat,
        out: &mut Output,
    ) {
        let known =
            self.members.get(sender.peer).filter(|member| member.generation() == sender.generation);
        if known.is_some_and(|member| heartbeat.status < member.status()) {
            // The sender does not know that it was reported as failed.
            let record = self.members.record(sender.peer);
            self.correct(&sender.path, &record, out);
            return;
        }
        if known.is_none_or(|member| member.state() == PeerState::Forgotten) {
            self.meet(now, sender.from, out);
            return;
        }
        self.set_status(now, sender.peer, heartbeat.status, None, out);
        self.watchers.heartbeat(self.clock.at(now), sender.peer, heartbeat.counter);
        for watcher in self.watchers.answered(sender.peer) {
            let (peer, counter) = (sender.peer, heartbeat.counter);
            self.send(
                &watcher,
                &Message::Report(Report { peer, counter, age: Duration::ZERO }),
                out,
            );
        }
        if heartbeat.fingerprint != self.members.fingerprint() {
            // Use the advertised address. The one that the datagram came from may be that of a
            // victim.
            let path = self.path_to(now, sender.peer.addr());
            self.compare_at_times(now, &path, out);
            if path.is_validated {
                self.fetch_values(now, path, out);
            }
        }
    }

    /// Ends the TTLs that are due, in the map of this node and in all copies.
    pub(super) fn expire(&mut self, now: Instant, out: &mut Output) {
        while self.members.own().map().next_deadline().is_some_and(|deadline| deadline <= now)
            && self.write(now, |own| own.expire_next(now), out)
        {}
        while let Some((_, owner)) =
            self.members.next_deadline().filter(|(deadline, _)| *deadline <= now)
        {
            let generation = self.members.get(owner).map_or(0, |member| member.generation());
            let expired = self
                .members
                .change(owner, |member| member.change_copy(|copy| copy.expire_next(now)));
            match expired.flatten() {
                Some(change) => out.events.push(event_of(owner, generation, change)),
                None => break,
            }
        }
    }

    /// The time of the next collection of tombstones. Collections are rare, because each makes
    /// copies that are further behind fetch the whole map. So all tombstones older than the grace
    /// period are dropped together, once in a grace period.
    pub(super) fn next_collection(&self) -> Option<Instant> {
        self.members.own().oldest_tombstone().map(|made| made + self.config.grace * 2)
    }
}

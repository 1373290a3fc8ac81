//! One member of a cluster, as a state machine that routes messages, deadlines and notices to its
//! components.
//!
//! Three methods do the work in the background. In a running node each is called by a thread of its
//! own, and in the simulator on virtual time:
//!
//! 1. [`Core::handle_datagram`] when a datagram has arrived;
//! 2. [`Core::gossip`] at [`Core::next_gossip`]: heartbeats, rumors, repeated requests;
//! 3. [`Core::detect`] at [`Core::next_detect`]: failures, TTLs, the grace period.
//!
//! The calls of the program, such as [`Core::set`], are in `calls`. All of them fill an [`Output`]:
//! its events are published in their order, and then its datagrams are sent.

mod address;
mod calls;

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::{Name, Peer};
use crate::protocol::admission::{Admission, Admitted};
use crate::protocol::anti_entropy::{self, AntiEntropy};
use crate::protocol::broadcast::{Broadcast, Item};
use crate::protocol::clock::AwakeClock;
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::{Isolation, Observers, RoundTripCheck, Suspicions};
use crate::protocol::join::{Answer, Joiner};
use crate::protocol::membership::{self, NameConflicts, Refutation, hearsay};
use crate::protocol::output::Output;
use crate::protocol::path::Sender;
use crate::protocol::ping::Pings;
use crate::protocol::state::{Members, OwnMap, Progress, Record, Status};
use crate::protocol::transfer::{Server, Transfers};
use crate::protocol::wire::{Message, Opened, Part, Retry, Rumor};
use crate::protocol::{listing, maps};
use crate::stats::Refusal;
use crate::value::{NAME_KEY, Value};
use crate::zone::Zone;

/// The most new members in one comparison that start rumors. If there are more, this node itself
/// has just joined.
const MAX_NEW: usize = 8;

/// One member of a cluster, without its surroundings.
#[derive(Debug)]
pub struct Core {
    cx: Context,
    clock: AwakeClock,
    admission: Admission,
    joiner: Joiner,
    refutation: Refutation,
    name_conflicts: NameConflicts,
    observers: Observers,
    suspicions: Suspicions,
    isolation: Isolation,
    round_trip_check: RoundTripCheck,
    broadcast: Broadcast,
    anti_entropy: AntiEntropy,
    transfers: Transfers,
    server: Server,
    pings: Pings,
    /// Holds a decrypted datagram.
    opened: Vec<u8>,
}

impl Core {
    /// Creates a node with the identity `me`, which starts at `now`. `unix_ms` is the wall clock in
    /// milliseconds since 1970. `seed` is that of the RNG.
    ///
    /// # Errors
    /// [`Error::Config`] if a setting is out of its range or `me` cannot be reached. Those of
    /// [`Core::set`] for an initial key.
    pub fn new(
        config: Config,
        me: Peer,
        now: Instant,
        unix_ms: u64,
        seed: u64,
    ) -> Result<Core, Error> {
        config.validate()?;
        if let Some(reason) = me.unreachable_because() {
            let problem = format!(
                "peers cannot reach this node at {me}: {reason}; set `advertise` to another address"
            );
            return Err(Error::Config { setting: "advertise", problem });
        }
        let mut rng = Rng::with_seed(seed);
        let own = OwnMap::new(membership::first_generation(unix_ms, &mut rng));
        let zone = config.zone.as_deref().and_then(Zone::new);
        let mut cx = Context::new(config, Members::new(me, zone, own), now, rng);
        cx.epoch_ms = unix_ms.saturating_sub(now.as_micros() / 1_000);
        let mut core = Core {
            clock: AwakeClock::new(now),
            admission: Admission::default(),
            joiner: Joiner::new(&mut cx),
            name_conflicts: NameConflicts::default(),
            refutation: Refutation::default(),
            observers: Observers::new(&mut cx),
            suspicions: Suspicions::default(),
            isolation: Isolation::default(),
            round_trip_check: RoundTripCheck::default(),
            broadcast: Broadcast::new(&mut cx),
            anti_entropy: AntiEntropy::default(),
            transfers: Transfers::default(),
            server: Server::default(),
            pings: Pings::default(),
            opened: Vec::new(),
            cx,
        };
        #[cfg(feature = "encryption")]
        core.set_keyring(core.cx.config.keyring.clone());
        if let Some(name) = core.cx.config.name.clone() {
            core.cx.members.set_name(me, Name::from(&*name));
            core.set_any(now, NAME_KEY, Value::encode(&name)?, None, &mut Output::new())?;
        }
        for (key, value) in core.cx.config.initial.clone() {
            core.set(now, &key, value, None, &mut Output::new())?;
        }
        Ok(core)
    }

    /// The time at which [`Core::gossip`] has something to do.
    pub fn next_gossip(&self) -> Instant {
        let heartbeat = (!self.has_left()).then(|| self.observers.next_heartbeat());
        let deadlines = [
            heartbeat,
            self.joiner.next_deadline(&self.cx).filter(|_| !self.has_left()),
            self.broadcast.next_deadline(self.cx.now),
            self.transfers.next_deadline(),
            self.server.next_deadline(),
        ];
        if self.is_leave_confirmed() { Instant::MAX } else { earliest(deadlines) }
    }

    /// Does the work that is due: heartbeats, joining, rumors, repeated requests. Call it at
    /// [`Core::next_gossip`]; an earlier or later call does no harm.
    pub fn gossip(&mut self, now: Instant, out: &mut Output) {
        self.step(now, out, |core| {
            let cx = &mut core.cx;
            if !core.broadcast.has_left() {
                core.joiner.handle_deadline(cx);
            }
            if now >= core.observers.next_heartbeat() && !core.broadcast.has_left() {
                core.observers.beat(cx);
                core.round_trip_check.handle_interval(cx);
                core.joiner.handle_interval(cx, core.observers.silent());
                listing::settle_names(cx);
                NameConflicts::handle_interval(cx);
                let substitute = if core.broadcast.has_broken_bridge() {
                    core.isolation.last_distant_sender()
                } else {
                    core.isolation.last_sender().filter(|_| core.broadcast.is_cut_off())
                };
                core.anti_entropy.handle_interval(cx, substitute);
                core.transfers.handle_interval(cx);
                core.server.handle_interval(cx);
            }
        });
    }

    /// The time at which [`Core::detect`] has something to do.
    pub fn next_detect(&self) -> Instant {
        let awake = earliest([self.observers.next_deadline(), self.next_failure()]);
        let check = (!self.has_left()).then(|| self.clock.when(awake));
        let forgotten = membership::next_forgotten(&self.cx).map(|(due, _)| due);
        earliest([check, forgotten, maps::next_deadline(&self.cx)])
    }

    /// Suspicions stand still while this node is isolated, because no refutation can reach it.
    fn next_failure(&self) -> Option<Instant> {
        match self.isolation.is_isolated() {
            true => self.isolation.next_deadline(),
            false => self.suspicions.next_deadline(),
        }
    }

    /// Whether [`Core::detect`] may report a peer now. If so, process all waiting datagrams before
    /// you call it: a heartbeat or a refutation may be among them.
    pub fn suspects(&mut self, now: Instant, out: &mut Output) -> bool {
        self.step(now, out, |core| {
            let is_due = core.next_failure().is_some_and(|due| due <= core.cx.awake);
            // An isolated node keeps probing, but reports nobody before its deadline.
            let may_report =
                !core.isolation.is_isolated() && core.observers.may_report(core.cx.awake);
            !core.has_left() && (is_due || may_report)
        })
    }

    /// Asks all silent peers again, because the system has dropped datagrams that arrived here.
    pub fn probe_again(&mut self) {
        if self.isolation.excuses_silence(&self.cx) {
            self.observers.probe_again();
            self.suspicions.ask_again();
        }
    }

    /// Does the work that is due: probes, failures, and the ends of TTLs and grace periods. Call it
    /// at [`Core::next_detect`]; an earlier or later call does no harm.
    pub fn detect(&mut self, now: Instant, out: &mut Output) {
        self.step(now, out, |core| {
            let cx = &mut core.cx;
            maps::expire(cx);
            membership::forget_old_peers(cx);
            if core.broadcast.has_left() {
                return;
            }
            core.observers.handle_deadline(cx, &mut core.isolation);
            if core.isolation.is_isolated() {
                return core.isolation.handle_deadline(cx);
            }
            // A new report must replace the suspicion that an earlier one has left behind.
            core.route_notices();
            let may_miss = |peer| core.broadcast.may_miss(now, peer);
            for peer in core.suspicions.handle_deadline(&mut core.cx, may_miss) {
                core.observers.failed(&mut core.cx, peer);
            }
        });
    }

    /// Processes a datagram that arrived from `from`.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut Output,
    ) {
        self.step(now, out, |core| {
            core.cx.stats.datagrams_received += 1;
            core.cx.stats.bytes_received += datagram.len() as u64;
            if core.cx.is_provisional {
                return;
            }
            let mut buffer = std::mem::take(&mut core.opened);
            let opened = Message::open(datagram, &core.cx.seal, &mut buffer);
            if let Err(reason) = opened.and_then(|opened| core.admit(from, &opened, datagram.len()))
            {
                core.cx.refuse(reason, from);
                core.joiner.refused(&core.cx, from, reason);
            }
            core.opened = buffer;
        });
    }

    fn admit(&mut self, from: SocketAddr, opened: &Opened<'_>, size: usize) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        let admitted = self.admission.admit(cx, from, opened, size, |cx| self.joiner.is_open(cx));
        if let (Err(Refusal::WrongCluster), Message::Retry(retry)) = (&admitted, &opened.message) {
            let cluster = opened.header.cluster.to_owned();
            self.joiner.answered(cx, retry.id, &Answer::OtherCluster(cluster));
        }
        let sender = match admitted? {
            Admitted::Message(sender) => sender,
            Admitted::FirstContact => {
                self.joiner.contacted();
                return Ok(());
            }
            Admitted::Echo(id) => {
                self.joiner.answered(cx, id, &Answer::Echo);
                return Ok(());
            }
        };
        if sender.peer == cx.me() {
            // Another node has the same address.
            let claim = Progress { generation: sender.generation, ..Progress::default() };
            self.refutation.check(cx, from, claim, Status::ALIVE);
            return Err(Refusal::OwnMessage);
        }
        if self.isolation.hear(cx, sender.peer) {
            self.observers.probe_again();
            self.suspicions.ask_again();
        }
        membership::free_memory(cx);
        let result = self.route_message(&sender, &opened.message);
        let members = &self.cx.members;
        if members.is_doubted(sender.peer)
            && members.of_generation(sender.peer, sender.generation).is_some()
        {
            self.cx.notify(Notice::SignOfLife(sender.peer));
        }
        if sender.is_stranger
            && let Some(contact) = self.cx.members.contact_mut(sender.peer)
        {
            // The message has added its sender as a peer.
            contact.token = contact.token.or(opened.header.token);
        }
        result
    }

    fn route_message(&mut self, sender: &Sender, message: &Message<'_>) -> Result<(), Refusal> {
        let (cx, peer, base) = (&mut self.cx, sender.peer, sender.generation);
        match message {
            Message::Heartbeat(heartbeat) => {
                if membership::heartbeat(cx, sender, heartbeat.status) {
                    self.observers.handle_heartbeat(cx, peer, heartbeat);
                    self.round_trip_check.handle_heartbeat(cx, peer, heartbeat);
                    self.name_conflicts.handle_heartbeat(cx, peer);
                    self.joiner.handle_heartbeat(cx, peer, heartbeat);
                    let is_busy = self.broadcast.is_busy(cx.now);
                    self.anti_entropy.handle_heartbeat(cx, peer, heartbeat.fingerprint, is_busy);
                }
            }
            Message::Probe(probe) => self.observers.handle_probe(cx, sender, probe.peer),
            Message::Report(report) => self.observers.handle_report(cx, sender, report),
            Message::Ping(ping) => self.pings.handle(cx, sender, *ping),
            Message::Rumor(rumor) => self.route_rumor(sender, rumor),
            Message::Records(message) => {
                let records: Vec<Record> = message.records(base).flatten().collect();
                self.route_records(sender, &records, false);
                membership::correct(&mut self.cx, sender, &records);
            }
            Message::Compare(compare) => {
                let mut records = Vec::new();
                for (_, part) in compare.parts(base).flatten() {
                    if let Part::Records(list) = part {
                        records.extend(list.flatten());
                    }
                }
                self.route_records(sender, &records, false);
                anti_entropy::answer(&mut self.cx, sender, compare, &records);
            }
            Message::Digest(message) => self.server.handle_digests(cx, sender, message),
            Message::Delta(message) => {
                self.transfers.handle_delta(cx, sender, message)?;
                self.route_notices();
                self.broadcast.skip(&self.cx, peer, message.deltas(base));
            }
            Message::Fetch(fetch) => self.server.handle_fetch(cx, sender, fetch, &self.transfers),
            Message::Piece(piece) => self.transfers.handle_piece(cx, sender, piece)?,
            Message::Retry(Retry { id })
                if self.joiner.answered(cx, *id, &Answer::Member(peer)) =>
            {
                self.anti_entropy.introduce(cx, &sender.path);
            }
            Message::Retry(Retry { id }) => {
                let repeated = self.transfers.handle_retry(cx, sender, *id);
                repeated.or_else(|_| self.anti_entropy.handle_retry(cx, sender, *id))?;
            }
        }
        Ok(())
    }

    fn route_rumor(&mut self, sender: &Sender, rumor: &Rumor<'_>) {
        let records: Vec<Record> = rumor.records(sender.generation).flatten().collect();
        self.route_records(sender, &records, true);
        let (source, cx) = (self.cx.source(sender), &mut self.cx);
        membership::correct(cx, sender, &records);
        for part in rumor.deltas(sender.generation).flatten() {
            // A part of the latest changes would move the copy past the snapshot that completes it.
            let is_partial = part.delta.to < part.delta.owner_version;
            let spoils_snapshot = is_partial && self.transfers.is_fetching_snapshot(part.owner);
            if part.owner == cx.me() {
                self.refutation.check_delta(cx, sender.from, &part);
            } else if !self.clock.is_resuming() && !spoils_snapshot {
                // After a pause, TTLs may have run out in the socket. The entries are fetched then.
                maps::apply(cx, &source, &part, Duration::ZERO, true);
            }
            self.transfers.fetch_entries(cx, part.owner, part.delta.owner_progress(), source, true);
        }
        self.route_notices();
        self.broadcast.handle_rumor(&mut self.cx, sender, rumor);
    }

    fn route_records(&mut self, sender: &Sender, records: &[Record], is_rumor: bool) {
        let cx = &mut self.cx;
        let unknown = records.iter().filter(|record| cx.members.get(record.peer).is_none());
        let are_recent = is_rumor || unknown.count() <= MAX_NEW;
        for record in records {
            if record.peer == cx.me() {
                self.refutation.check(cx, sender.from, record.progress, record.status);
                continue;
            }
            match membership::apply(cx, record) {
                Ok(true) if are_recent => cx.notify(Notice::RecordChanged(record.peer)),
                Ok(_) => {}
                Err(reason) => cx.refuse(reason, sender.from),
            }
            // After a pause, even first-hand news may have waited in the socket for hours.
            if !self.clock.is_resuming() {
                hearsay::weigh(cx, sender.peer, record, is_rumor);
            }
            self.anti_entropy.check_map(cx, sender, record, are_recent);
        }
    }

    fn route_notices(&mut self) {
        let cx = &mut self.cx;
        while let Some(notice) = cx.next_notice() {
            match notice {
                Notice::RecordChanged(peer) if hearsay::is_all_there_is(&cx.members, peer) => {}
                Notice::RecordChanged(peer) => self.broadcast.add(cx, Item::Record(peer)),
                Notice::MapChanged(owner, from) => self.broadcast.add(cx, Item::Map(owner, from)),
                Notice::StateChanged(peer) => {
                    self.observers.state_changed(cx, peer);
                    self.broadcast.state_changed(cx, peer);
                }
                Notice::Restarted(peer) => self.observers.restarted(cx, peer),
                Notice::Suspected(peer) => self.suspicions.begin(cx, peer),
                Notice::Returned(peer) => {
                    self.observers.refuted(cx, peer);
                    self.suspicions.refuted(cx);
                    self.anti_entropy.catch_up();
                }
                Notice::MissingEntries { owner, progress, source, is_recent } => {
                    self.transfers.fetch_entries(cx, owner, progress, source, is_recent);
                }
                Notice::MissingValues(owner, source) => {
                    self.transfers.fetch_values(cx, owner, source)
                }
                Notice::ValueArrived(owner) => self.server.value_arrived(cx, owner),
                Notice::MapArriving(peer) => membership::check_arrival(cx, peer),
                Notice::Compare(peer) => self.anti_entropy.reconnect(cx, peer),
                Notice::SignOfLife(_) if self.clock.is_resuming() => {}
                Notice::SignOfLife(peer) => hearsay::confirm(cx, peer),
            }
        }
    }

    /// Runs one call into the core. It checks for a pause first, and afterwards sends everything
    /// that has become due.
    fn step<R>(&mut self, now: Instant, out: &mut Output, call: impl FnOnce(&mut Core) -> R) -> R {
        self.enter(now, out);
        let result = call(self);
        self.finish(out);
        result
    }

    fn enter(&mut self, now: Instant, out: &mut Output) {
        let pause = self.clock.enter(now, self.next_gossip().min(self.next_detect()));
        std::mem::swap(&mut self.cx.out, out);
        (self.cx.now, self.cx.awake) = (now, self.clock.at(now));
        self.cx.stats.pauses += u64::from(pause.is_some());
        if let Some(pause) = pause.filter(|pause| *pause >= AwakeClock::LONG_PAUSE) {
            self.cx.out.paused(pause);
            self.transfers.resume();
            self.anti_entropy.catch_up();
            self.joiner.wait_again(now);
            self.observers.resume(self.cx.awake + AwakeClock::RESUMING);
            hearsay::doubt_unreported(&mut self.cx.members);
        }
    }

    fn finish(&mut self, out: &mut Output) {
        self.route_notices();
        let is_joining = self.joiner.needs_state(&self.cx.members);
        self.transfers.flush(&mut self.cx, is_joining);
        self.route_notices();
        self.server.flush(&mut self.cx);
        self.joiner.advance(&mut self.cx, |time| self.transfers.is_fetching_since(time));
        self.route_notices();
        if !self.clock.is_resuming() {
            self.observers.probe_doubted(&self.cx);
        }
        let is_behind = self.is_behind();
        let sent = self.cx.stats.bytes_sent;
        self.broadcast.flush(&mut self.cx, is_behind);
        self.server.count_rumors(&self.cx, self.cx.stats.bytes_sent - sent);
        std::mem::swap(&mut self.cx.out, out);
    }

    /// Whether changes are made faster than this node can fetch them or serve them.
    fn is_behind(&self) -> bool {
        self.transfers.is_behind(self.cx.now) || self.server.retry_after(self.cx.now).is_some()
    }
}

fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Instant {
    deadlines.into_iter().flatten().min().unwrap_or(Instant::MAX)
}

//! One member of a cluster, as a state machine that routes messages, deadlines and notices to its
//! components.
//!
//! Three methods do the background work. A running node calls each of them from a dedicated thread,
//! and the simulator calls them on virtual time:
//!
//! 1. [`Core::handle_datagram`] when a datagram has arrived;
//! 2. [`Core::gossip`] at [`Core::next_gossip`]: heartbeats, rumors, repeated requests;
//! 3. [`Core::detect`] at [`Core::next_detect`]: failures, TTLs, the grace period.
//!
//! The calls that the application makes, such as [`Core::set`], are in `calls`. Every call fills an
//! [`Output`]. The caller publishes its events in order, and then sends its datagrams.

mod address;
mod calls;
mod layers;
mod saving;
mod symptoms;
mod table;

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::error::Error;
use crate::instant::{AwakeInstant, Instant};
use crate::member::{MemberState, Name, PeerAddr};
use crate::protocol::admission::{Admission, Admitted};
use crate::protocol::clock::{AwakeClock, Limiter, Starvation};
use crate::protocol::context::output::Output;
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::failure_notices::FailureNotices;
use crate::protocol::detector::ping::Pings;
use crate::protocol::detector::{Isolation, Observers, RttCheck, Suspicions};
use crate::protocol::join::{Answer, Joiner};
use crate::protocol::layer::Layers;
use crate::protocol::logging::{debug, log_at};
use crate::protocol::membership::hearsay::{self, SentAs};
use crate::protocol::membership::{self, NameConflicts, Refutation};
use crate::protocol::membership::{maps, view};
use crate::protocol::path::{ReplyBudget, Sender, Tokens};
use crate::protocol::phase::Phase;
use crate::protocol::replication::anti_entropy::{self, AntiEntropy};
use crate::protocol::replication::broadcast::{Broadcast, Lag};
use crate::protocol::replication::departure_gossip;
use crate::protocol::replication::serve::Server;
use crate::protocol::replication::shared::{self, Receipts, Repair};
use crate::protocol::replication::transfer::Transfers;
use crate::protocol::saving::Saver;
use crate::protocol::state::{Members, OwnMap, Progress, Record, Status};
use crate::protocol::wire::{Compare, Heartbeat, Message, Opened, Part, Retry, Rumor};
use crate::stats::Refusal;
use crate::value::{NAME_KEY, SEED_KEY, Value};
use crate::zone::Zone;

/// Unknown members in a comparison are spread as rumors only if there are at most this many. Any
/// more, and it is this node that is new.
const MAX_NEW: usize = 8;
/// A throttled host pauses many times a second, which would crowd out the other debug lines.
const PAUSE_LOG_PERIOD: Duration = Duration::from_secs(10);

/// The protocol state of one member of a cluster. It does no I/O.
#[derive(Debug)]
pub struct Core {
    cx: Context,
    clock: AwakeClock,
    pause_logs: Limiter,
    starvation: Starvation,
    admission: Admission,
    joiner: Joiner,
    refutation: Refutation,
    name_conflicts: NameConflicts,
    observers: Observers,
    suspicions: Suspicions,
    isolation: Isolation,
    rtt_check: RttCheck,
    broadcast: Broadcast,
    anti_entropy: AntiEntropy,
    transfers: Transfers,
    server: Server,
    repair: Repair,
    receipts: Receipts,
    pings: Pings,
    failure_notices: FailureNotices,
    layers: Layers,
    /// `None` without a data directory.
    saver: Option<Box<Saver>>,
    /// Holds a decrypted datagram.
    opened: Vec<u8>,
}

impl Core {
    /// Creates a node with the address `me`, starting at `now`. `unix_ms` is the wall clock in
    /// milliseconds since 1970, and `seed` seeds the RNG.
    ///
    /// # Errors
    /// [`Error::Config`] if a setting is out of range or `me` is unreachable, and any error from
    /// [`Core::set`] for an initial key.
    pub fn new(
        config: Config,
        me: PeerAddr,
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
            starvation: Starvation::default(),
            pause_logs: Limiter::default(),
            admission: Admission::default(),
            joiner: Joiner::new(&mut cx),
            name_conflicts: NameConflicts::default(),
            refutation: Refutation::default(),
            observers: Observers::new(now, &cx.config, &cx.members, &mut cx.rng),
            suspicions: Suspicions::default(),
            isolation: Isolation::default(),
            rtt_check: RttCheck::default(),
            broadcast: Broadcast::new(&cx.config, &cx.members, &mut cx.rng),
            anti_entropy: AntiEntropy::default(),
            transfers: Transfers::default(),
            server: Server::default(),
            repair: Repair::default(),
            receipts: Receipts::default(),
            pings: Pings::default(),
            failure_notices: FailureNotices::default(),
            layers: Layers::default(),
            saver: None,
            opened: Vec::new(),
            cx,
        };
        #[cfg(feature = "encryption")]
        core.set_keyring(core.cx.config.keyring.clone());
        if let Some(name) = core.cx.config.name.clone() {
            core.cx.members.set_name(me, Name::from(&*name));
            core.set_any(now, NAME_KEY, Value::encode(&name)?, None, &mut Output::new())?;
        }
        if !core.config().has_seeds() && !core.has_joined(None) {
            core.set_any(now, SEED_KEY, Value::encode(&true)?, None, &mut Output::new())?;
        }
        for (key, value) in core.cx.config.initial.clone() {
            core.set(now, &key, value, None, &mut Output::new())?;
        }
        Ok(core)
    }

    /// Keys the address tokens. By default the secret comes from the RNG, whose other output is
    /// visible on the wire, so call this before using a real network.
    pub(crate) fn set_token_secret(&mut self, secret: [u64; 2]) {
        self.cx.tokens = Tokens::new(secret);
    }

    /// When [`Core::gossip`] next has work to do.
    pub fn next_gossip(&self) -> Instant {
        if self.is_leave_confirmed() {
            return Instant::MAX;
        }
        let next_send = earliest([
            self.broadcast.next_deadline(&self.cx),
            self.transfers.next_deadline(),
            self.server.next_deadline(),
        ]);
        if self.has_left() {
            return next_send;
        }
        earliest([
            Some(next_send),
            Some(self.observers.next_heartbeat()),
            self.joiner.next_deadline(),
            self.repair.next_deadline(),
            self.receipts.next_deadline(&self.cx.members),
        ])
    }

    /// Does the work that is due: heartbeats, joining, rumors, repeated requests. Call it at
    /// [`Core::next_gossip`]; an earlier or later call does no harm.
    pub fn gossip(&mut self, now: Instant, out: &mut Output) {
        self.step(now, out, |core| {
            if core.has_left() {
                return;
            }
            core.joiner.handle_deadline(&mut core.cx);
            if now >= core.observers.next_heartbeat() {
                core.handle_interval();
            }
        });
    }

    /// Does the work that is due once per interval.
    fn handle_interval(&mut self) {
        if self.is_overloaded() {
            self.broadcast.count_overloaded_interval(&mut self.cx);
        }
        let substitute = self.substitute_neighbor();
        let cx = &mut self.cx;
        self.observers.beat(cx);
        self.rtt_check.handle_interval(cx, self.observers.take_probed());
        let silent = if self.isolation.is_isolated() {
            cx.members.alive().to_vec()
        } else {
            self.observers.silent()
        };
        self.joiner.handle_interval(cx, silent);
        self.joiner.warn_of_limits(cx, self.repair.is_over_limit());
        view::settle_names(cx);
        NameConflicts::handle_interval(cx);
        departure_gossip::handle_interval(cx);
        self.failure_notices.handle_interval(cx);
        self.anti_entropy.handle_interval(cx, substitute);
        cx.path_states.handle_interval(cx.now, cx.config.interval);
        // A transfer that has been turned away leaves a path idle, although its link is still full.
        if self.transfers.next_deadline().is_none() {
            cx.forget_drained_queues();
        }
        self.broadcast.handle_interval(cx);
        self.transfers.handle_interval(cx);
        self.repair.handle_interval(cx);
        self.server.handle_interval(cx.now, &cx.config.limits);
        if let Some(saver) = &mut self.saver {
            saver.warn_if_stuck(cx.now, &mut cx.out);
        }
    }

    /// The peer to get changes from while the mesh isn't delivering them.
    fn substitute_neighbor(&self) -> Option<PeerAddr> {
        if self.broadcast.has_broken_bridge() {
            self.isolation.last_other_zone_sender()
        } else if self.broadcast.is_cut_off() {
            self.isolation.last_sender()
        } else {
            None
        }
    }

    /// When [`Core::detect`] next has work to do.
    pub fn next_detect(&self) -> Instant {
        let forgotten = membership::next_forgotten(&self.cx.members, self.cx.config.grace);
        let in_maps = maps::next_deadline(&self.cx.members, self.cx.config.grace);
        let in_table = self.cx.table.next_deadline();
        let next_expiry = earliest([forgotten.map(|(due, _)| due), in_maps, in_table]);
        if self.has_left() {
            return next_expiry;
        }
        earliest([
            Some(next_expiry),
            self.observers.next_deadline().map(|due| self.clock.when(due)),
            self.next_failure().map(|due| self.clock.when(due)),
            self.layers.next_deadline(),
        ])
    }

    /// Suspicions are frozen while this node is isolated, because no refutation can reach it.
    fn next_failure(&self) -> Option<AwakeInstant> {
        if self.isolation.is_isolated() {
            self.isolation.next_deadline()
        } else {
            self.suspicions.next_deadline()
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

    /// Probes all silent peers again, because the OS has dropped incoming datagrams.
    pub fn probe_again(&mut self) {
        if self.isolation.excuses_silence(self.cx.awake, self.cx.config.interval) {
            self.observers.probe_again();
            self.suspicions.ask_again();
        }
    }

    /// Sends probes, reports failures, and expires TTLs and grace periods. Call it at
    /// [`Core::next_detect`]; an earlier or later call does no harm.
    pub fn detect(&mut self, now: Instant, out: &mut Output) {
        self.step(now, out, |core| {
            let cx = &mut core.cx;
            maps::expire(cx);
            shared::expire(cx);
            membership::forget_old_peers(cx);
            if cx.phase == Phase::Announcing {
                return;
            }
            core.observers.handle_deadline(cx, &mut core.isolation);
            if core.isolation.is_isolated() {
                core.isolation.handle_deadline(cx);
                return;
            }
            // A new report must replace the suspicion that an earlier one has left behind.
            core.route_notices();
            let may_miss = |peer| core.broadcast.may_miss(now, peer);
            for unrefuted in core.suspicions.handle_deadline(&mut core.cx, may_miss) {
                core.observers.on_failed(&mut core.cx, unrefuted);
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
            let size = datagram.len();
            if core.cx.is_provisional() {
                log_at!(core.cx.out, Trace, Transport, "ignored {size} bytes from {from}");
                return;
            }
            let mut buffer = std::mem::take(&mut core.opened);
            core.cx.reply_budget = Some(ReplyBudget::new(from, size));
            let opened = Message::open(datagram, &core.cx.seal, &mut buffer);
            log_at!(
                core.cx.out,
                Trace,
                Transport,
                "received {} from {from}, {size} bytes",
                opened.as_ref().map_or_else(|reason| reason.as_str(), |it| it.message.name())
            );
            let result = opened.and_then(|opened| core.handle_opened(from, &opened, size));
            if let Err(reason) = result {
                core.cx.refuse(reason, from);
                core.joiner.on_refused(&core.cx, from, reason);
            }
            core.cx.reply_budget = None;
            core.opened = buffer;
        });
    }

    fn handle_opened(
        &mut self,
        from: SocketAddr,
        opened: &Opened<'_>,
        size: usize,
    ) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        let welcome = |cx: &Context| {
            self.joiner.welcomes(&cx.members, &opened.header).then(|| self.joiner.seed_to_lend())
        };
        match self.admission.admit(cx, from, opened, size, welcome) {
            Ok(Admitted::Message(sender)) => self.handle_admitted(&sender, opened),
            Ok(Admitted::FirstContact) => {
                self.joiner.on_contacted(cx, opened.header.sender);
                Ok(())
            }
            Ok(Admitted::Echo(id)) => {
                self.joiner.on_answered(cx, id, &Answer::Echo);
                Ok(())
            }
            Err(reason) => {
                match (reason, &opened.message) {
                    (Refusal::WrongCluster, Message::Retry(retry)) => {
                        let cluster = opened.header.cluster.to_owned();
                        self.joiner.on_answered(cx, retry.id, &Answer::OtherCluster(cluster));
                    }
                    (Refusal::WrongReceiver, Message::Heartbeat(_) | Message::Probe(_)) => {
                        self.joiner.mistaken_for_predecessor(cx, from);
                    }
                    _ => {}
                }
                Err(reason)
            }
        }
    }

    fn handle_admitted(&mut self, sender: &Sender, opened: &Opened<'_>) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        if sender.peer == cx.me() {
            // Another node has the same address.
            let claim = Progress { generation: sender.generation, ..Progress::default() };
            self.refutation.check(cx, sender.from, claim, Status::ALIVE);
            return Err(Refusal::OwnMessage);
        }
        cx.bursts.received.count(&opened.message, sender.size);
        let has_reconnected = self.isolation.handle_message(cx, sender, &opened.message);
        if has_reconnected {
            self.observers.probe_again();
            self.suspicions.ask_again();
        }
        membership::free_memory(cx);

        let result = self.route_message(sender, &opened.message);

        // The message may have added its sender as a peer, so the rest has to come after it.
        let cx = &mut self.cx;
        let is_known_generation =
            cx.members.of_generation(sender.peer, sender.generation).is_some();
        if is_known_generation {
            self.suspicions.hear(cx.awake, sender.peer);
            self.observers.hear(cx, sender.peer);
        }
        if is_known_generation && cx.members.is_doubted(sender.peer) {
            cx.notify(Notice::SignOfLife(sender.peer));
        }
        if sender.is_stranger
            && let Some(contact) = cx.members.contact_mut(sender.peer)
            && contact.token.is_none()
        {
            contact.token = opened.header.token;
        }
        result
    }

    fn route_message(&mut self, sender: &Sender, message: &Message<'_>) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        if let Some(leave_progress) = &mut cx.leave_progress {
            leave_progress.handle_message(cx.now, cx.members.me(), sender, message);
        }
        match message {
            Message::Heartbeat(heartbeat) => self.route_heartbeat(sender, heartbeat),
            Message::Probe(probe) => self.observers.handle_probe(cx, sender, probe.peer),
            Message::Report(report) => self.observers.handle_report(cx, sender, report),
            Message::Ping(ping) => {
                self.pings.handle(cx, sender, *ping);
                self.failure_notices.handle_ping(cx, sender, *ping);
                self.rtt_check.handle_ping(cx, sender.peer, *ping);
                self.broadcast.handle_ping(cx, sender, *ping);
            }
            // After a pause, their ages are wrong. They will be sent again.
            Message::Departures(_) if self.clock.is_resuming() => {}
            Message::Departures(message) => departure_gossip::handle(cx, sender, message),
            Message::Rumor(rumor) => self.route_rumor(sender, rumor),
            Message::Records(message) => {
                let records: Vec<Record> = message.records(sender.generation).flatten().collect();
                self.route_records(sender, &records, SentAs::Repair);
                membership::correct(&mut self.cx, sender, &records);
            }
            Message::Compare(compare) => self.route_comparison(sender, compare),
            Message::Digest(message) => self.server.handle_digests(cx, sender, message),
            Message::Delta(message) if self.repair.has_request(message.fragment.id) => {
                self.repair.handle_queued(cx, message.fragment.id)?;
            }
            Message::Delta(message) => {
                self.transfers.handle_delta(cx, sender, message)?;
                // Queue the changes for all neighbors first, so that the sender can be skipped.
                self.route_notices();
                self.broadcast.skip(
                    &self.cx.members,
                    sender.peer,
                    message.deltas(sender.generation),
                );
            }
            Message::Fetch(fetch) => self.server.handle_fetch(cx, sender, fetch, &self.transfers),
            Message::Piece(piece) if self.repair.has_request(piece.fragment.id) => {
                self.repair.handle_piece(cx, sender, piece)?;
            }
            Message::Piece(piece) => self.transfers.handle_piece(cx, sender, piece)?,
            Message::Retry(retry) => self.route_retry(sender, *retry)?,
            Message::Pull(pull) => {
                self.receipts.handle_pull(cx, sender.peer);
                self.server.handle_pull(cx, sender, pull);
            }
            Message::Handover(handover) => self.repair.handle_handover(cx, sender, *handover),
            Message::Receipt(receipt) => self.receipts.handle_receipt(cx, sender, *receipt),
        }
        Ok(())
    }

    fn route_heartbeat(&mut self, sender: &Sender, heartbeat: &Heartbeat) {
        let cx = &mut self.cx;
        let is_sign_of_life = membership::heartbeat(cx, sender, heartbeat.status);
        if !is_sign_of_life {
            return;
        }
        let peer = sender.peer;
        self.observers.handle_heartbeat(cx, peer, heartbeat);
        self.rtt_check.handle_heartbeat(cx, peer);
        self.name_conflicts.handle_heartbeat(cx, peer);
        self.joiner.handle_heartbeat(cx, peer, heartbeat);
        self.repair.handle_heartbeat(cx, sender, heartbeat, self.joiner.is_joining());
        self.receipts.handle_heartbeat(cx, sender, heartbeat.table_sum);
        let is_busy = self.broadcast.is_busy(cx.now);
        self.anti_entropy.handle_heartbeat(cx, peer, heartbeat.fingerprint, is_busy);
    }

    fn route_comparison(&mut self, sender: &Sender, compare: &Compare<'_>) {
        let mut records = Vec::new();
        for (_, part) in compare.parts(sender.generation).flatten() {
            if let Part::Records(list) = part {
                records.extend(list.flatten());
            }
        }
        self.route_records(sender, &records, SentAs::Repair);
        anti_entropy::answer(&mut self.cx, sender, compare, &records);
        self.repair.handle_introduction(&self.cx, sender, compare.table_sum);
    }

    /// Offers a retry to each component that sends requests, until one recognizes its ID.
    fn route_retry(&mut self, sender: &Sender, retry: Retry) -> Result<(), Refusal> {
        let Retry { id, seed } = retry;
        let cx = &mut self.cx;
        let was_first_contact = self.joiner.on_answered(cx, id, &Answer::Member(sender.peer));
        if was_first_contact {
            self.joiner.borrow_seed(cx.me(), sender.peer, seed);
            self.anti_entropy.introduce(cx, &sender.path);
            return Ok(());
        }
        if self.transfers.handle_retry(cx, sender, id).is_ok() {
            return Ok(());
        }
        if self.repair.has_request(id) {
            return self.repair.handle_retry(cx, sender, id);
        }
        self.anti_entropy.handle_retry(cx, sender, id)
    }

    fn route_rumor(&mut self, sender: &Sender, rumor: &Rumor<'_>) {
        let records: Vec<Record> = rumor.records(sender.generation).flatten().collect();
        self.route_records(sender, &records, SentAs::Rumor);
        let cx = &mut self.cx;
        let source = cx.source(sender);
        membership::correct(cx, sender, &records);
        // This counts even after a pause, because nobody else may be able to repeat it.
        if let Some(Ok(departure)) = rumor.departures(sender.generation).next()
            && departure.peer == sender.peer
            && departure.has_left
            && !sender.is_stranger
        {
            cx.departures.hear(cx.now, departure);
        }
        // A rumor carries changes that other members may not have yet.
        let is_recent = true;
        for part in rumor.deltas(sender.generation).flatten() {
            // A partial delta would move the copy past the snapshot that is meant to complete it.
            let is_partial = part.delta.to < part.delta.owner_version;
            let spoils_snapshot = is_partial && self.transfers.is_fetching_snapshot(part.owner);
            if part.owner == cx.me() {
                self.refutation.check_delta(cx, sender.from, &part);
            } else if !self.clock.is_resuming() && !spoils_snapshot {
                // This is skipped after a pause, because TTLs may have expired while the rumor sat
                // in the socket. The entries are fetched instead.
                maps::apply(cx, &source, &part, Duration::ZERO, is_recent);
            }
            let progress = part.delta.owner_progress();
            self.transfers.fetch_entries(cx, part.owner, progress, source, is_recent);
        }
        for item in rumor.shared().flatten() {
            self.repair.handle_item(cx, sender, &item, self.clock.is_resuming());
        }
        // Queue the changes for all neighbors first, so that the sender can be skipped.
        self.route_notices();
        self.broadcast.handle_rumor(&mut self.cx, sender, rumor);
    }

    fn route_records(&mut self, sender: &Sender, records: &[Record], sent_as: SentAs) {
        let cx = &mut self.cx;
        if sent_as == SentAs::Repair {
            anti_entropy::log_differences(cx, sender.peer, records);
        }
        let unknown = records.iter().filter(|record| cx.members.get(record.peer).is_none());
        let are_recent = sent_as == SentAs::Rumor || unknown.count() <= MAX_NEW;
        for record in records {
            if record.peer == cx.me() {
                self.refutation.check(cx, sender.from, record.progress, record.status);
                continue;
            }
            if hearsay::may_be_replay(&cx.members, sender, record, sent_as) {
                continue;
            }
            match membership::apply(cx, record) {
                Ok(is_new) if is_new && are_recent => cx.notify(Notice::RecordChanged(record.peer)),
                Ok(_) => {}
                Err(reason) => cx.refuse(reason, sender.from),
            }
            // After a pause, even first-hand news may have waited in the socket for hours.
            if !self.clock.is_resuming() {
                hearsay::weigh(cx, sender.peer, record, sent_as);
            }
            self.anti_entropy.check_map(cx, sender, record, are_recent);
        }
    }

    /// Delivers the queued notices, including any that they cause in turn.
    ///
    /// Components queue notices rather than calling each other. [`Core::finish`] delivers them at
    /// the end of every step, so none carry over to the next. Call this earlier only if the code
    /// that follows depends on their effects, and say why.
    fn route_notices(&mut self) {
        let cx = &mut self.cx;
        while let Some(notice) = cx.next_notice() {
            match notice {
                Notice::RecordChanged(peer) => {
                    if !hearsay::is_unconfirmed(&cx.members, peer) {
                        self.broadcast.add_record(cx, peer);
                    }
                }
                Notice::MapChanged(owner, from, urgency) => {
                    self.broadcast.add_map(cx, owner, from, urgency);
                }
                Notice::SharedChanged { key, source, urgency } => {
                    self.broadcast.add_shared(cx, key, source, urgency);
                }
                Notice::CaughtUp { peer, since, changes } => {
                    self.receipts.send(cx, &peer, since, changes);
                }
                Notice::LostTouch => self.joiner.search_again(),
                Notice::NeedsSuccessor => self.joiner.look_for_members(cx),
                Notice::StartedCluster => self.observers.announce_readiness(cx),
                Notice::StateChanged(peer) => {
                    self.observers.on_state_changed(cx, peer);
                    self.broadcast.on_state_changed(cx, peer);
                    if let Some(MemberState::Left | MemberState::Failed) = cx.members.state(peer) {
                        self.receipts.on_peer_gone(cx);
                    }
                }
                Notice::ReportedFailed { peer, generation } => {
                    self.failure_notices.add(peer, generation)
                }
                Notice::Restarted(peer) => {
                    self.observers.on_restarted(cx, peer);
                    self.receipts.on_peer_gone(cx);
                }
                Notice::Suspected(peer) => {
                    self.suspicions.begin(cx, peer, self.observers.relay_rtt(peer))
                }
                Notice::Returned(peer) => {
                    self.observers.on_refuted(cx.awake, &cx.members, peer);
                    self.suspicions.on_refuted(cx, peer);
                    self.anti_entropy.catch_up();
                    self.repair.catch_up(cx.now);
                }
                Notice::MissingEntries { owner, progress, source, is_recent } => {
                    self.transfers.fetch_entries(cx, owner, progress, source, is_recent);
                }
                Notice::MissingValues(owner, source) => {
                    self.transfers.fetch_values(cx.now, owner, source)
                }
                Notice::ValueArrived(owner) => self.server.on_value_arrived(cx, owner),
                Notice::MapArriving(peer) => membership::check_arrival(cx, peer),
                Notice::Compare(peer) => self.anti_entropy.reconnect(cx, peer),
                Notice::SignOfLife(peer) => {
                    // A datagram that has waited in the socket during a pause proves nothing.
                    if !self.clock.is_resuming() {
                        hearsay::confirm(cx, peer);
                    }
                }
            }
        }
    }

    /// Runs one call into the core. It checks for a pause first, and afterward sends everything
    /// that has become due.
    fn step<R>(&mut self, now: Instant, out: &mut Output, call: impl FnOnce(&mut Core) -> R) -> R {
        self.enter(now, out);
        let result = call(self);
        self.finish(out);
        result
    }

    /// Begins a step: borrows the caller's output, sets the clocks, and checks for a pause.
    fn enter(&mut self, now: Instant, out: &mut Output) {
        // Finding the next timer takes a tenth of a step, so a busy node skips it.
        let has_just_run = self.clock.has_just_run(now);
        let due = if has_just_run { now } else { self.next_gossip().min(self.next_detect()) };
        let pause = self.clock.enter(now, due);
        std::mem::swap(&mut self.cx.out, out);
        self.cx.now = now;
        self.cx.awake = self.clock.at(now);
        if let Some(pause) = pause {
            self.cx.stats.pauses += 1;
            if pause >= AwakeClock::LONG_PAUSE {
                self.resume(pause);
            } else if self.starvation.add(now, pause) {
                log_at!(
                    self.cx.out,
                    Warn,
                    Detector,
                    "timers were late by {:?} in all within a minute, so peers may report this \
                     node as failed; give it more CPU time",
                    Starvation::LIMIT
                );
            } else if self.pause_logs.allows(now, PAUSE_LOG_PERIOD, 1) {
                debug!(
                    self.cx,
                    Detector,
                    "a timer fired {pause:.1?} late, so this host may be short of CPU time (pauses \
                     so far: {})",
                    self.cx.stats.pauses
                );
            }
        }
    }

    /// Recovers from a long pause, during which this node may have missed anything.
    fn resume(&mut self, pause: Duration) {
        self.cx.out.on_paused(pause);
        self.transfers.resume(self.cx.now);
        self.repair.resume(self.cx.now);
        self.anti_entropy.catch_up();
        self.joiner.wait_again(self.cx.now);
        self.observers.resume(self.cx.awake + AwakeClock::RESUMING);
        hearsay::doubt_unreported(&mut self.cx.members);
    }

    /// Ends a step: lets each component send what has become due, and returns the caller's output.
    ///
    /// Each stage acts on the notices of the stages before it, so they are delivered in between.
    fn finish(&mut self, out: &mut Output) {
        // The call may have found entries or values to fetch.
        self.route_notices();
        let is_joining = self.joiner.needs_state(&self.cx.members);
        // The transfers that are waiting get the room that this frees, before the pulls continue.
        self.repair.handle_deadlines(&mut self.cx);
        self.transfers.flush(&mut self.cx, is_joining);
        if !self.has_left() {
            self.repair.flush(&mut self.cx);
            self.receipts.look_for_successor(&mut self.cx);
        }

        // A transfer may have delivered a large value that a peer or a join is waiting for.
        self.route_notices();
        self.server.flush(&mut self.cx);
        let now = self.cx.now;
        self.joiner.advance(&mut self.cx, |members, began, agreed| {
            self.transfers.is_fetching_since(members, agreed)
                || self.repair.holds_up_join(members, now, began, agreed)
        });

        // A join may have changed this node's generation, or the holder of a name.
        self.route_notices();
        if !self.has_left() {
            self.layers.update(&mut self.cx, self.failure_notices.last_event());
        }

        // The rest of this function passes all changes on, and causes no notices of its own.
        self.route_notices();
        if !self.clock.is_resuming() {
            self.observers.probe_doubted(self.cx.awake, &self.cx.members);
        }
        self.observers.apply_first_sample(&self.cx);
        let is_serving_late = self.server.retry_after(now).is_some();
        let sent = self.cx.stats.bytes_sent;
        let lag = |cx: &Context, peer| Lag {
            is_behind: is_serving_late || self.transfers.is_behind_for(cx, peer),
            is_behind_receiver: self.transfers.is_behind_on(now, peer),
            is_pulling: self.repair.has_enough_to_pull(peer),
        };
        self.broadcast.flush(&mut self.cx, &lag);
        self.server.count_rumors(&self.cx, self.cx.stats.bytes_sent - sent);
        if !self.has_left() {
            self.receipts.flush(&mut self.cx, |cx| self.broadcast.nearest_peer(cx));
        }
        self.cx.log_paths();
        debug_assert!(!self.cx.has_notices(), "a notice would carry over to the next step");
        std::mem::swap(&mut self.cx.out, out);
    }

    /// Whether changes are being made faster than this node can fetch, serve or forward them.
    fn is_overloaded(&self) -> bool {
        self.transfers.is_behind(self.cx.now) || self.check_not_overloaded(self.cx.now).is_err()
    }
}

fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Instant {
    deadlines.into_iter().flatten().min().unwrap_or(Instant::MAX)
}

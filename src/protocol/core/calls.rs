//! The calls that the application makes: writing its map, reading all maps, joining and leaving.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::{Config, seed_with_port};
use crate::error::Error;
use crate::instant::Instant;
#[cfg(feature = "encryption")]
use crate::keyring::{Keyring, SecretKeyInfo};
use crate::member::{Member, MemberState, PeerAddr};
use crate::protocol::context::incidents::History;
use crate::protocol::context::output::Output;
use crate::protocol::core::Core;
use crate::protocol::detector::ping::PingId;
use crate::protocol::join::{Answer, JoinId};
use crate::protocol::logging::log_at;
use crate::protocol::membership;
use crate::protocol::membership::maps;
use crate::protocol::phase::Phase;
use crate::protocol::state::{Map, Members, Record};
#[cfg(feature = "encryption")]
use crate::protocol::wire::Seal;
use crate::stats::Stats;
use crate::value::{RESERVED_PREFIX, Value};

impl Core {
    /// This node's advertised address.
    pub fn me(&self) -> PeerAddr {
        self.cx.me()
    }

    /// This node's generation: its start time in milliseconds since 1970, or a higher number if
    /// peers knew of a later generation.
    pub fn generation(&self) -> u64 {
        self.cx.generation()
    }

    /// Whether this node has left.
    pub fn has_left(&self) -> bool {
        self.cx.phase == Phase::Announcing
    }

    pub(crate) fn phase(&self) -> Phase {
        self.cx.phase
    }

    /// Moves on to a later phase of the leave. Returns `false` if the node has already reached it.
    pub(crate) fn enter_phase(&mut self, phase: Phase, out: &mut Output) -> bool {
        let old = self.cx.phase;
        if phase > old {
            self.cx.phase = phase;
            log_at!(out, Debug, Membership, "leaving: the phase changes from {old} to {phase}");
        }
        phase > old
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.cx.config
    }

    /// All members with their records and maps.
    pub fn members(&self) -> &Members {
        &self.cx.members
    }

    /// This node's counters, excluding any kept by the sockets and subscriptions.
    pub fn stats(&self) -> Stats {
        let members = self.members();
        let backlogs = [self.broadcast.backlog(), self.transfers.backlog(), self.server.backlog()];
        Stats {
            peers: members.len() - members.in_state(MemberState::Forgotten).len(),
            alive: self.peers().filter(|(_, state)| *state == MemberState::Alive).count(),
            own_keys: members.own().map().len(),
            shared_keys: self.table().size_without_routes().keys,
            shared_bytes: self.table().size_without_routes().bytes,
            shared_tombstones: self.table().tombstones(),
            shared_keys_withheld: self.withheld().len(),
            backlog: backlogs.into_iter().max().unwrap_or(0),
            save_failing: self.saver().is_some_and(|saver| saver.is_failing(self.cx.now)),
            overloaded: self.is_overloaded(),
            isolated: self.is_isolated(),
            ..self.cx.stats
        }
    }

    /// Whether this node hears from no member at all, or all its peers have failed.
    pub fn is_isolated(&self) -> bool {
        if self.members().alive().is_empty() {
            return !self.members().in_state(MemberState::Failed).is_empty();
        }
        self.isolation.is_isolated()
    }

    /// Says why other members may have newer shared keys, if this node can tell.
    pub(crate) fn stale_reason(&self) -> Option<String> {
        if self.cx.may_lack_state() {
            return Some("it hasn't received its cluster's keys yet".to_owned());
        }
        if self.peers().any(|(_, state)| state == MemberState::Alive) {
            return self.is_isolated().then(|| "it can reach none of its peers".to_owned());
        }
        if self.joiner.has_other_seeds(self.me()) {
            return Some("it can reach none of its seeds".to_owned());
        }
        // Peers that have left count too, because they may have come back out of reach.
        let mut peers = self.peers().map(|(peer, _)| peer);
        let peer = peers.next().or(self.joiner.former_peer())?;
        Some(match peers.count() {
            0 => format!("it is out of touch with {peer} (if that is gone for good, `forget` it)"),
            more => format!(
                "it is out of touch with {peer} and {more} more (`forget` those that are gone for \
                 good)"
            ),
        })
    }

    /// Handles the result of looking up a seed from [`Output::resolve`].
    pub fn on_seed_resolved(
        &mut self,
        now: Instant,
        name: &str,
        result: Result<&[SocketAddr], &str>,
        out: &mut Output,
    ) {
        if !self.has_left() {
            self.step(now, out, |core| core.joiner.on_resolved(&mut core.cx, name, result));
        }
    }

    /// Notes what the wall clock shows at `now`, because NTP may have stepped it since the start.
    pub(crate) fn set_wall_clock(&mut self, now: Instant, wall_ms: u64) {
        let unadjusted = self.cx.epoch_ms.saturating_add(now.as_micros() / 1_000);
        self.cx.clock_adjustment_ms = wall_ms.wrapping_sub(unadjusted).cast_signed();
    }

    /// The members that have failed or restarted in the last hour, with their counts.
    pub(crate) fn incidents(&self, now: Instant) -> impl Iterator<Item = &History> {
        self.cx.incidents.recent(now)
    }

    /// Notes that a datagram could not be sent, in case it went to a seed.
    pub(crate) fn on_send_failed(&mut self, to: SocketAddr, problem: String) {
        self.joiner.note_answer(to, &Answer::NotSent(problem));
    }

    /// Starts joining a cluster through these seeds. Call [`Core::end_join`] afterward.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid seed, and [`Error::Stopped`] after [`Core::leave`].
    pub(crate) fn begin_join(
        &mut self,
        now: Instant,
        seeds: &[String],
        out: &mut Output,
    ) -> Result<JoinId, Error> {
        let seeds = seeds.iter().map(|seed| seed_with_port(seed)).collect::<Result<_, _>>()?;
        self.unless_left(now, out, |core| core.joiner.begin(&mut core.cx, seeds))
    }

    /// Contacts an address once, like a seed.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid address, and [`Error::Stopped`] after [`Core::leave`].
    #[cfg(feature = "sim")]
    pub fn join(&mut self, now: Instant, addr: SocketAddr, out: &mut Output) -> Result<(), Error> {
        let id = self.begin_join(now, &[addr.to_string()], out)?;
        self.end_join(id);
        Ok(())
    }

    pub(crate) fn end_join(&mut self, id: JoinId) {
        self.joiner.end(id);
    }

    /// Whether a join is complete. `None` refers to the initial join through the configured seeds.
    pub(crate) fn has_joined(&self, id: Option<JoinId>) -> bool {
        self.joiner.is_done(id)
    }

    pub(crate) fn is_join_overdue(&self, now: Instant) -> bool {
        self.joiner.is_overdue(now)
    }

    /// An error that explains why a join isn't complete.
    pub(crate) fn not_joined(&self, id: Option<JoinId>) -> Error {
        let mut report = self.joiner.report(&self.cx, id);
        if self.repair.is_over_limit() {
            report += "; the shared keys exceed this node's `limits.total_bytes` (raise it)";
        }
        Error::NotJoined { problem: report }
    }

    /// Sends a ping to a peer. Call [`Core::end_ping`] afterward.
    ///
    /// # Errors
    /// [`Error::Stopped`] after [`Core::leave`].
    pub(crate) fn begin_ping(
        &mut self,
        now: Instant,
        peer: PeerAddr,
        out: &mut Output,
    ) -> Result<PingId, Error> {
        self.unless_left(now, out, |core| core.pings.begin(&mut core.cx, peer))
    }

    /// The round trip of a ping, once it has been answered.
    pub(crate) fn rtt(&self, id: PingId) -> Option<Duration> {
        self.pings.rtt(id)
    }

    /// Stops waiting for the answer to a ping, and returns its round trip if it has arrived.
    pub(crate) fn end_ping(&mut self, id: PingId) -> Option<Duration> {
        let rtt = self.rtt(id);
        self.pings.end(id);
        rtt
    }

    /// Sets one of this node's keys, optionally expiring at `deadline`. Returns the entry's
    /// version, which stays the same if the key already has this value and deadline.
    ///
    /// # Errors
    /// [`Error::ReservedKey`], [`Error::KeyTooLong`], [`Error::ValueTooLarge`], [`Error::MapFull`],
    /// and [`Error::Stopped`] after [`Core::leave`].
    pub fn set(
        &mut self,
        now: Instant,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        check_not_reserved(key)?;
        self.set_any(now, key, value, deadline, out)
    }

    /// Like [`Core::set`], but also accepts reserved keys.
    ///
    /// # Errors
    /// The same as [`Core::set`], except that reserved keys are allowed.
    pub fn set_any(
        &mut self,
        now: Instant,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        self.write(now, out, |core| maps::set(&mut core.cx, key, value, deadline))?
            .inspect_err(|error| self.log_refusal(now, key, error, out))
    }

    /// Like [`Core::set`], but fails if this node is overloaded.
    ///
    /// # Errors
    /// The same as [`Core::set`], plus [`Error::Overloaded`].
    pub fn try_set(
        &mut self,
        now: Instant,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        check_not_reserved(key)?;
        self.check_not_overloaded(now)
            .inspect_err(|error| self.log_refusal(now, key, error, out))?;
        self.set_any(now, key, value, deadline, out)
    }

    /// Returns [`Error::Overloaded`] if earlier changes are still waiting to be passed on.
    pub(crate) fn check_not_overloaded(&self, now: Instant) -> Result<(), Error> {
        match self.broadcast.retry_after(now).or(self.server.retry_after(now)) {
            Some(retry_after) => Err(Error::Overloaded { retry_after }),
            None => Ok(()),
        }
    }

    /// Deletes one of this node's keys. Returns the tombstone's version, or `None` if the key
    /// didn't exist.
    ///
    /// # Errors
    /// [`Error::ReservedKey`], and [`Error::Stopped`] after [`Core::leave`].
    pub fn delete(
        &mut self,
        now: Instant,
        key: &str,
        out: &mut Output,
    ) -> Result<Option<u64>, Error> {
        check_not_reserved(key)?;
        self.delete_any(now, key, out)
    }

    /// Like [`Core::delete`], but also accepts reserved keys.
    pub(crate) fn delete_any(
        &mut self,
        now: Instant,
        key: &str,
        out: &mut Output,
    ) -> Result<Option<u64>, Error> {
        self.write(now, out, |core| maps::delete(&mut core.cx, key))
    }

    /// Sets several keys, deleting any whose value is `None`. On error, nothing is changed.
    ///
    /// # Errors
    /// The same as [`Core::set`].
    pub fn set_many(
        &mut self,
        now: Instant,
        changes: BTreeMap<&str, Option<Value>>,
        out: &mut Output,
    ) -> Result<(), Error> {
        for key in changes.keys() {
            check_not_reserved(key)?;
        }
        let key = changes.keys().next().copied().unwrap_or_default();
        self.write(now, out, |core| maps::set_many(&mut core.cx, changes))?
            .inspect_err(|error| self.log_refusal(now, key, error, out))
    }

    /// Like [`Core::set_many`], but each member applies the changes atomically.
    ///
    /// # Errors
    /// The same as [`Core::set`], plus [`Error::UpdateTooLarge`].
    pub fn update(
        &mut self,
        now: Instant,
        changes: BTreeMap<&str, Option<Value>>,
        out: &mut Output,
    ) -> Result<(), Error> {
        for key in changes.keys() {
            check_not_reserved(key)?;
        }
        let key = changes.keys().next().copied().unwrap_or_default();
        self.write(now, out, |core| maps::update(&mut core.cx, changes))?
            .inspect_err(|error| self.log_refusal(now, key, error, out))
    }

    /// Makes the cluster forget a peer that has failed or left.
    ///
    /// # Errors
    /// [`Error::UnknownPeer`], or [`Error::StillAlive`] for a live peer or this node itself.
    pub fn forget(&mut self, now: Instant, peer: PeerAddr, out: &mut Output) -> Result<(), Error> {
        if peer == self.me() || self.members().is_alive(peer) {
            return Err(Error::StillAlive { name: self.members().name(peer) });
        }
        let was_remembered = self.joiner.forget(peer);
        let status = match self.members().get(peer) {
            Some(member) if member.state() != MemberState::Forgotten => member.status(),
            _ if was_remembered => return Ok(()),
            _ => return Err(Error::UnknownPeer { name: peer.into() }),
        };
        self.step(now, out, |core| {
            let cx = &mut core.cx;
            if cx.members.is_out_of_reach(peer) {
                // The other members may still reach the peer, so they aren't told.
                membership::report(cx, peer, MemberState::Forgotten, None);
            } else {
                membership::set_status(cx, peer, status.with(MemberState::Forgotten));
            }
        });
        Ok(())
    }

    /// Leaves the cluster. The node reports this to a few members at each [`Core::next_gossip`],
    /// until [`Core::is_leave_confirmed`].
    pub fn leave(&mut self, now: Instant, out: &mut Output) {
        self.cx.reserved_changes = None;
        if let Some(leave_progress) = &mut self.cx.leave_progress {
            leave_progress.await_answer(now);
        }
        self.enter_phase(Phase::Announcing, out);
        self.step(now, out, |core| core.broadcast.leave(now, &mut core.cx.members));
    }

    /// Whether the leave has received enough acks, several of which may come from the same peer.
    /// Those peers will tell the rest of the cluster.
    pub fn is_leave_confirmed(&self) -> bool {
        let mut listeners = self.members().alive().len();
        if self.members().is_empty() && self.anti_entropy.is_introduced() {
            // A node that has answered may already list this node. It has to learn of the leave,
            // or it would report a failure.
            listeners = 1;
        }
        self.broadcast.is_leave_confirmed(listeners)
    }

    /// The map of a peer or of this node. `None` if the member is unknown or forgotten.
    pub fn map(&self, peer: PeerAddr) -> Option<&Map> {
        self.members().map_to_serve(peer).map(|served| served.map)
    }

    /// A member's state as the application sees it. The member may be this node.
    pub fn listed_state(&self, peer: PeerAddr) -> Option<MemberState> {
        if peer == self.me() {
            return Some(self.members().own_record().status.state());
        }
        Some(self.members().get(peer)?.listed_state())
    }

    /// Detailed information about a member, which may be this node.
    pub fn peer(&self, now: Instant, peer: PeerAddr) -> Option<Member> {
        let Record { progress, status, software, zone, .. } = self.members().record(peer)?;
        let member = self.members().get(peer);
        let state = member.map_or(status.state(), |member| member.listed_state());
        if state == MemberState::Forgotten {
            return None;
        }
        let awake = self.clock.at(now);
        let is_in_doubt =
            member.is_some_and(|member| member.is_suspected() || self.isolation.is_isolated());
        let indirect = self.observers.is_indirect(peer);
        let has_path = self.members().is_alive(peer) && !indirect;
        Some(Member {
            peer,
            name: self.members().name(peer),
            zone: zone.map(|zone| zone.as_str().to_owned()),
            generation: progress.generation,
            is_self: member.is_none(),
            state,
            suspected: state == MemberState::Alive && is_in_doubt,
            duplicate: self.members().is_duplicate(peer),
            since: now - member.map_or(self.joiner.started(), |member| member.since()),
            last_heartbeat: self.last_heartbeat(now, peer),
            phi: self.observers.phi(awake, peer),
            path: self.cx.path_state(peer).stats(now).filter(|_| has_path),
            indirect,
            version: progress.max_version,
            keys: self.map(peer).map_or(0, |map| map.listed_len(now)),
            bytes_sent: member.map_or(0, |member| member.contact.bytes_sent),
            bytes_received: member.map_or(0, |member| member.contact.bytes_received),
            software: software.to_string(),
            protocol_min: software.protocols[0],
            protocol_max: software.protocols[1],
        })
    }

    /// The time since a peer's last heartbeat, if this node observes it.
    pub fn last_heartbeat(&self, now: Instant, peer: PeerAddr) -> Option<Duration> {
        self.observers.last_heartbeat(peer).map(|at| self.clock.at(now) - at)
    }

    /// All peers with their states, in address order.
    pub fn peers(&self) -> impl Iterator<Item = (PeerAddr, MemberState)> + '_ {
        let peers = self.members().iter().map(|(peer, member)| (peer, member.listed_state()));
        peers.filter(|(_, state)| *state != MemberState::Forgotten)
    }

    /// Runs a [step](Core::step) that writes, or returns [`Error::Stopped`] once the handover has
    /// begun. Every further write would prolong it.
    pub(super) fn write<R>(
        &mut self,
        now: Instant,
        out: &mut Output,
        call: impl FnOnce(&mut Core) -> R,
    ) -> Result<R, Error> {
        if self.cx.phase >= Phase::HandingOver {
            return Err(Error::Stopped);
        }
        Ok(self.step(now, out, call))
    }

    /// Runs a [step](Core::step), or returns [`Error::Stopped`] if this node has left.
    pub(super) fn unless_left<R>(
        &mut self,
        now: Instant,
        out: &mut Output,
        call: impl FnOnce(&mut Core) -> R,
    ) -> Result<R, Error> {
        if self.has_left() {
            return Err(Error::Stopped);
        }
        Ok(self.step(now, out, call))
    }
}

#[cfg(feature = "encryption")]
impl Core {
    /// The keyring. `None` without encryption.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.cx.config.keyring.as_ref()
    }

    /// Replaces the keyring. `None` turns encryption off.
    pub fn set_keyring(&mut self, keyring: Option<Keyring>) {
        let seal = match &keyring {
            Some(keyring) => Seal::new(keyring, &self.cx.config.cluster),
            None => Seal::NONE,
        };
        self.admission.set_keyring(keyring.as_ref());
        // Allocate the buffer now, so that forged datagrams cannot cause allocations.
        self.opened.reserve(self.cx.config.max_datagram);
        self.cx.seal = seal.into();
        self.cx.config.keyring = keyring;
    }

    /// Calls [`Core::set_keyring`] and logs the change.
    pub(crate) fn change_keyring(&mut self, keyring: Option<Keyring>, out: &mut Output) {
        self.set_keyring(keyring);
        match self.keyring() {
            None => log_at!(out, Info, Transport, "the keyring was removed: encryption is off"),
            Some(keyring) => {
                log_at!(out, Info, Transport, "the keyring has changed: {}", keyring.summary());
            }
        }
    }

    /// The encryption keys and their counters, starting with the primary key.
    pub fn secret_keys(&self) -> impl Iterator<Item = SecretKeyInfo> + '_ {
        self.admission.secret_keys()
    }
}

fn check_not_reserved(key: &str) -> Result<(), Error> {
    if key.starts_with(RESERVED_PREFIX) {
        return Err(Error::ReservedKey { key: key.to_owned(), prefix: RESERVED_PREFIX });
    }
    Ok(())
}

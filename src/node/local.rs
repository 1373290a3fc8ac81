//! The calls of the program: writing the map, reading all maps, leaving.

use std::net::SocketAddr;
use std::time::Duration;

use crate::error::Error;
use crate::instant::Instant;
use crate::node::{Core, Leaving, Output};
use crate::peer::{Peer, PeerInfo, PeerState};
use crate::protocol::state::{Map, Record, Status};
use crate::value::{Key, RESERVED_PREFIX, Value};

/// The bytes that flow control adds for each write, about as many as in a datagram.
const WRITE_OVERHEAD: usize = 16;
/// The time over which the rate of writes is averaged.
const RATE_WINDOW_SECONDS: f64 = 10.0;
/// The size of the token bucket: after a pause, a writer may write as much at once as is permitted
/// in this time.
const BURST_SECONDS: f64 = 1.0;
/// A node that leaves may stop after this many confirmations.
const CONFIRMATIONS: usize = 3;
/// The number of members that are informed first when a node leaves. It is large because many nodes
/// may leave together.
const FIRST_LISTENERS: usize = 16;

/// The rate at which this node wants to write, as a decaying average, and a token bucket that
/// limits [`Core::try_set`].
#[derive(Debug)]
pub(super) struct WriteRate {
    recent: f64,
    tokens: f64,
    last: Instant,
}

impl WriteRate {
    pub(super) fn new(now: Instant) -> Self {
        WriteRate { recent: 0.0, tokens: 0.0, last: now }
    }

    /// The wanted rate in bytes per second.
    pub(super) fn get(&self, now: Instant) -> f64 {
        let elapsed = (now - self.last).as_secs_f64();
        self.recent * libm::exp(-elapsed / RATE_WINDOW_SECONDS) / RATE_WINDOW_SECONDS
    }

    fn pass(&mut self, now: Instant, permitted: f64) {
        let elapsed = (now - self.last).as_secs_f64();
        self.recent = self.get(now) * RATE_WINDOW_SECONDS;
        self.tokens = (self.tokens + elapsed * permitted).min(permitted * BURST_SECONDS);
        self.last = self.last.max(now);
    }

    fn wrote(&mut self, now: Instant, bytes: usize, permitted: f64) {
        self.pass(now, permitted);
        self.recent += bytes as f64;
        // `set` ignores the limit. Its effect on later calls of `try_set` is bounded.
        self.tokens = (self.tokens - bytes as f64).max(-permitted * BURST_SECONDS);
    }

    /// The time until this many bytes may be written. `None` if they may be written now. A write
    /// that is larger than the bucket has to wait until the bucket is full.
    fn wait(&mut self, now: Instant, bytes: usize, permitted: f64) -> Option<Duration> {
        self.pass(now, permitted);
        let needed = (bytes as f64).min(permitted * BURST_SECONDS);
        if self.tokens >= needed {
            return None;
        }
        // Flow control shares rates by the wanted rate, so a refused write has to raise it. Further
        // attempts do not raise it again.
        self.recent = self.recent.max((permitted + needed) * RATE_WINDOW_SECONDS);
        Some(Duration::from_secs_f64((needed - self.tokens) / permitted))
    }
}

impl Core {
    /// Sets a key of this node, until `deadline` if there is one. Returns its version, which stays
    /// the same if the key already has this value.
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

    /// [`Core::set`] for all keys, reserved ones included.
    pub(crate) fn set_any(
        &mut self,
        now: Instant,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        self.enter(now, out);
        self.expire(now, out);
        self.check_entry(key, &value)?;
        // Tombstones may take as much space as the keys. The oldest are dropped early if there are
        // more. Members that have not received them then fetch the whole map.
        while self.is_full_of_tombstones(key, &value)
            && self.members.change_own(|own| own.collect_half())
        {}
        let (key, bytes): (Key, usize) = (key.into(), cost(key, &value));
        if self.write(now, |own| own.set(&key, value, deadline), out) {
            self.write_rate.wrote(now, bytes, self.flow.permitted());
        }
        let version = self.members.own().map().get(&key).map_or(0, |entry| entry.version);
        // The deadline may have passed already.
        self.expire(now, out);
        self.finish(now, out);
        Ok(version)
    }

    /// [`Core::set`], unless that would exceed the rate that flow control permits.
    ///
    /// # Errors
    /// Those of [`Core::set`], and [`Error::RateExceeded`].
    pub fn try_set(
        &mut self,
        now: Instant,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
        out: &mut Output,
    ) -> Result<u64, Error> {
        check_not_reserved(key)?;
        let permitted = self.flow.permitted();
        if let Some(retry_after) = self.write_rate.wait(now, cost(key, &value), permitted) {
            return Err(Error::RateExceeded { permitted, retry_after });
        }
        self.set(now, key, value, deadline, out)
    }

    /// Deletes a key of this node. Returns the version of the deletion, and `None` if there was no
    /// such key.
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

    /// [`Core::delete`] for all keys, reserved ones included.
    pub(crate) fn delete_any(
        &mut self,
        now: Instant,
        key: &str,
        out: &mut Output,
    ) -> Result<Option<u64>, Error> {
        self.enter(now, out);
        if self.has_left() {
            return Err(Error::Stopped);
        }
        self.expire(now, out);
        let is_deleted = self.write(now, |own| own.delete(now, key), out);
        if is_deleted {
            self.write_rate.wrote(now, key.len() + WRITE_OVERHEAD, self.flow.permitted());
        }
        self.finish(now, out);
        Ok(is_deleted.then(|| self.members.own().progress().max_version))
    }

    /// Contacts an address like a seed. Addresses that no member can have are ignored.
    ///
    /// # Errors
    /// [`Error::Stopped`] after [`Core::leave`].
    pub fn contact(
        &mut self,
        now: Instant,
        addr: SocketAddr,
        out: &mut Output,
    ) -> Result<(), Error> {
        self.enter(now, out);
        if self.has_left() {
            return Err(Error::Stopped);
        }
        if Peer::from(addr).unreachable_because().is_none() {
            self.meet(now, addr, out);
        }
        self.finish(now, out);
        Ok(())
    }

    /// Removes a peer that is not alive, on all members.
    ///
    /// # Errors
    /// [`Error::UnknownPeer`], and [`Error::StillAlive`], also for this node itself.
    pub fn forget(&mut self, now: Instant, peer: Peer, out: &mut Output) -> Result<(), Error> {
        self.enter(now, out);
        if peer == self.me() {
            return Err(Error::StillAlive(peer));
        }
        let known = self.members.get(peer).map(|member| (member.state(), member.status()));
        match known {
            None | Some((PeerState::Forgotten, _)) => return Err(Error::UnknownPeer(peer)),
            Some((PeerState::Alive, _)) => return Err(Error::StillAlive(peer)),
            // Only this node regards the peer as failed, because it is isolated.
            Some((_, status)) if status.state() == PeerState::Alive => {
                self.forget_here(now, peer, out);
            }
            Some((_, status)) => {
                self.set_status(now, peer, status.with(PeerState::Forgotten), None, out);
            }
        }
        self.finish(now, out);
        Ok(())
    }

    /// Leaves the cluster. The node reports this to a few members at each [`Core::next_gossip`],
    /// until [`Core::is_leave_confirmed`].
    pub fn leave(&mut self, now: Instant, out: &mut Output) {
        self.enter(now, out);
        if self.has_left() {
            return;
        }
        let status = self.members.own_record().status;
        self.members.set_own_status(Status::new(status.incarnation(), PeerState::Left));
        self.leaving = Some(Leaving::default());
        self.announce_leave(now, FIRST_LISTENERS, out);
        self.finish(now, out);
    }

    /// Whether enough confirmations have arrived that this node leaves. The members that sent them
    /// inform the others. Several may come from the same member.
    pub fn is_leave_confirmed(&self) -> bool {
        let listeners = match self.members.is_empty() {
            // A node that has answered may list this node already. It has to learn that this node
            // leaves, or it would report a failure.
            true => usize::from(self.is_introduced),
            false => self.members.alive().len(),
        };
        self.leaving
            .as_ref()
            .is_some_and(|leaving| leaving.confirmed >= CONFIRMATIONS.min(listeners))
    }

    /// The map of a member, which may be this node. `None` for an unknown one.
    pub fn map(&self, peer: Peer) -> Option<&Map> {
        if peer == self.me() {
            return Some(self.members.own().map());
        }
        self.members
            .get(peer)
            .filter(|member| member.state() != PeerState::Forgotten)
            .map(|member| member.map())
    }

    /// The state of a member with details. The member may be this node.
    pub fn peer(&self, now: Instant, peer: Peer) -> Option<PeerInfo> {
        let Record { progress, status, software, .. } = self.members.record(peer)?;
        let member = self.members.get(peer);
        let state = member.map_or(status.state(), |member| member.state());
        if state == PeerState::Forgotten {
            return None;
        }
        let awake = self.clock.at(now);
        Some(PeerInfo {
            peer,
            generation: progress.generation,
            state,
            since: now - member.map_or(self.started, |member| member.since()),
            last_heartbeat: self.last_heartbeat(now, peer),
            phi: self.watchers.phi(awake, peer),
            version: progress.max_version,
            keys: self.map(peer).map_or(0, |map| map.listed_len(now)),
            bytes_sent: member.map_or(0, |member| member.contact.bytes_sent),
            bytes_received: member.map_or(0, |member| member.contact.bytes_received),
            software: software.to_string(),
        })
    }

    /// The time since the last heartbeat of a peer, if this node watches it.
    pub fn last_heartbeat(&self, now: Instant, peer: Peer) -> Option<Duration> {
        self.watchers.last_heartbeat(peer).map(|(_, at)| self.clock.at(now) - at)
    }

    /// All peers with their states, in the order of their addresses.
    pub fn peers(&self) -> impl Iterator<Item = (Peer, PeerState)> + '_ {
        let peers = self.members.iter().map(|(peer, member)| (peer, member.state()));
        peers.filter(|(_, state)| *state != PeerState::Forgotten)
    }

    /// Checks an entry against the limits, alone and together with the map.
    pub(super) fn check_entry(&self, key: &str, value: &Value) -> Result<(), Error> {
        if self.has_left() {
            return Err(Error::Stopped);
        }
        let limits = &self.config.limits;
        if key.len() > limits.key_bytes {
            return Err(Error::KeyTooLong { len: key.len(), limit: limits.key_bytes });
        }
        let len = value.as_bytes().len();
        if len > limits.value_bytes {
            return Err(Error::ValueTooLarge { len, limit: limits.value_bytes });
        }
        let map = self.members.own().map();
        let (keys, bytes) = map.live_size_with(key, len);
        if keys > limits.keys || bytes > limits.map_bytes {
            let (keys, bytes) = map.live_size();
            return Err(Error::MapFull { keys, bytes });
        }
        Ok(())
    }

    fn is_full_of_tombstones(&self, key: &str, value: &Value) -> bool {
        let map = self.members.own().map();
        let (keys, bytes) = map.size_with(key, map.get(key), value.as_bytes().len());
        keys > 2 * self.config.limits.keys || bytes > 2 * self.config.limits.map_bytes
    }
}

pub(super) fn check_not_reserved(key: &str) -> Result<(), Error> {
    if key.starts_with(RESERVED_PREFIX) {
        return Err(Error::ReservedKey { key: key.to_owned(), prefix: RESERVED_PREFIX });
    }
    Ok(())
}

fn cost(key: &str, value: &Value) -> usize {
    key.len() + value.as_bytes().len() + WRITE_OVERHEAD
}

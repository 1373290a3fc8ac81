//! Access to the engine's nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;

use crate::error::Error;
use crate::event::{Event, EventFilter};
use crate::instant::Instant;
use crate::member::{Member, MemberState, PeerAddr};
use crate::node::entry::Entry;
use crate::protocol::{Core, Output};
use crate::runtime::subscription::{Subscribers, Subscription};
use crate::sim::{Cause, Engine};
use crate::value::Value;

impl Engine {
    /// Sets a key on a node and returns the value's version.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::set`](crate::node::Node::set).
    pub fn set<T: Serialize + ?Sized>(
        &mut self,
        at: PeerAddr,
        key: &str,
        value: &T,
    ) -> Result<u64, Error> {
        let value = Value::encode(value)?;
        self.act(at, |core, now, out| core.set(now, key, value, None, out))?
    }

    /// Sets a key on a node, with a TTL.
    ///
    /// # Errors
    /// Returns the same errors as [`Engine::set`].
    pub fn set_with_ttl<T: Serialize + ?Sized>(
        &mut self,
        at: PeerAddr,
        key: &str,
        value: &T,
        ttl: Duration,
    ) -> Result<u64, Error> {
        let value = Value::encode(value)?;
        self.act(at, |core, now, out| core.set(now, key, value, Some(now + ttl), out))?
    }

    /// Deletes a key on a node.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::delete`](crate::node::Node::delete).
    pub fn delete(&mut self, at: PeerAddr, key: &str) -> Result<Option<u64>, Error> {
        self.act(at, |core, now, out| core.delete(now, key, out))?
    }

    /// Removes a peer, as [`Node::forget`](crate::node::Node::forget) does.
    ///
    /// # Errors
    /// Returns the same errors as `Node::forget`.
    pub fn forget(&mut self, at: PeerAddr, peer: PeerAddr) -> Result<(), Error> {
        self.act(at, |core, now, out| core.forget(now, peer, out))?
    }

    /// Tells a running node to join through `seeds`, without waiting for the result.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid seed, and [`Error::Stopped`] if the node is not running.
    pub fn begin_join(&mut self, at: PeerAddr, seeds: &[String]) -> Result<(), Error> {
        self.act(at, |core, now, out| core.begin_join(now, seeds, out))??;
        Ok(())
    }

    /// Makes a node leave the cluster. Call [`Engine::crash`] afterward to stop its process.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node is not running.
    pub fn leave(&mut self, peer: PeerAddr) -> Result<(), Error> {
        self.act(peer, |core, now, out| core.leave(now, out))?;
        self.trace.line(self.now, peer, "leave");
        Ok(())
    }

    /// Calls `call` with a node's core and its local time.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node is paused or not running.
    pub fn act<R>(
        &mut self,
        at: PeerAddr,
        call: impl FnOnce(&mut Core, Instant, &mut Output) -> R,
    ) -> Result<R, Error> {
        if self.is_paused(at) {
            return Err(Error::Stopped);
        }
        self.steps += 1;
        self.call(at, Cause::Call, call).ok_or(Error::Stopped)
    }

    /// Delivers a datagram to a node immediately and returns the datagrams that it sends in
    /// response.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node is not running.
    pub fn inject(
        &mut self,
        at: PeerAddr,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Result<Vec<(SocketAddr, Vec<u8>)>, Error> {
        self.trace.datagram(self.now, at, from, datagram);
        let tap = self.tap.replace(Vec::new());
        let cause = Cause::Datagram(from);
        let delivered =
            self.call(at, cause, |core, now, out| core.handle_datagram(now, from, datagram, out));
        let sent = std::mem::replace(&mut self.tap, tap).unwrap_or_default();
        if let Some(tap) = &mut self.tap {
            tap.extend(sent.iter().cloned());
        }
        delivered.ok_or(Error::Stopped)?;
        Ok(sent.into_iter().map(|(_, to, bytes)| (to, bytes)).collect())
    }

    /// Subscribes to a node's events, or returns `None` if it isn't running.
    pub fn subscribe(&mut self, at: PeerAddr, filter: EventFilter) -> Option<Subscription> {
        let host = self.hosts.get(&at)?;
        Some(Subscribers::subscribe_to(&host.subscribers, host.core.as_ref()?, filter))
    }

    /// Returns the members and their maps, as a node sees them now. `None` if the node is not
    /// running.
    pub fn snapshot(&self, at: PeerAddr) -> Option<Snapshot> {
        let host = self.hosts.get(&at)?;
        Some(Snapshot::of(host.core.as_ref()?, host.clock.at(self.now)))
    }

    /// Returns `owner`'s value for `key` as JSON, as seen by the node `at`.
    pub fn get(&self, at: PeerAddr, owner: PeerAddr, key: &str) -> Option<String> {
        let entry = self.core(at)?.map(owner)?.get(key)?;
        let value = entry.readable(self.local(at)?)?;
        Some(value.to_string())
    }

    /// Returns the state of a peer, as the node `at` sees it.
    pub fn state(&self, at: PeerAddr, peer: PeerAddr) -> Option<MemberState> {
        self.core(at)?.peers().find(|(other, _)| *other == peer).map(|(_, state)| state)
    }

    /// Returns the peers that the node `at` lists in this state.
    pub fn listed(&self, at: PeerAddr, state: MemberState) -> Vec<PeerAddr> {
        let peers = self.core(at).into_iter().flat_map(Core::peers);
        peers.filter(|(_, other)| *other == state).map(|(peer, _)| peer).collect()
    }

    /// Returns a node's core, or `None` if it isn't running.
    pub fn core(&self, at: PeerAddr) -> Option<&Core> {
        self.hosts.get(&at)?.core.as_ref()
    }

    /// Whether a node is running and has joined its cluster.
    pub fn is_ready(&self, at: PeerAddr) -> bool {
        self.core(at).is_some_and(|core| core.has_joined(None))
    }

    /// Returns the running nodes, including any that are paused or have left.
    pub fn running(&self) -> Vec<PeerAddr> {
        self.hosts.iter().filter(|(_, host)| host.core.is_some()).map(|(peer, _)| *peer).collect()
    }

    /// Whether a node is paused or its machine is asleep.
    pub fn is_paused(&self, at: PeerAddr) -> bool {
        self.hosts.get(&at).is_some_and(|host| host.paused.is_some())
    }

    /// Returns the nodes that have had events or finished a join since the last call.
    pub fn take_nodes_with_news(&mut self) -> BTreeSet<PeerAddr> {
        std::mem::take(&mut self.with_news)
    }

    /// Returns the time on a node's clock.
    pub fn local(&self, at: PeerAddr) -> Option<Instant> {
        Some(self.hosts.get(&at)?.clock.at(self.now))
    }

    /// Returns a node's events since the last [`Engine::take_events`], with the simulator's time.
    pub fn events(&self, at: PeerAddr) -> &[(Instant, Event)] {
        self.hosts.get(&at).map_or(&[], |host| &host.events)
    }

    /// Returns and removes a node's events.
    pub fn take_events(&mut self, at: PeerAddr) -> Vec<(Instant, Event)> {
        self.hosts.get_mut(&at).map(|host| std::mem::take(&mut host.events)).unwrap_or_default()
    }
}

/// The members and their maps, as one node sees them at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Snapshot {
    /// All members, the node itself included.
    pub peers: BTreeMap<PeerAddr, PeerSnapshot>,
}

impl Snapshot {
    /// Copies the state of a node at `now` on its clock.
    fn of(core: &Core, now: Instant) -> Snapshot {
        let members = core.peers().map(|(peer, _)| peer).chain([core.me()]);
        let mut peers = BTreeMap::new();
        for peer in members {
            let Some(map) = core.map(peer) else { continue };
            let Some(info) = core.peer(now, peer) else { continue };
            let entries = map
                .readable("", now)
                .map(|entry| Entry::new(peer, core.members().name(peer), now, entry))
                .collect();
            peers.insert(peer, PeerSnapshot { info, entries });
        }
        Snapshot { peers }
    }

    /// Returns the value of a member's key.
    pub fn get(&self, peer: PeerAddr, key: &str) -> Option<&Value> {
        let entries = &self.peers.get(&peer)?.entries;
        let index = entries.binary_search_by(|entry| (*entry.key).cmp(key)).ok()?;
        Some(&entries[index].value)
    }
}

/// A member and its map.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PeerSnapshot {
    /// The member.
    pub info: Member,
    /// The entries in key order.
    pub entries: Vec<Entry>,
}

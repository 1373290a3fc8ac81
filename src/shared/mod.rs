//! Shared keys: a last-writer-wins map that belongs to the whole cluster.
//!
//! A write is a timestamped record in the writer's own map, so gossip spreads it like any other
//! entry. Each participant merges the records from all maps into its `table`, and `copies` keeps
//! every record in the maps of three live members, from which newcomers get it.

mod copies;
mod record;
mod state;
mod table;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::instant::Instant;
use crate::member::{MemberState, milliseconds_if_any};
use crate::node::backend::Backend;
use crate::node::layers::JOIN_TIMEOUT;
use crate::node::{Node, SetOptions, Watch};
use crate::protocol::Core;
use crate::protocol::layer::Maps;
use crate::sync;
use crate::value::{IntoValue, Key, Value};

use record::{Record, Timestamp};
use state::State;

/// Keys that belong to the cluster rather than to one member. Any member can set or delete them,
/// and they outlive their writer.
///
/// ```
/// use grapevine::{Node, SharedKeys};
/// use std::time::Duration;
///
/// let timeout = Duration::from_secs(10);
/// let web = Node::builder().start()?;
/// let settings = SharedKeys::new(&web)?;
///
/// let admin = Node::builder().seed(web.addr()).start()?;
/// SharedKeys::new(&admin)?.set("log_level", "debug")?.wait_replicated(timeout)?;
/// admin.leave(timeout)?;
///
/// assert_eq!(settings.get("log_level").unwrap().as_str(), Some("debug"));
/// # Ok::<(), grapevine::Error>(())
/// ```
///
/// # This is not consensus
/// The last writer wins. A write always beats the value that its node had seen, whatever the clocks
/// say. But if two members write without having seen each other's value, their wall clocks decide,
/// and one of the writes is silently discarded. There is no compare-and-swap, so don't build locks
/// or counters on shared keys.
///
/// Nothing is written to disk. The keys are lost once all members that take part have stopped.
///
/// # Deleted keys
/// A deleted or expired key leaves a tombstone for twice the
/// [`grace`](crate::config::Config::grace) period. A member that was cut off or suspended for
/// longer than `grace` may bring the old value back.
///
/// # Limits
/// Shared values may take a quarter of [`Limits::keys`](crate::config::Limits::keys) and of
/// [`Limits::map_bytes`](crate::config::Limits::map_bytes): by default, 16,384 keys and 16 MiB.
/// Together with tombstones they may take half. Beyond that, the oldest tombstones are dropped
/// early. A key may be 17 bytes shorter than
/// [`Limits::key_bytes`](crate::config::Limits::key_bytes), which makes 239 bytes by default.
#[derive(Clone, Debug)]
pub struct SharedKeys {
    node: Node,
}

/// A shared key with its value.
///
/// With serde, the TTL is in whole milliseconds in the field `ttl_ms`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SharedEntry {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// What was left of the TTL when the entry was read. `None` if the value has no TTL.
    #[serde(rename = "ttl_ms", serialize_with = "milliseconds_if_any")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
}

/// A write of a shared key that has taken effect on this node, and is on its way to the others.
#[derive(Clone, Debug)]
pub struct SharedWrite {
    node: Node,
    key: Key,
    timestamp: Timestamp,
}

impl SharedKeys {
    /// Returns a handle to the shared keys of the node's cluster. It keeps the node running.
    ///
    /// From the first call until it stops, the node *takes part*: it remembers every shared key,
    /// and keeps copies of some in its own map for members that join later. The keys last only as
    /// long as some member takes part, so call this at startup on members that stay. Agents always
    /// do.
    ///
    /// # Errors
    /// [`Error::MapFull`]. [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn new(node: &Node) -> Result<SharedKeys, Error> {
        node.add_layer(State::new)?;
        Ok(SharedKeys { node: node.clone() })
    }

    /// Waits until this node has the cluster's shared keys, for at most `timeout`.
    ///
    /// This is [`Node::wait_joined`], with one addition. A node without seeds has joined from its
    /// start, but if it has a fixed port, it may be the restarted first node of a running cluster.
    /// So it waits until that cluster has found it, or for the first three intervals of its life.
    ///
    /// # Errors
    /// The same as [`Node::wait_joined`].
    pub fn wait_ready(&self, timeout: Duration) -> Result<(), Error> {
        self.node.wait_joined(timeout)?;
        let is_ready = |node: &Node| node.time_to_be_found().is_zero();
        // The node's clock and that of the wait may differ by a tick.
        let wait = self.node.time_to_be_found() + Duration::from_millis(10);
        if self.node.wait_until(timeout.min(wait), is_ready) {
            return Ok(());
        }
        self.node.ensure_running()?;
        Err(Error::NotJoined(
            "this node has no seeds and has only just started, so a running cluster may still find \
             it; try again in a few seconds"
                .to_owned(),
        ))
    }

    /// Sets a key for the whole cluster.
    ///
    /// The call returns before the other members have the value. [`Node::leave`] passes it on
    /// first, and [`SharedWrite::wait_replicated`] tells you when it would also survive a crash.
    ///
    /// A node that hasn't joined yet can't know which value it has to beat, so the call waits up to
    /// 10 seconds for the join. To wait longer, call [`SharedKeys::wait_ready`] first.
    ///
    /// # Errors
    /// [`Error::NotJoined`], [`Error::Encode`], [`Error::KeyTooLong`], [`Error::ValueTooLarge`],
    /// [`Error::SharedKeysFull`] and [`Error::MapFull`]. [`Error::Stopped`] or
    /// [`Error::ThreadPanicked`] if the node has stopped. After an error, nothing has changed.
    pub fn set(&self, key: &str, value: impl IntoValue) -> Result<SharedWrite, Error> {
        self.set_with(key, value, SetOptions::new())
    }

    /// Like [`SharedKeys::set`], with options such as a TTL.
    ///
    /// ```
    /// use grapevine::{Node, SetOptions, SharedKeys};
    /// use std::time::Duration;
    ///
    /// let shared = SharedKeys::new(&Node::builder().start()?)?;
    /// let one_hour = SetOptions::new().ttl(Duration::from_secs(3600));
    /// shared.set_with("silence/disk-full", "replacing the disk", one_hour)?;
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same as [`SharedKeys::set`], and [`Error::Overloaded`] with
    /// [`SetOptions::unless_overloaded`].
    pub fn set_with(
        &self,
        key: &str,
        value: impl IntoValue,
        options: SetOptions,
    ) -> Result<SharedWrite, Error> {
        self.write(key, Some(&value.into_value()?), options)
    }

    /// Deletes a key for the whole cluster.
    ///
    /// This succeeds even if the node has no such key, because a value may still be on its way.
    ///
    /// # Errors
    /// [`Error::NotJoined`], [`Error::KeyTooLong`] and [`Error::MapFull`]. [`Error::Stopped`] or
    /// [`Error::ThreadPanicked`] if the node has stopped.
    pub fn delete(&self, key: &str) -> Result<SharedWrite, Error> {
        self.write(key, None, SetOptions::new())
    }

    /// Returns the latest value of a key that this node has seen.
    ///
    /// Reads never wait, so call [`SharedKeys::wait_ready`] before you conclude that a key doesn't
    /// exist.
    pub fn get(&self, key: &str) -> Option<Value> {
        self.entry(key).map(|entry| entry.value)
    }

    /// Like [`SharedKeys::get`], but also returns the TTL.
    pub fn entry(&self, key: &str) -> Option<SharedEntry> {
        self.node.with_core(|core, now| SharedEntry::read(core, now, key))
    }

    /// Returns the entries whose keys start with `prefix`, in the order of their keys.
    pub fn list(&self, prefix: &str) -> Vec<SharedEntry> {
        SharedEntry::list(self.node.backend(), prefix)
    }

    /// Reports the entries that [`list`](SharedKeys::list) returns now, and then every change.
    ///
    /// Setting a key to the value that it already has, for example to renew its TTL, is not a
    /// change. If a key changes faster than you read, you get only its latest value.
    ///
    /// ```no_run
    /// use grapevine::{Change, Node, SharedKeys};
    ///
    /// let shared = SharedKeys::new(&Node::builder().start()?)?;
    /// for change in shared.watch("config/").iter() {
    ///     match change {
    ///         Change::Added(it) | Change::Updated(it) => println!("{} is {}", it.key, it.value),
    ///         Change::Removed(it) => println!("{} is gone", it.key),
    ///     }
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn watch(&self, prefix: &str) -> Watch<SharedEntry> {
        let events = self.node.subscribe_to(|state: &mut State| state.subscribe(prefix));
        Watch::new(events, watch::SharedView::new(Arc::downgrade(self.node.backend()), prefix))
    }

    fn write(
        &self,
        key: &str,
        value: Option<&Value>,
        options: SetOptions,
    ) -> Result<SharedWrite, Error> {
        self.wait_ready(JOIN_TIMEOUT)?;
        // The node's own idea of the time doesn't follow corrections of the system's clock.
        let system_clock = self.node.threads().map(|_| sync::wall_clock().saturating_mul(1_000));
        let write = |state: &mut State, maps: &mut Maps<'_>| {
            let wall_clock = system_clock.unwrap_or(maps.wall_clock_micros());
            state.write(maps, key, value, options.ttl, wall_clock)
        };
        let timestamp = self.node.write_through(options.unless_overloaded, write)?;
        Ok(SharedWrite { node: self.node.clone(), key: key.into(), timestamp })
    }
}

impl SharedWrite {
    /// Waits until the write would survive a crash of this node, for at most `timeout`.
    ///
    /// That is the case once another live member has a copy of it, or of a later write of the key.
    /// It usually takes one round trip through the cluster. On a node without any peers, alive or
    /// failed, there is nobody to wait for, and the call returns at once.
    ///
    /// # Errors
    /// [`Error::NotReplicated`] after the timeout; the write still stands, and spreads when it can.
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn wait_replicated(&self, timeout: Duration) -> Result<(), Error> {
        self.node.ensure_running()?;
        let is_replicated = |node: &Node| node.with_core(|core, _| self.is_replicated(core));
        if self.node.wait_until(timeout, is_replicated) {
            return Ok(());
        }
        self.node.ensure_running()?;
        Err(Error::NotReplicated { key: self.key.to_string() })
    }

    fn is_replicated(&self, core: &Core) -> bool {
        let members = core.members();
        let is_alone =
            members.alive().is_empty() && members.in_state(MemberState::Failed).is_empty();
        let state = core.layer::<State>();
        is_alone || state.is_some_and(|state| state.is_replicated(&self.key, self.timestamp))
    }
}

impl SharedEntry {
    /// Decodes the value as a `T`.
    ///
    /// # Errors
    /// [`Error::Decode`], which names the key, if the value has another type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.value.decode().map_err(|error| error.with_key(&self.key))
    }

    fn new(now: Instant, key: Key, record: &Record) -> Option<SharedEntry> {
        let ttl = record.deadline.map(|deadline| deadline - now);
        Some(SharedEntry { key, value: record.value(now)?, ttl })
    }

    fn read(core: &Core, now: Instant, key: &str) -> Option<SharedEntry> {
        SharedEntry::new(now, key.into(), core.layer::<State>()?.table().get(key)?)
    }

    fn list(backend: &Backend, prefix: &str) -> Vec<SharedEntry> {
        // The entries are built from a snapshot, without the node's lock.
        let snapshot =
            backend.read(|core, now| Some((core.layer::<State>()?.table().records().clone(), now)));
        let Some((records, now)) = snapshot else { return Vec::new() };
        let selected = records.iter_from(prefix).take_while(|(key, _)| key.starts_with(prefix));
        selected.filter_map(|(key, record)| SharedEntry::new(now, key.clone(), record)).collect()
    }
}

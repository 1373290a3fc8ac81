//! Layers: state machines that are built on top of the maps, such as topics.
//!
//! A layer reads every map and writes reserved keys in this node's map. It needs no thread,
//! because the core runs it at the end of each step. A node has a layer only once the application
//! has asked for it, so other applications don't even link its code.

use std::any::Any;
use std::fmt::{self, Debug};
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::context::departures::Departures;
use crate::protocol::context::symptoms::Symptom;
use crate::protocol::membership::maps;
use crate::protocol::replication::departure_gossip;
use crate::protocol::state::{Entry, Map, Members, Stored};
use crate::protocol::wire::Departure;
use crate::stats::{Refusal, Stats};
use crate::value::{Key, Value};

/// A state machine on top of the maps.
pub(crate) trait Layer: Any + Debug + Send {
    /// Handles what has happened in a step of the core, and does the work that is due.
    fn update(&mut self, maps: &mut Maps<'_>, news: &News);

    /// When [`Layer::update`] next has work to do, even without news.
    fn next_deadline(&self) -> Option<Instant>;

    /// Whether the node can leave now without losing anything.
    fn is_ready_to_leave(&self, now: Instant, members: &Members) -> bool;

    /// Closes the layer's subscriptions, because the node has stopped.
    fn stop(&mut self);
}

/// What has happened since the last update.
#[derive(Debug, Default)]
pub(crate) struct News {
    /// The reserved keys that were set, deleted or have expired, with their owners. Unlike events,
    /// these include the keys of duplicates.
    pub(crate) changes: Vec<(PeerAddr, Key)>,
    /// The shared keys that were set, deleted or have expired.
    pub(crate) shared: Vec<Stored>,
    /// When this node last learned that a peer had reported it as failed, however long ago.
    pub(crate) reported_failed: Option<Instant>,
}

/// A layer's access to the core.
pub(crate) struct Maps<'a>(pub(super) &'a mut Context);

impl Maps<'_> {
    pub(crate) fn now(&self) -> Instant {
        self.0.now
    }

    /// The wall clock, in microseconds since 1970.
    pub(crate) fn wall_micros(&self) -> u64 {
        self.0.adjusted_wall_micros()
    }

    pub(crate) fn config(&self) -> &Config {
        &self.0.config
    }

    pub(crate) fn members(&self) -> &Members {
        &self.0.members
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.0.has_joined()
    }

    pub(crate) fn is_table_readable(&self) -> bool {
        self.0.is_table_readable()
    }

    /// Whether a generation began within this time of now, going by the wall clocks.
    pub(crate) fn is_recent(&self, generation: u64, time: Duration) -> bool {
        Duration::from_millis(generation.abs_diff(self.0.adjusted_wall_micros() / 1_000)) < time
    }

    pub(crate) fn random(&mut self) -> u32 {
        self.0.rng.u32(..)
    }

    pub(crate) fn stats(&mut self) -> &mut Stats {
        &mut self.0.stats
    }

    /// The estimated round trip to an arbitrary member.
    pub(crate) fn rtt(&self) -> Duration {
        self.0.rtt.smoothed()
    }

    /// Whether every neighbor has fallen behind on this node's own map.
    pub(crate) fn is_ahead_of_neighbors(&self) -> bool {
        self.0.is_ahead_of_neighbors
    }

    pub(crate) fn departures(&self) -> &Departures {
        &self.0.departures
    }

    /// Asks a few peers whether they know more about these departures.
    pub(crate) fn ask_about(&mut self, departures: Vec<Departure>) {
        const PEERS: usize = 3;
        departure_gossip::tell(self.0, departures, PEERS);
    }

    /// A member's map, whether or not the member is alive.
    pub(crate) fn of(&self, member: PeerAddr) -> Option<&Map> {
        self.members().map_to_serve(member).map(|served| served.map)
    }

    /// One of a member's entries, if its value is readable.
    pub(crate) fn read(&self, member: PeerAddr, key: &str) -> Option<(&Entry, &Value)> {
        let entry = self.of(member)?.get(key)?;
        Some((entry, entry.readable(self.now())?))
    }

    /// The keys with this prefix that a member has values for.
    pub(crate) fn keys(&self, member: PeerAddr, prefix: &str) -> Vec<Key> {
        let Some(map) = self.of(member) else { return Vec::new() };
        map.readable(prefix, self.now()).map(|(key, ..)| key.clone()).collect()
    }

    /// Checks the size of a value that the application has passed in.
    pub(crate) fn check_size(&self, value: &Value) -> Result<(), Error> {
        maps::check_value(&self.config().limits, value.as_msgpack().len())
    }

    /// Sets one of this node's reserved keys. The caller must have checked the key and value sizes.
    pub(crate) fn set(
        &mut self,
        key: &str,
        value: Value,
        deadline: Option<Instant>,
    ) -> Result<(), Error> {
        maps::store(self.0, key, value, deadline).map(drop)
    }

    /// Deletes one of this node's reserved keys.
    pub(crate) fn delete(&mut self, key: &str) {
        maps::delete(self.0, key);
    }

    #[inline(always)]
    pub(crate) fn log(&mut self, symptom: Symptom, text: fmt::Arguments<'_>) {
        self.0.symptoms.log(self.0.now, symptom, &mut self.0.out, text);
    }

    /// Counts a refusal for a member's entry that the layer can't use.
    pub(crate) fn refuse(&mut self, reason: Refusal, member: PeerAddr) {
        self.0.refuse(reason, member.socket_addr());
    }
}

/// A node's layers, at most one of each type.
#[derive(Debug, Default)]
pub(super) struct Layers {
    list: Vec<Box<dyn Layer>>,
    is_stopped: bool,
}

impl Layers {
    pub(super) fn add(&mut self, mut layer: Box<dyn Layer>) {
        if self.is_stopped {
            layer.stop();
        }
        self.list.push(layer);
    }

    pub(super) fn get<L: Layer>(&self) -> Option<&L> {
        self.list.iter().find_map(|layer| (&**layer as &dyn Any).downcast_ref())
    }

    pub(super) fn get_mut<L: Layer>(&mut self) -> Option<&mut L> {
        self.list.iter_mut().find_map(|layer| (&mut **layer as &mut dyn Any).downcast_mut())
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.list.iter().filter_map(|layer| layer.next_deadline()).min()
    }

    /// Tells the layers about the current step.
    pub(super) fn update(&mut self, cx: &mut Context, reported_failed: Option<Instant>) {
        if self.list.is_empty() {
            return;
        }
        let news = News {
            changes: cx.take_reserved_changes(),
            shared: std::mem::take(&mut cx.shared_changes),
            reported_failed,
        };
        for layer in &mut self.list {
            layer.update(&mut Maps(cx), &news);
        }
    }

    pub(super) fn are_ready_to_leave(&self, now: Instant, members: &Members) -> bool {
        self.list.iter().all(|layer| layer.is_ready_to_leave(now, members))
    }

    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        for layer in &mut self.list {
            layer.stop();
        }
    }
}

//! The data that nodes exchange: progress and answers, made by the shipped functions.
//!
//! This check has no logic of its own about versions. A planted [`Fault`] changes the data here, in
//! [`Holder::take`] and in [`Holder::hear`].

use std::time::Duration;

use grapevine_cluster::internals::{Content, Delta, DeltaEntry, Entry, Instant, Progress};
use grapevine_cluster::{Key, Value};

use crate::model::holder::Holder;
use crate::model::owner::Owner;
use crate::model::rules::{Fault, Rules};

/// An answer in transit: a delta with its entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Answer {
    pub delta: Delta,
    pub entries: Vec<DeltaEntry>,
}

/// A large value in transit: the awaited one, or another one of its key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fetched {
    pub generation: u64,
    pub key: Key,
    pub version: u64,
    pub ttl: Option<Duration>,
    pub value: Value,
}

/// The node that answers.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    Owner(&'a Owner),
    Holder(&'a Holder),
}

/// The progress that a node reports.
pub fn digest_of(node: Source<'_>, rules: &Rules) -> Progress {
    let mut progress = match node {
        Source::Owner(owner) => owner.own.progress(),
        Source::Holder(holder) => holder.replica.progress(),
    };
    if let Source::Holder(Holder { before: Some(before), .. }) = node {
        match rules.fault {
            Fault::ReportsOldMax => progress.max_version = before.replica.progress().max_version,
            Fault::ReportsSendersMax => progress.max_version = before.senders_max,
            _ => {}
        }
    }
    let owner = matches!(node, Source::Owner(_));
    if rules.fault == Fault::GcVersionNotSent
        || rules.fault == Fault::CollectsWithoutGcVersion && owner
    {
        progress.gc_version = 0;
    }
    progress
}

/// The number of entries that fit into an answer.
pub type Room = usize;

impl Source<'_> {
    fn now(&self) -> Instant {
        match self {
            Source::Owner(owner) => owner.now(),
            Source::Holder(holder) => holder.now(),
        }
    }

    /// The answer to `asker` with at most `room` entries. It has only the sizes of large values.
    pub fn answer(&self, asker: &Progress, room: Room, rules: &Rules) -> Option<Answer> {
        let (mut progress, mut map, mut last) = match self {
            Source::Owner(owner) => {
                (owner.own.progress(), owner.own.map(), owner.own.progress().max_version)
            }
            Source::Holder(holder) => {
                (holder.replica.progress(), holder.replica.map(), holder.replica.last_servable())
            }
        };
        let mut asker = *asker;
        match (rules.fault, self) {
            (Fault::CollectsWithoutGcVersion, Source::Owner(_)) => progress.gc_version = 0,
            (Fault::AskersGcVersionIgnored, _) => asker.gc_version = 0,
            (Fault::ServedFromBelowGcVersion, _) if asker.in_transfer() => {
                asker.gc_version = asker.gc_version.min(progress.max_version)
            }
            (Fault::ServesStaleEntries, Source::Holder(Holder { before: Some(before), .. })) => {
                (progress.max_version, map, last) =
                    (before.senders_max, before.replica.map(), before.senders_max);
            }
            _ => {}
        }
        let mut entries: Vec<DeltaEntry> = Vec::new();
        let offer = progress.offer(map, last, &asker, |key, entry| {
            let fits = entries.len() < room;
            if fits {
                entries.push(travelling(key, entry, self.now(), rules));
            }
            fits
        })?;
        let mut delta = offer.delta;
        match (rules.fault, self) {
            (Fault::LeavesOutTheFirst, _) if entries.len() > 1 => drop(entries.remove(0)),
            (Fault::HidesOwnerVersion, Source::Holder(_)) => delta.owner_version = last,
            _ => {}
        }
        Some(Answer { delta, entries })
    }

    /// The large values that `asker` is missing and this node has.
    pub fn values(&self, asker: &Holder) -> Vec<Fetched> {
        let (progress, map, now) = match self {
            Source::Owner(owner) => (owner.own.progress(), owner.own.map(), owner.now()),
            Source::Holder(holder) => {
                (holder.replica.progress(), holder.replica.map(), holder.now())
            }
        };
        let generation = asker.replica.progress().generation;
        let wanted = asker
            .replica
            .map()
            .awaited()
            .filter_map(|(key, _)| Some((key, asker.replica.map().awaits(key)?)))
            .filter(|_| progress.generation == generation);
        let found = wanted.filter_map(|(key, awaited)| {
            let entry = map.get(key).filter(|entry| {
                entry.value_id() == awaited.entry.value_id() || entry.version > awaited.after
            })?;
            let (key, version, ttl) = (key.clone(), entry.version, entry.ttl(now));
            match &entry.content {
                Content::Value(value) => {
                    Some(Fetched { generation, key, version, ttl, value: value.clone() })
                }
                _ => None,
            }
        });
        found.collect()
    }

    /// All possible answers to a node with the progress `asker`: with no entry, with one, and with
    /// all. An answer may need several datagrams, and the later ones assume that the earlier ones
    /// have arrived.
    pub fn answers(&self, asker: &Progress, rules: &Rules) -> Vec<Answer> {
        let mut askers = vec![*asker];
        let mut answers: Vec<Answer> = Vec::new();
        let mut next = 0;
        while let Some(asker) = askers.get(next).copied() {
            next += 1;
            for room in [0, 1, Room::MAX] {
                let Some(answer) = self.answer(&asker, room, rules) else {
                    continue;
                };
                let mut arrived = Progress {
                    generation: answer.delta.generation,
                    max_version: answer.delta.to,
                    gc_version: answer.delta.gc_version,
                };
                if asker.generation == arrived.generation {
                    arrived.gc_version = arrived.gc_version.max(asker.gc_version);
                }
                note(&mut askers, arrived);
                note(&mut answers, answer);
            }
        }
        answers
    }
}

fn note<T: PartialEq>(all: &mut Vec<T>, one: T) {
    if !all.contains(&one) {
        all.push(one);
    }
}

fn travelling(key: &Key, entry: &Entry, now: Instant, rules: &Rules) -> DeltaEntry {
    let is_large = matches!(entry.content, Content::Value(_)) && rules.is_big(key);
    let content = if is_large { Content::Awaited(entry.value_id()) } else { entry.content.clone() };
    let ttl = entry.ttl(now);
    // A value whose TTL has expired is sent as expired, as on the wire.
    let ended =
        matches!(content, Content::Value(_) | Content::Awaited(_)) && ttl == Some(Duration::ZERO);
    let content = if ended { Content::Expired } else { content };
    DeltaEntry { key: key.clone(), version: entry.version, content, ttl, continues: false }
}

//! A holder of a copy. It runs the shipped functions, and checks their effects at every step.

use grapevine_cluster::internals::{
    Change, Content, Delta, Entry, Instant, Map, Progress, Replica,
};
use grapevine_cluster::{Limits, Value};
use grapevine_testkit::with;

use crate::model::exchange::{Answer, Fetched};
use crate::model::rules::{Fault, KEYS, Rules, TICK, Write};

/// The state before a transfer, for planted faults.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Before {
    pub replica: Replica,
    pub senders_max: u64,
}

/// An entry as events have reported it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Shown {
    value: Value,
    version: u64,
    deadline: Option<Instant>,
    confirmed: bool,
}

/// A holder of a copy of the owner's map.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Holder {
    pub replica: Replica,
    ticks: u64,
    pub ticks_left: u8,
    pub restarts_left: u8,
    /// Whether it refuses values of more than one byte.
    pub refuses: bool,
    /// The newest write that readers saw under each key, and the generation at that time.
    seen: [(Write, u64); 2],
    pub before: Option<Box<Before>>,
}

pub fn write_of(value: &Value) -> Write {
    value.as_msgpack()[0]
}

impl Holder {
    pub fn new(ticks_left: u8, restarts_left: u8, refuses: bool) -> Self {
        let replica = Replica::default();
        Holder {
            replica,
            ticks: 0,
            ticks_left,
            restarts_left,
            refuses,
            seen: [(0, 0); 2],
            before: None,
        }
    }

    pub fn now(&self) -> Instant {
        Instant::ZERO + TICK * u32::try_from(self.ticks).unwrap()
    }

    /// The write that is readable under each key, or 0.
    pub fn readable(&self) -> [Write; 2] {
        KEYS.map(|key| {
            self.replica
                .map()
                .get(key)
                .and_then(|entry| entry.readable(self.now()))
                .map_or(0, write_of)
        })
    }

    pub fn confirmed(&self, key: &str) -> Option<&Entry> {
        let mut confirmed = self.replica.map().after(0);
        confirmed.find(|(other, _)| ***other == *key).map(|(_, entry)| entry)
    }

    /// Whether no entry is stale and no value missing.
    pub fn all_confirmed(&self) -> bool {
        !self.replica.map().has_stale() && self.replica.map().has_all_values()
    }

    fn in_transfer(&self) -> bool {
        self.replica.progress().in_transfer() || !self.all_confirmed()
    }

    /// The entries as events have reported them. They include expired entries until their event.
    fn shown(&self) -> [Option<Shown>; 2] {
        KEYS.map(|key| {
            let entry = self.replica.map().get(key)?;
            let Content::Value(value) = &entry.content else {
                return None;
            };
            Some(Shown {
                value: value.clone(),
                version: entry.version,
                deadline: entry.deadline,
                // A fetched value may be stale already, because a newer one is awaited.
                confirmed: !entry.stale || self.replica.map().awaits(key).is_some(),
            })
        })
    }

    /// Runs a shipped function on a copy of this holder, and checks the invariants that need no
    /// other node.
    fn watched(
        &self,
        rules: &Rules,
        run: impl FnOnce(&mut Replica, Instant, &mut Vec<Change>),
    ) -> Result<Holder, String> {
        let mut after = self.clone();
        let mut events = Vec::new();
        run(&mut after.replica, self.now(), &mut events);
        let (was, is) = (self.replica.progress(), after.replica.progress());
        let forward = is.generation > was.generation
            || is.generation == was.generation
                && is.gc_version >= was.gc_version
                && (is.max_version >= was.max_version || is.gc_version > was.gc_version);
        if !forward {
            return Err(format!("reports less progress: {is:?} after {was:?}"));
        }
        check_books(after.replica.map())?;
        let (shown_before, shown_after) = (self.shown(), after.shown());
        for (key, name) in KEYS.iter().enumerate() {
            let reported: Vec<&Change> =
                events.iter().filter(|change| **change.key() == **name).collect();
            let new_run = is.generation > was.generation;
            check_events(&shown_before[key], &shown_after[key], &reported, new_run)
                .map_err(|problem| format!("{problem} of `{name}`"))?;
        }
        let (before, now) = (self.readable(), after.readable());
        for key in 0..KEYS.len() {
            let (seen, seen_in) = self.seen[key];
            // A removed value may return only if a new run of the owner confirms it.
            let is_confirmed = after.replica.map().get(KEYS[key]).is_some_and(|entry| !entry.stale);
            let said_anew = is_confirmed && is.generation > seen_in;
            let again = now[key] == seen && before[key] == 0 && !said_anew && !rules.crowded();
            if now[key] != 0 && (now[key] < seen || again) {
                return Err(format!(
                    "`{}` is write {} again after write {seen} was seen",
                    KEYS[key], now[key]
                ));
            }
            if now[key] != 0 && (now[key] != before[key] || said_anew) {
                after.seen[key] = (now[key], is.generation);
            }
        }
        Ok(after)
    }

    /// Receives a record: the progress of the owner or of another holder.
    pub fn hear(&self, record: &Progress, rules: &Rules) -> Result<Holder, String> {
        let after = self.watched(rules, |replica, now, events| {
            let new = record.generation > replica.progress().generation;
            if new {
                replica.restart(now, record, |change| events.push(change));
            }
            if rules.fault == Fault::CompleteWithoutRecord && new && record.max_version == 0 {
                let empty = Delta {
                    generation: record.generation,
                    from: 0,
                    to: 0,
                    gc_version: 0,
                    owner_version: 0,
                    ..Delta::default()
                };
                let limits = Limits::default();
                replica.apply(
                    now,
                    &empty,
                    std::iter::empty(),
                    &limits,
                    |change| events.push(change),
                    |_| (),
                );
            }
            replica.adopt_gc_version(record.generation, record.gc_version);
        })?;
        Ok(after.remembering(self, None, rules))
    }

    /// Receives an answer.
    pub fn take(&self, answer: &Answer, rules: &Rules) -> Result<Holder, String> {
        let mut delta = answer.delta;
        let held = self.replica.progress();
        match rules.fault {
            Fault::GcVersionAdoptedLate => delta.gc_version = 0,
            Fault::ServedFromBelowGcVersion | Fault::AcceptsFromBelowGcVersion
                if delta.generation == held.generation =>
            {
                delta.gc_version = delta.gc_version.max(held.gc_version);
            }
            Fault::IgnoresFrom => delta.from = delta.from.min(held.max_version),
            _ => {}
        }
        let mut limits = with!(Limits { keys: rules.keys, ..Limits::default() });
        if self.refuses {
            limits.value_bytes = 1;
        }
        let mut refused = None;
        let after = self.watched(rules, |replica, now, events| {
            let entries = answer.entries.iter().cloned();
            replica.apply(
                now,
                &delta,
                entries,
                &limits,
                |change| events.push(change),
                |reason| refused = Some(reason),
            );
        })?;
        let after = after.remembering(self, Some(&delta), rules);
        match refused {
            Some(reason) if !self.refuses => Err(format!("refused an entry: {reason:?}")),
            _ => Ok(after),
        }
    }

    /// Receives a large value.
    pub fn receive(&self, fetched: &Fetched, rules: &Rules) -> Result<Holder, String> {
        let (progress, mut version) = (self.replica.progress(), fetched.version);
        if progress.generation != fetched.generation {
            return Ok(self.clone());
        }
        if rules.fault == Fault::TakesOverwrittenValue {
            version = self
                .replica
                .map()
                .awaited()
                .map(|(_, entry)| entry.version)
                .next()
                .unwrap_or(version);
        }
        let limits = with!(Limits { keys: rules.keys, ..Limits::default() });
        let mut refused = None;
        let after = self.watched(rules, |replica, now, events| {
            let (changed, refuse) = (|change| events.push(change), |reason| refused = Some(reason));
            let deadline = fetched.ttl.map(|ttl| now + ttl);
            let entry = Entry::new(version, Content::Value(fetched.value.clone()), deadline);
            replica.take_value(now, &fetched.key, entry, &limits, changed, refuse);
        })?;
        refused.map_or(Ok(after), |reason| Err(format!("refused a value: {reason:?}")))
    }

    fn remembering(mut self, before: &Holder, delta: Option<&Delta>, rules: &Rules) -> Holder {
        if !matches!(
            rules.fault,
            Fault::ReportsOldMax | Fault::ReportsSendersMax | Fault::ServesStaleEntries
        ) {
            return self;
        }
        if !self.in_transfer() {
            self.before = None;
        } else if self.before.is_none() {
            self.before =
                Some(Box::new(Before { replica: before.replica.clone(), senders_max: 0 }));
        }
        if let (Some(kept), Some(delta)) = (&mut self.before, delta) {
            kept.senders_max = kept.senders_max.max(delta.owner_version);
        }
        self
    }

    /// Advances the clock.
    pub fn tick(&self) -> Option<Holder> {
        let ticks_left = self.ticks_left.checked_sub(1)?;
        Some(Holder { ticks: self.ticks + 1, ticks_left, ..self.clone() })
    }

    /// Whether an entry has expired, but is not hidden yet.
    pub fn has_expired(&self) -> bool {
        let ended = |entry: &Entry| entry.deadline.is_some_and(|deadline| deadline <= self.now());
        self.replica
            .map()
            .iter()
            .any(|(_, entry)| matches!(entry.content, Content::Value(_)) && ended(entry))
    }

    /// Hides expired entries.
    pub fn expire(&self, rules: &Rules) -> Result<Holder, String> {
        let after = self.watched(rules, |replica, now, events| {
            while let Some(change) = replica.expire_next(now) {
                events.push(change);
            }
        })?;
        if after.has_expired() {
            Err("did not hide an expired entry".to_owned())
        } else {
            Ok(after)
        }
    }

    /// Restarts the holder with an empty copy. Its readers are new as well.
    pub fn restart(&self) -> Option<Holder> {
        let restarts_left = self.restarts_left.checked_sub(1)?;
        Some(Holder {
            ticks: self.ticks,
            ..Holder::new(self.ticks_left, restarts_left, self.refuses)
        })
    }

    pub fn much_later(&self, rules: &Rules) -> Result<Holder, String> {
        Holder { ticks: self.ticks + 100, ..self.clone() }.expire(rules)
    }
}

/// Checks the totals of a map against its entries.
fn check_books(map: &Map) -> Result<(), String> {
    let bytes = grapevine_testkit::hostile::invariants::bytes_of(map);
    let values = map.iter().filter(|(_, entry)| matches!(entry.content, Content::Value(_)));
    let deadline = values.filter_map(|(_, entry)| entry.deadline).min();
    let confirmed: Vec<u64> = map.after(0).map(|(_, entry)| entry.version).collect();
    let stale = map.iter().any(|(_, entry)| entry.stale);
    let right = (bytes, deadline, stale) == (map.bytes(), map.next_deadline(), map.has_stale());
    if right && confirmed.is_sorted() {
        Ok(())
    } else {
        Err(format!("has wrong totals of {map:?}"))
    }
}

/// Checks that the events are exactly the difference between the entries before and after.
fn check_events(
    before: &Option<Shown>,
    after: &Option<Shown>,
    events: &[&Change],
    new_run: bool,
) -> Result<(), String> {
    let right = match (before, after, events) {
        (None, None, []) => true,
        (Some(before), Some(after), []) => {
            let shortened = match (before.deadline, after.deadline) {
                (Some(before), Some(after)) => after <= before,
                (before, after) => before == after || before.is_none(),
            };
            before.value == after.value && (shortened || before.version != after.version)
        }
        (before, Some(after), [Change::Update { value, version, deadline, .. }]) => {
            let news = new_run
                || before
                    .as_ref()
                    .is_none_or(|before| (&before.value, before.version) != (value, *version));
            news && after.confirmed
                && (&after.value, after.version, after.deadline) == (value, *version, *deadline)
        }
        (Some(_), None, [Change::Delete { .. }]) => true,
        (Some(before), None, [Change::Expire { value, .. }]) => before.value == *value,
        _ => false,
    };
    if right {
        Ok(())
    } else {
        Err(format!("events {events:?} do not describe the change from {before:?} to {after:?}"))
    }
}

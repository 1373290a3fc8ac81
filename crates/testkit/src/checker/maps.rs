//! Compares the copies of each map with the writes of its owner.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::internals::{Cause, Content, Entry, Instant, Progress, is_transient};
use grapevine_cluster::{Event, Key, MemberState, PeerAddr, Value};

use crate::checker::history::{Run, Write, find};
use crate::checker::view::{Held, View};
use crate::checker::{Broken, Rule, Truth, ensure};

/// The maps that one process has shown so far, by their owners.
#[derive(Default)]
pub(super) struct MapLog {
    copies: BTreeMap<PeerAddr, Copy>,
}

/// The map of one owner, as the process has shown it.
#[derive(Default)]
struct Copy {
    progress: Progress,
    /// Whether entries were skipped.
    refused: bool,
    /// Whether skipped entries were still missing at the last check.
    was_over_limit: bool,
    /// The values according to the events.
    reported: BTreeMap<Key, Reported>,
    /// The highest (generation, version) of each key. Lower ones must not appear again.
    seen: BTreeMap<Key, (u64, u64)>,
    /// The version and deadline of each entry at the last check.
    deadlines: BTreeMap<Key, (u64, Option<Instant>)>,
    /// The longest time in transit of a datagram since the last check.
    transit: Duration,
}

/// A value that an event has reported.
#[derive(Clone, Debug, PartialEq)]
struct Reported {
    generation: u64,
    version: u64,
    value: Value,
}

impl MapLog {
    pub(super) fn check(&mut self, view: &View, truth: &Truth) -> Result<(), Broken> {
        if view.cause == Cause::Start {
            self.start(view);
        }
        for event in &view.events {
            self.event(view, truth, event)?;
        }
        let members = view.members.iter().filter(|seen| seen.state != MemberState::Forgotten);
        let copies = members.map(|seen| (seen.peer, &seen.held)).chain([(view.me, &view.own)]);
        for (peer, held) in copies {
            let copy = self.copies.entry(peer).or_default();
            if !truth.among_liars {
                // A copy with forged entries is fetched again, and its progress then goes back.
                copy.never_decreases(peer, held)?;
            }
            copy.was_over_limit = held.is_over_limit;
            copy.transit = copy.transit.max(view.transit);
            let Some(entries) = &held.entries else { continue };
            let transit = std::mem::take(&mut copy.transit);
            copy.matches_the_events(peer, if held.is_duplicate { &[] } else { entries })?;
            // Before its map arrives, the generation of a peer may be unknown.
            if !truth.among_liars && held.progress.generation > 0 {
                let run = truth.run(peer, held.progress.generation)?;
                is_the_owners(view, truth, (peer, run), held, entries)?;
                // The TTL of a large value arrives before the value, and is passed on immediately.
                let entries = entries.iter().chain(&held.awaited);
                copy.ttls_end_on_time(view, truth, (peer, run), transit, entries)?;
            }
        }
        // When a peer is dropped, events must have removed all of its values.
        let reported = view.events.iter().filter_map(Event::peer);
        for peer in view.gone.iter().copied().chain(reported).filter(|peer| *peer != view.me) {
            let is_gone = view.members.binary_search_by_key(&peer, |seen| seen.peer).is_err();
            let left = self.copies.get(&peer).filter(|_| is_gone).map(|copy| &copy.reported);
            ensure(left.is_none_or(BTreeMap::is_empty), Rule::EventsMatchTheState, || {
                format!("{peer} was dropped without events about {left:?}")
            })?;
        }
        Ok(())
    }

    /// Adds the initial entries of a node, for which there are no events.
    fn start(&mut self, view: &View) {
        let copy = self.copies.entry(view.me).or_default();
        let generation = view.own.progress.generation;
        for (key, Entry { version, content, .. }) in view.own.entries.iter().flatten() {
            if let Content::Value(value) = content {
                let value = value.clone();
                copy.reported
                    .insert(key.clone(), Reported { generation, version: *version, value });
            }
        }
    }

    /// Records a change, and checks it against the writes of the owner.
    fn event(&mut self, view: &View, truth: &Truth, event: &Event) -> Result<(), Broken> {
        let (peer, key, at) = match event {
            Event::PeerForgotten { peer, .. } => {
                self.copies.remove(peer);
                return Ok(());
            }
            Event::Update { peer, generation, key, version, .. }
            | Event::Delete { peer, generation, key, version, .. }
            | Event::Expire { peer, generation, key, version, .. } => {
                (*peer, key, (*generation, *version))
            }
            _ => return Ok(()),
        };
        let (generation, version) = at;
        let copy = self.copies.entry(peer).or_default();
        let seen = copy.seen.get(key).copied().unwrap_or_default();
        copy.seen.insert(key.clone(), at.max(seen));
        let before = copy.reported.remove(key);
        // A node reports its entries as deleted when it loses its name, and as set when it gets it.
        let is_own_name_moving = peer == view.me && view.cause != Cause::Call;
        if is_own_name_moving && matches!(event, Event::Delete { .. }) {
            copy.seen.remove(key);
            return Ok(());
        }
        if let Event::Update { value, .. } = event {
            let reported = Reported { generation, version, value: value.clone() };
            copy.reported.insert(key.clone(), reported);
            if truth.among_liars {
                return Ok(());
            }
            ensure(seen < at, Rule::NothingReturns, || {
                format!("{key:?} of {peer} appears at {at:?} after {seen:?}")
            })?;
            let write = truth.run(peer, generation)?.write_at(version);
            let is_it = |w: &Write| w.key == *key && w.content == Content::Value(value.clone());
            return ensure(write.is_some_and(is_it), Rule::OnlyTheOwnerWrites, || {
                format!("{event:?}, but it was written as {write:?}")
            });
        }
        // Stale values of an earlier generation expire with version 0.
        let expired = |before: &Reported| match event {
            Event::Expire { value, .. } => {
                before.value == *value && (before.version == version || version == 0)
            }
            _ => true,
        };
        let before = before.filter(expired).ok_or_else(|| {
            (Rule::EventsMatchTheState, format!("{event:?}, but the key was not readable"))
        })?;
        if truth.among_liars {
            return Ok(());
        }
        if let Event::Delete { .. } = event {
            // Transient entries aren't part of the state: they expire without a version, and a
            // transfer may omit them. The rules for topics cover what they are for.
            let had = !is_transient(key) && truth.run(peer, generation)?.had(key, version);
            // A node that has to skip a new value drops the old one rather than keep showing it.
            // When it tries again, it may drop other values to make room.
            let is_skipped = copy.was_over_limit
                || view.members.iter().any(|seen| seen.peer == peer && seen.held.is_over_limit);
            if is_skipped {
                // It may fetch the skipped version again.
                copy.seen.insert(key.clone(), (generation, version.saturating_sub(1)));
            }
            return ensure(!had || is_skipped, Rule::NothingVanishes, || {
                format!("{event:?}, but it had a value then; before it was {before:?}")
            });
        }
        // Either this value expired, or a later one did that was never visible here.
        let mut writes: Vec<&Write> =
            truth.run(peer, before.generation)?.writes_of(key, before.version).collect();
        if before.generation < generation {
            writes.extend(truth.run(peer, generation)?.writes_of(key, 0));
        }
        let has_ended = writes.iter().any(|write| truth.has_ended(write, view.now));
        ensure(has_ended, Rule::TtlsEndOnTime, || format!("{event:?} is early; writes: {writes:?}"))
    }
}

impl Copy {
    fn never_decreases(&mut self, peer: PeerAddr, held: &Held) -> Result<(), Broken> {
        let now = held.progress;
        let before = std::mem::replace(&mut self.progress, now);
        // The map is fetched again for the skipped entries.
        let had_refused = std::mem::replace(&mut self.refused, held.refused);
        let is_transfer = now.gc_version > before.gc_version && before.max_version < now.gc_version;
        let is_forward = now.generation > before.generation
            || now.generation == before.generation
                && now.gc_version >= before.gc_version
                && (now.max_version >= before.max_version || is_transfer || had_refused);
        ensure(is_forward, Rule::ProgressNeverDecreases, || {
            format!("its copy of {peer}'s map went back from {before:?} to {now:?}")
        })
    }

    /// Checks that the values match what the events reported.
    fn matches_the_events(&self, peer: PeerAddr, entries: &[(Key, Entry)]) -> Result<(), Broken> {
        let values = entries.iter().filter_map(|(key, entry)| match &entry.content {
            Content::Value(value) => Some((key, value)),
            _ => None,
        });
        let reported = self.reported.iter().map(|(key, reported)| (key, &reported.value));
        ensure(values.clone().eq(reported.clone()), Rule::EventsMatchTheState, || {
            let differs = values.clone().zip(reported.clone()).find(|(held, told)| held != told);
            let held = values.count();
            let told = reported.count();
            format!(
                "it has {held} values of {peer}, events reported {told}; they differ at {differs:?}"
            )
        })
    }

    /// Checks each TTL once, when it arrives. Later, only clocks and suspensions change its expiry.
    fn ttls_end_on_time<'a>(
        &mut self,
        view: &View,
        truth: &Truth,
        (peer, run): (PeerAddr, &Run),
        transit: Duration,
        entries: impl Iterator<Item = &'a (Key, Entry)>,
    ) -> Result<(), Broken> {
        let old = std::mem::take(&mut self.deadlines);
        for (key, entry) in entries.filter(|(_, entry)| !entry.stale) {
            let ttl = (entry.version, entry.deadline);
            self.deadlines.insert(key.clone(), ttl);
            if let Some(write) = run.write_at(entry.version).filter(|_| old.get(key) != Some(&ttl))
            {
                let details = |why: &str| {
                    format!("the TTL of {key:?} of {peer} {why}: {entry:?}, written as {write:?}")
                };
                truth
                    .ends_on_time(view, write, entry, transit)
                    .map_err(|why| (Rule::TtlsEndOnTime, details(&why)))?;
            }
        }
        Ok(())
    }
}

/// Compares a copy with its owner's map.
fn is_the_owners(
    view: &View,
    truth: &Truth,
    (peer, run): (PeerAddr, &Run),
    held: &Held,
    entries: &[(Key, Entry)],
) -> Result<(), Broken> {
    let Progress { max_version, gc_version, .. } = held.progress;
    let is_ahead = max_version > run.progress.max_version || gc_version > run.progress.gc_version;
    ensure(!is_ahead, Rule::OnlyTheOwnerWrites, || {
        format!(
            "its copy of {peer}'s map is at {:?}, its owner at {:?}",
            held.progress, run.progress
        )
    })?;
    for (key, entry) in entries.iter().filter(|(_, entry)| !entry.stale) {
        let write = run.write_at(entry.version).filter(|write| write.key == *key);
        let is_it = write.is_some_and(|write| match (&entry.content, &write.content) {
            // The TTL has expired, here or in transit.
            (Content::Expired, Content::Value(_)) => truth.has_ended(write, view.now),
            (held, written) => held == written,
        });
        ensure(is_it, Rule::OnlyTheOwnerWrites, || {
            format!("{key:?} of {peer} is {entry:?}, but was written as {write:?}")
        })?;
    }
    let has_stale = entries.iter().any(|(_, entry)| entry.stale);
    for (version, write @ Write { key, .. }) in
        run.latest().filter(|(version, _)| *version <= max_version)
    {
        let here = find(entries, key).map(|entry| entry.version);
        let is_collected = run.is_collected(version) && (here.is_none() || has_stale);
        let is_awaited =
            held.awaited.iter().any(|awaited| (&awaited.0, awaited.1.version) == (key, version));
        let is_omitted = version <= held.omitted.declined_up_to
            || held.omitted.missing_after.is_some_and(|after| version > after);
        let is_over = write.ttl.is_none() || truth.has_ended(write, view.now);
        let is_dispensable = is_transient(key) && (is_omitted || is_over);
        ensure(
            here == Some(version) || is_collected || is_dispensable || held.refused || is_awaited,
            Rule::NothingIsSkipped,
            || {
                let progress = held.progress;
                format!(
                    "its copy of {peer}'s map is at {progress:?}, but has {key:?} at {here:?} \
                     instead of {version}"
                )
            },
        )?;
    }
    Ok(())
}

impl Truth {
    pub(super) fn run(&self, owner: PeerAddr, generation: u64) -> Result<&Run, Broken> {
        self.history.run(owner, generation).ok_or_else(|| {
            (Rule::OnlyTheOwnerWrites, format!("{owner} never had generation {generation}"))
        })
    }

    fn has_ended(&self, write: &Write, now: Instant) -> bool {
        match (&write.content, write.ttl) {
            (Content::Expired, _) => true,
            // A TTL expires early if the owner's clock is slow and the clock here is fast.
            (Content::Value(_), Some(ttl)) => {
                let least = ttl.mul_f64((1.0 - 2.2 * self.delays.drift).max(0.0));
                now - write.at >= least.saturating_sub(Duration::from_millis(1))
            }
            _ => false,
        }
    }

    /// Checks the end of a TTL in a copy. Returns the reason if it is wrong.
    fn ends_on_time(
        &self,
        view: &View,
        write: &Write,
        entry: &Entry,
        transit: Duration,
    ) -> Result<(), String> {
        let (deadline, ttl) = match (&entry.content, entry.deadline, write.ttl) {
            (_, Some(_), None) => return Err("was invented".to_owned()),
            (Content::Value(_), None, Some(_)) => return Err("was lost".to_owned()),
            (Content::Value(_) | Content::Awaited(_), Some(deadline), Some(ttl)) => (deadline, ttl),
            _ => return Ok(()),
        };
        if deadline <= view.local {
            // The entry is no longer readable.
            return Ok(());
        }
        let late = (view.now - write.at + (deadline - view.local)).saturating_sub(ttl);
        // The delay of an earlier copy, of this datagram, and of rounding up to a millisecond.
        let delays = write.late.get() + transit + Duration::from_millis(2);
        let most = delays + self.delays.drifted(ttl) + self.delays.slept_since(write.at);
        if late > most {
            return Err(format!("ends late by {late:?}; only {most:?} can be explained"));
        }
        write.late.set(late.max(write.late.get()));
        Ok(())
    }
}

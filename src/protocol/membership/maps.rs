//! Applies writes, deltas and TTL expiry to the maps, and emits the resulting events and notices.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::{Limits, MAX_KEY_BYTES};
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::symptoms::{Symptom, symptom};
use crate::protocol::context::{Context, Notice, ROUTINE_WITHIN, Urgency};
use crate::protocol::membership::view;
use crate::protocol::path::Path;
use crate::protocol::state::{
    Applied, Change, Entry, Map, Members, OwnMap, Peer, Replica, is_transient,
};
use crate::protocol::wire::{OwnerDelta, UPDATE_BYTES, UPDATE_ENTRY_BYTES};
use crate::value::{Key, NAME_KEY, RESERVED_PREFIX, Value};

/// Sets one of this node's keys, and returns its version.
pub(crate) fn set(
    cx: &mut Context,
    key: &str,
    value: Value,
    deadline: Option<Instant>,
) -> Result<u64, Error> {
    check_entry(&cx.config.limits, key, value.as_msgpack().len())?;
    store(cx, key, value, deadline)
}

/// Like [`set`], for a key and value whose sizes have already been checked.
pub(crate) fn store(
    cx: &mut Context,
    key: &str,
    value: Value,
    deadline: Option<Instant>,
) -> Result<u64, Error> {
    expire(cx);
    let limits = cx.config.limits;
    let len = value.as_msgpack().len();
    let map = cx.members.own().map();
    if map.live_size_with(key, len).exceeds(&limits) {
        return Err(map_full(map));
    }
    // Tombstones may take as much space as the live keys. Beyond that, the oldest are dropped
    // early, and members that haven't received them have to fetch the whole map.
    while cx.members.own().is_full_with(key, len, &limits) {
        let had_tombstones = cx.members.change_own(OwnMap::collect_half);
        if !had_tombstones {
            break;
        }
    }
    let urgency = urgency_of(cx, key);
    write(cx, urgency, |own, _| own.set(&key.into(), value, deadline));
    let version = cx.members.own().map().get(key).map_or(0, |entry| entry.version);
    // The deadline may have passed already.
    expire(cx);
    Ok(version)
}

pub(crate) fn check_entry(limits: &Limits, key: &str, len: usize) -> Result<(), Error> {
    if key.len() > MAX_KEY_BYTES {
        return Err(Error::KeyTooLong { len: key.len(), limit: MAX_KEY_BYTES });
    }
    check_value(limits, len)
}

pub(crate) fn check_value(limits: &Limits, len: usize) -> Result<(), Error> {
    if len > limits.value_bytes {
        return Err(Error::ValueTooLarge { len, limit: limits.value_bytes });
    }
    Ok(())
}

fn map_full(map: &Map) -> Error {
    let size = map.live_size();
    Error::MapFull { keys: size.keys, bytes: size.bytes }
}

/// Like [`set_many`], but each member applies the changes atomically.
pub(crate) fn update(
    cx: &mut Context,
    changes: BTreeMap<&str, Option<Value>>,
) -> Result<(), Error> {
    let mut len = 0;
    for (key, value) in &changes {
        let value_len = value.as_ref().map_or(0, |value| value.as_msgpack().len());
        len += key.len() + value_len + UPDATE_ENTRY_BYTES;
    }
    if len > UPDATE_BYTES && changes.len() > 1 {
        return Err(Error::UpdateTooLarge { len, limit: UPDATE_BYTES });
    }
    expire(cx);
    let keys: Vec<&str> = changes.keys().copied().collect();
    let from = cx.members.own().progress().max_version;
    set_many(cx, changes)?;
    if cx.members.own().progress().max_version > from {
        let mut rewritten = Vec::new();
        let changed = |change| rewritten.push(change);
        let limits = &cx.config.limits;
        cx.members.change_own(|own| own.bind_together(cx.now, from, &keys, limits, changed));
        for change in rewritten {
            view::own_map_changed(cx, change);
        }
    }
    Ok(())
}

/// Sets and deletes several of this node's keys. If any exceeds a limit, nothing is changed.
pub(crate) fn set_many(
    cx: &mut Context,
    changes: BTreeMap<&str, Option<Value>>,
) -> Result<(), Error> {
    expire(cx);
    let map = cx.members.own().map();
    let limits = cx.config.limits;
    let mut size = map.live_size();
    let mut deletions = Vec::new();
    let mut shrinking = Vec::new();
    let mut growing = Vec::new();
    for (key, new) in changes {
        let bytes_of = |value: &Value| key.len() + value.as_msgpack().len() + Entry::OVERHEAD;
        let old_bytes = map.get(key).and_then(|entry| entry.readable(cx.now)).map(bytes_of);
        if let Some(old_bytes) = old_bytes {
            size.remove_entry(old_bytes);
        }
        let Some(value) = new else {
            deletions.push(key);
            continue;
        };
        check_entry(&limits, key, value.as_msgpack().len())?;
        let new_bytes = bytes_of(&value);
        size.add_entry(new_bytes);
        if new_bytes > old_bytes.unwrap_or(0) {
            growing.push((key, value));
        } else {
            shrinking.push((key, value));
        }
    }
    if size.exceeds(&limits) {
        return Err(map_full(map));
    }
    // This order ensures that no intermediate step exceeds a limit. It also keeps tombstones from
    // separating an update's values, which must stay consecutive after tombstones are collected.
    for key in deletions {
        delete(cx, key);
    }
    for (key, value) in shrinking.into_iter().chain(growing) {
        set(cx, key, value, None)?;
    }
    Ok(())
}

/// Deletes one of this node's keys, and returns the tombstone's version.
pub(crate) fn delete(cx: &mut Context, key: &str) -> Option<u64> {
    expire(cx);
    let urgency = urgency_of(cx, key);
    let was_deleted = write(cx, urgency, |own, now| own.delete(now, key));
    was_deleted.then_some(cx.members.own().progress().max_version)
}

/// The urgency of the write to one of this node's keys that is about to happen.
fn urgency_of(cx: &mut Context, key: &str) -> Urgency {
    let old_version = cx.members.own_version_before(cx.now, ROUTINE_WITHIN);
    if is_transient(key) {
        Urgency::Awaited
    } else if cx.members.own().map().get(key).is_some_and(|entry| entry.version > old_version) {
        Urgency::Routine
    } else {
        Urgency::Rare
    }
}

/// Writes to this node's map and publishes the change. Returns whether there was one.
fn write(
    cx: &mut Context,
    urgency: Urgency,
    write: impl FnOnce(&mut OwnMap, Instant) -> Option<Change>,
) -> bool {
    let from = cx.members.own().progress().max_version;
    let Some(change) = cx.members.change_own(|own| write(own, cx.now)) else { return false };
    note_for_layers(&mut cx.reserved_changes, cx.members.me(), change.key());
    view::own_map_changed(cx, change);
    if cx.members.own().progress().max_version > from {
        cx.notify(Notice::MapChanged(cx.me(), from, urgency));
    }
    true
}

fn note_for_layers(changes: &mut Option<Vec<(PeerAddr, Key)>>, owner: PeerAddr, key: &Key) {
    if let Some(changes) = changes
        && key.starts_with(RESERVED_PREFIX)
    {
        changes.push((owner, key.clone()));
    }
}

/// Applies a delta that arrived from `source`, `age` ago. Set `is_recent` if other members may not
/// have it yet.
pub(crate) fn apply(
    cx: &mut Context,
    source: &Path,
    part: &OwnerDelta<'_>,
    age: Duration,
    is_recent: bool,
) -> Applied {
    let owner = part.owner;
    let delta = &part.delta;
    // A new generation begins with a record.
    let member = cx.members.of_generation(owner, delta.generation);
    let Some(held) = member.map(|member| member.full_progress()) else { return Applied::Nothing };
    if delta.owner_version <= held.max_version && delta.gc_version <= held.gc_version {
        // Most changes arrive twice.
        return Applied::Nothing;
    }
    let now = cx.now;
    let limits = limits_for(&cx.members, &cx.config.limits, owner);
    let mut refused = Vec::new();
    let mut keys = std::mem::take(&mut cx.key_cache);
    let mut urgency = if delta.is_rare { Urgency::Rare } else { Urgency::Routine };
    let mut oversized = None;
    let entries = part.entries.clone().flatten().map(|entry| {
        if urgency == Urgency::Routine
            && entry.version > held.max_version
            && is_transient(entry.key)
        {
            urgency = Urgency::Awaited;
        }
        let entry = entry.to_entry(age, &mut keys);
        if entry.content.size() > limits.largest_value_of(&entry.key) {
            oversized = Some((entry.key.clone(), entry.content.size()));
        }
        entry
    });
    let has_joined = cx.has_joined();
    let mut applied = Applied::Nothing;
    let mut has_all_values = true;
    change_copy(cx, owner, |copy, changed| {
        applied = copy.apply(now, delta, entries, &limits, changed, |reason| refused.push(reason));
        has_all_values = copy.map().has_all_values();
        if !has_joined {
            // They are from before this node's time.
            copy.decline_transient();
        }
    });
    cx.key_cache = keys;
    if let Some((key, bytes)) = oversized.filter(|_| !refused.is_empty()) {
        symptom!(
            cx,
            Symptom::SkippedValue,
            "reads here miss {:?} of {}, because its value is {bytes} bytes long \
             (`limits.value_bytes` is {})",
            &*key,
            cx.members.label(owner),
            limits.value_bytes
        );
    }
    if let Some(reason) = refused.first() {
        symptom!(
            cx,
            Symptom::SkippedEntries,
            "this node lacks {} new entries of {}, so reads here miss them: {reason}",
            refused.len(),
            cx.members.label(owner)
        );
    }
    for reason in refused {
        cx.refuse(reason, source.to);
    }
    match applied {
        Applied::Forward => {
            let Some(member) = cx.members.get(owner) else { return applied };
            cx.departures.on_map_changed(now, owner, member);
            let progress = member.progress();
            let full = member.full_progress();
            if is_recent && full != held && !delta.omits_transient {
                cx.notify(Notice::MapChanged(owner, held.max_version, urgency));
            }
            if full != progress && delta.omits_transient {
                cx.notify(Notice::MissingEntries { owner, progress, source: *source, is_recent });
            }
            if !has_all_values {
                cx.notify(Notice::MissingValues(owner, *source));
            }
        }
        Applied::Gap => cx.stats.gaps += 1,
        Applied::Nothing => {}
    }
    applied
}

/// Stores a large value that was fetched.
pub(crate) fn store_value(
    cx: &mut Context,
    from: SocketAddr,
    owner: PeerAddr,
    key: &Key,
    entry: Entry,
) {
    let now = cx.now;
    let limits = limits_for(&cx.members, &cx.config.limits, owner);
    let mut refused = None;
    change_copy(cx, owner, |copy, changed| {
        copy.take_value(now, key, entry, &limits, changed, |reason| refused = Some(reason));
    });
    if let Some(reason) = refused {
        cx.refuse(reason, from);
    }
    cx.notify(Notice::ValueArrived(owner));
}

/// Modifies the copy of a map. `change` is given a callback for publishing events.
pub(crate) fn change_copy(
    cx: &mut Context,
    owner: PeerAddr,
    change: impl FnOnce(&mut Replica, &mut dyn FnMut(Change)),
) {
    change_member(cx, owner, None, |member, changed| {
        member.change_copy(|copy| change(copy, changed));
    });
}

/// Changes a peer together with its map, and notices if that changes its name. If the change is a
/// restart, `generation` is the new generation, which the events will carry.
pub(crate) fn change_member(
    cx: &mut Context,
    owner: PeerAddr,
    generation: Option<u64>,
    change: impl FnOnce(&mut Peer, &mut dyn FnMut(Change)),
) {
    let name = cx.members.name(owner);
    let first_event = cx.out.events.len();
    let mut is_name_affected = false;
    let is_arriving = cx.members.change(owner, |member| {
        let generation = generation.unwrap_or(member.generation());
        change(member, &mut |change| {
            if change.key().as_ref() == NAME_KEY {
                is_name_affected = true;
            }
            note_for_layers(&mut cx.reserved_changes, owner, change.key());
            cx.out.events.push(view::event_of(owner, &name, generation, cx.now, change));
        });
        member.is_arriving()
    });
    view::review_changes(cx, owner, first_event, is_name_affected);
    if is_arriving == Some(true) {
        cx.notify(Notice::MapArriving(owner));
    }
}

/// The limits for one copy, with `total_bytes` lowered to the memory still available to it.
fn limits_for(members: &Members, limits: &Limits, owner: PeerAddr) -> Limits {
    let used = members.get(owner).map_or(0, |member| member.map().bytes());
    let free = limits.total_bytes.saturating_sub(members.copied_bytes());
    Limits { total_bytes: used.saturating_add(free), ..*limits }
}

/// Whether adding `more` bytes would leave less than an eighth of `total_bytes` free.
pub(crate) fn is_short_of_memory(members: &Members, limits: &Limits, more: usize) -> bool {
    let limit = limits.total_bytes;
    members.copied_bytes().saturating_add(more) > limit - limit / 8
}

/// When [`expire`] next has work to do.
pub(crate) fn next_deadline(members: &Members, grace: Duration) -> Option<Instant> {
    let copied = members.next_deadline().map(|(deadline, _)| deadline);
    let own = members.own().map().next_deadline();
    [own, copied, next_collection(members.own(), grace)].into_iter().flatten().min()
}

/// Expires the entries that are due in all maps, and drops old tombstones.
pub(crate) fn expire(cx: &mut Context) {
    let now = cx.now;
    while cx.members.own().map().next_deadline().is_some_and(|deadline| deadline <= now) {
        // Every member expires its own copy, so nobody is waiting for the tombstone.
        write(cx, Urgency::Routine, OwnMap::expire_next);
    }
    while let Some((deadline, owner)) = cx.members.next_deadline()
        && deadline <= now
    {
        change_copy(cx, owner, |copy, changed| {
            if let Some(change) = copy.expire_next(now) {
                changed(change);
            }
        });
    }
    if next_collection(cx.members.own(), cx.config.grace).is_some_and(|due| due <= now) {
        cx.members.change_own(|own| own.collect(now - cx.config.grace));
    }
}

/// Every collection forces lagging copies to fetch the whole map, so collections should be rare.
/// All tombstones older than the grace period are therefore dropped together, at most once per
/// grace period.
fn next_collection(own: &OwnMap, grace: Duration) -> Option<Instant> {
    own.oldest_tombstone().map(|made| made + grace * 2)
}

//! Changes of maps with their events and notices: writes, deltas, and the ends of TTLs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::Limits;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::Peer;
use crate::protocol::context::{Context, Notice};
use crate::protocol::listing;
use crate::protocol::path::Path;
use crate::protocol::state::{Applied, Change, Entry, Member, OwnMap, Replica};
use crate::protocol::wire::{OwnerDelta, UPDATE_BYTES, UPDATE_ENTRY_BYTES};
use crate::value::{Key, NAME_KEY, Value};

/// Sets a key of this node, and returns its version.
pub(super) fn set(
    cx: &mut Context,
    key: &str,
    value: Value,
    deadline: Option<Instant>,
) -> Result<u64, Error> {
    expire(cx);
    let (limits, len) = (cx.config.limits, value.as_bytes().len());
    check_entry(&limits, key, len)?;
    let (keys, bytes) = cx.members.own().map().live_size_with(key, len);
    if keys > limits.keys || bytes > limits.map_bytes {
        let (keys, bytes) = cx.members.own().map().live_size();
        return Err(Error::MapFull { keys, bytes });
    }
    // Tombstones may take as much space as the keys. The oldest are dropped early if there are
    // more. Members that have not received them then fetch the whole map.
    while cx.members.own().is_full_with(key, len, &limits)
        && cx.members.change_own(OwnMap::collect_half)
    {}
    write(cx, |own, _| own.set(&key.into(), value, deadline));
    let version = cx.members.own().map().get(key).map_or(0, |entry| entry.version);
    // The deadline may have passed already.
    expire(cx);
    Ok(version)
}

fn check_entry(limits: &Limits, key: &str, len: usize) -> Result<(), Error> {
    if key.len() > limits.key_bytes {
        return Err(Error::KeyTooLong { len: key.len(), limit: limits.key_bytes });
    }
    if len > limits.value_bytes {
        return Err(Error::ValueTooLarge { len, limit: limits.value_bytes });
    }
    Ok(())
}

/// [`set_many`] for changes that all members receive at once.
pub(super) fn update(
    cx: &mut Context,
    changes: BTreeMap<&str, Option<Value>>,
) -> Result<(), Error> {
    let size = |(key, value): (&&str, &Option<Value>)| {
        key.len() + value.as_ref().map_or(0, |value| value.as_bytes().len()) + UPDATE_ENTRY_BYTES
    };
    let len: usize = changes.iter().map(size).sum();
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
            listing::own_map_changed(cx, change);
        }
    }
    Ok(())
}

/// Sets and deletes several keys of this node, or none if one of them exceeds a limit.
pub(super) fn set_many(
    cx: &mut Context,
    changes: BTreeMap<&str, Option<Value>>,
) -> Result<(), Error> {
    expire(cx);
    let (map, limits) = (cx.members.own().map(), cx.config.limits);
    let (mut keys, mut bytes) = map.live_size();
    let mut deletions = Vec::new();
    let mut shrinking = Vec::new();
    let mut growing = Vec::new();
    for (key, new) in changes {
        let size = |value: &Value| key.len() + value.as_bytes().len() + Entry::OVERHEAD;
        new.iter().try_for_each(|new| check_entry(&limits, key, new.as_bytes().len()))?;
        let old = map.get(key).and_then(|entry| entry.readable(cx.now)).map(size);
        keys = keys + usize::from(new.is_some()) - usize::from(old.is_some());
        bytes = bytes + new.as_ref().map_or(0, size) - old.unwrap_or(0);
        match new {
            None => deletions.push(key),
            Some(value) if Some(size(&value)) > old => growing.push((key, value)),
            Some(value) => shrinking.push((key, value)),
        }
    }
    if keys > limits.keys || bytes > limits.map_bytes {
        let (keys, bytes) = map.live_size();
        return Err(Error::MapFull { keys, bytes });
    }
    // In this order no step exceeds a limit. It also keeps tombstones from separating the values of
    // an update, which have to stay consecutive when the tombstones are collected.
    for key in deletions {
        delete(cx, key);
    }
    for (key, value) in shrinking.into_iter().chain(growing) {
        set(cx, key, value, None)?;
    }
    Ok(())
}

/// Deletes a key of this node, and returns the version of the deletion.
pub(super) fn delete(cx: &mut Context, key: &str) -> Option<u64> {
    expire(cx);
    write(cx, |own, now| own.delete(now, key)).then(|| cx.members.own().progress().max_version)
}

/// Returns whether the map of this node has changed.
fn write(cx: &mut Context, write: impl FnOnce(&mut OwnMap, Instant) -> Option<Change>) -> bool {
    let from = cx.members.own().progress().max_version;
    let Some(change) = cx.members.change_own(|own| write(own, cx.now)) else { return false };
    listing::own_map_changed(cx, change);
    cx.notify(Notice::MapChanged(cx.me(), from));
    true
}

/// Applies a delta that arrived from `source`, `age` ago. `is_recent` if other members may lack it.
pub(super) fn apply(
    cx: &mut Context,
    source: &Path,
    part: &OwnerDelta<'_>,
    age: Duration,
    is_recent: bool,
) -> Applied {
    let (owner, delta, now) = (part.owner, &part.delta, cx.now);
    // A new generation begins with a record.
    let member = cx.members.of_generation(owner, delta.generation);
    let Some(held) = member.map(|member| member.progress()) else { return Applied::Nothing };
    if delta.owner_version <= held.max_version && delta.gc_version <= held.gc_version {
        // Most changes arrive twice.
        return Applied::Nothing;
    }
    let (limits, mut refused) = (limits_for(cx, owner), Vec::new());
    let mut keys = std::mem::take(&mut cx.key_cache);
    let entries = part.entries.clone().flatten().map(|entry| entry.to_entry(age, &mut keys));
    let (mut applied, mut has_all_values) = (Applied::Nothing, true);
    change_copy(cx, owner, |copy, changed| {
        applied = copy.apply(now, delta, entries, &limits, changed, |reason| refused.push(reason));
        has_all_values = copy.map().has_all_values();
    });
    cx.key_cache = keys;
    refused.into_iter().for_each(|reason| cx.refuse(reason, source.to));
    cx.stats.gaps += u64::from(applied == Applied::Gap);
    if applied == Applied::Forward && is_recent {
        cx.notify(Notice::MapChanged(owner, held.max_version));
    }
    if applied == Applied::Forward && !has_all_values {
        cx.notify(Notice::MissingValues(owner, *source));
    }
    applied
}

/// Stores a large value that was fetched.
pub(super) fn store_value(
    cx: &mut Context,
    from: SocketAddr,
    owner: Peer,
    key: &Key,
    entry: Entry,
) {
    let (now, limits, mut refused) = (cx.now, limits_for(cx, owner), None);
    change_copy(cx, owner, |copy, changed| {
        copy.take_value(now, key, entry, &limits, changed, |reason| refused = Some(reason));
    });
    refused.into_iter().for_each(|reason| cx.refuse(reason, from));
    cx.notify(Notice::ValueArrived(owner));
}

/// Changes the copy of a map. The second argument of `change` publishes an event.
pub(super) fn change_copy(
    cx: &mut Context,
    owner: Peer,
    change: impl FnOnce(&mut Replica, &mut dyn FnMut(Change)),
) {
    change_member(cx, owner, None, |member, changed| {
        member.change_copy(|copy| change(copy, changed));
    });
}

/// Changes a peer with its map, and follows its name. `generation` is that of a restart.
pub(super) fn change_member(
    cx: &mut Context,
    owner: Peer,
    generation: Option<u64>,
    change: impl FnOnce(&mut Member, &mut dyn FnMut(Change)),
) {
    let name = cx.members.name(owner);
    let first_event = cx.out.events.len();
    let mut is_name_affected = false;
    let is_arriving = cx.members.change(owner, |member| {
        let generation = generation.unwrap_or(member.generation());
        change(member, &mut |change| {
            is_name_affected |= &**change.key() == NAME_KEY;
            cx.out.events.push(listing::event_of(owner, &name, generation, cx.now, change));
        });
        member.is_arriving()
    });
    listing::review_changes(cx, owner, first_event, is_name_affected);
    if is_arriving == Some(true) {
        cx.notify(Notice::MapArriving(owner));
    }
}

/// The limits of a copy. `total_bytes` is the part of the memory for all maps that it may use.
fn limits_for(cx: &Context, owner: Peer) -> Limits {
    let bytes = cx.members.get(owner).map_or(0, |member| member.map().bytes());
    let left = cx.config.limits.total_bytes.saturating_sub(cx.members.copied_bytes());
    Limits { total_bytes: bytes.saturating_add(left), ..cx.config.limits }
}

/// Whether less than an eighth of the memory for all maps would be free with this many bytes more.
pub(super) fn is_short_of_memory(cx: &Context, more: usize) -> bool {
    let limit = cx.config.limits.total_bytes;
    cx.members.copied_bytes().saturating_add(more) > limit - limit / 8
}

/// The time at which [`expire`] has something to do.
pub(super) fn next_deadline(cx: &Context) -> Option<Instant> {
    let copied = cx.members.next_deadline().map(|(deadline, _)| deadline);
    let own = cx.members.own().map().next_deadline();
    [own, copied, next_collection(cx)].into_iter().flatten().min()
}

/// Ends the TTLs that are due in all maps, and drops old tombstones.
pub(super) fn expire(cx: &mut Context) {
    let now = cx.now;
    while cx.members.own().map().next_deadline().is_some_and(|deadline| deadline <= now) {
        write(cx, OwnMap::expire_next);
    }
    while let Some((_, owner)) = cx.members.next_deadline().filter(|(due, _)| *due <= now) {
        change_copy(cx, owner, |copy, changed| copy.expire_next(now).into_iter().for_each(changed));
    }
    if next_collection(cx).is_some_and(|due| due <= now) {
        cx.members.change_own(|own| own.collect(now - cx.config.grace));
    }
}

/// Collections are rare, because each makes copies that are further behind fetch the whole map. So
/// all tombstones older than the grace period are dropped together, once in a grace period.
fn next_collection(cx: &Context) -> Option<Instant> {
    cx.members.own().oldest_tombstone().map(|made| made + cx.config.grace * 2)
}

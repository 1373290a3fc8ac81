//! Invariants between the owner and a holder.

use grapevine_cluster::internals::{Content, Entry};

use crate::model::holder::Holder;
use crate::model::owner::Owner;
use crate::model::rules::{KEYS, Rules};

/// Checks the invariant of van Renesse et al. 2008, extended by the GC version, between the owner
/// and a holder of its current run:
///
/// - The holder is not ahead of the owner.
/// - For a key whose last write is not above the `max_version` of the holder, the holder has the
///   entry of the owner, or has hidden it by its own clock. If the owner has collected the
///   tombstone, the holder has no value.
/// - For any other key, the entry of the holder is older. If the last write is not above the GC
///   version of the holder, it has no confirmed entry, because every copy that may serve it has
///   passed that write.
pub fn invariant(owner: &Owner, holder: &Holder) -> Result<(), String> {
    let (far, progress) = (owner.own.progress(), holder.replica.progress());
    if progress.generation > far.generation {
        return Err("has a generation that never existed".to_owned());
    }
    if progress.generation < far.generation {
        return Ok(());
    }
    if progress.max_version > far.max_version || progress.gc_version > far.gc_version {
        return Err(format!("is ahead of the owner, {far:?}"));
    }
    for (key, name) in KEYS.iter().enumerate() {
        let (current, held, last) =
            (owner.own.map().get(name), holder.confirmed(name), owner.last[key]);
        let right = if last <= progress.max_version {
            match (current, held) {
                (Some(current), Some(held)) => {
                    current.version == held.version && same_content(current, held)
                }
                (Some(current), None) => holder.refuses && current.content.size() > 1,
                (None, Some(held)) => !matches!(held.content, Content::Value(_)),
                (None, None) => true,
            }
        } else {
            held.is_none_or(|held| held.version < last && last > progress.gc_version)
        };
        if !right {
            return Err(format!(
                "confirmed {held:?} of `{name}`, the owner has {current:?}, last written at {last}"
            ));
        }
    }
    Ok(())
}

/// Checks that a holder does not lose a key that its owner has had all the time.
pub fn flicker(
    owner: &Owner,
    before: &Holder,
    after: &Holder,
    rules: &Rules,
) -> Result<(), String> {
    let (was, is) = (before.readable(), after.readable());
    for (key, streak) in owner.streak.into_iter().enumerate() {
        let may_lose = rules.crowded() || before.refuses && rules.is_big(KEYS[key]);
        if streak != 0 && was[key] >= streak && is[key] == 0 && !may_lose {
            return Err(format!(
                "lost `{}`, which the owner has had since write {streak}",
                KEYS[key]
            ));
        }
    }
    Ok(())
}

fn same_content(current: &Entry, held: &Entry) -> bool {
    let by_own_clock =
        current.deadline.is_some() && held.deadline.is_some() && held.content == Content::Expired;
    let is_missing = held.content == Content::Awaited(current.value_id());
    current.content == held.content || by_own_clock || is_missing
}

/// Checks that a holder has everything that the owner has.
pub fn is_complete(owner: &Owner, holder: &Holder) -> Result<(), String> {
    let (far, progress) = (owner.own.progress(), holder.replica.progress());
    if (progress.generation, progress.max_version) != (far.generation, far.max_version) {
        return Err(format!("stopped at {progress:?} of {far:?}"));
    }
    if !holder.all_confirmed() {
        return Err("still has stale or missing entries".to_owned());
    }
    invariant(owner, holder)
}

//! Reports this node's writes that have provably lost to a concurrent one.

use crate::protocol::context::symptoms::Symptom;
use crate::protocol::layer::Maps;
use crate::protocol::state::{SharedRecord, Stored};
use crate::value::Value;

/// Whether the records prove that `winner` has replaced another value that its writer hadn't seen.
///
/// A table only moves on to later records, so if the winner's writer had seen the loser, it would
/// have replaced that or something later. Writes with a TTL don't say what they have replaced, and
/// neither do those of members that lack the field, so those never count.
pub(super) fn is_lost(loser: &SharedRecord, winner: &SharedRecord) -> bool {
    let Some(seen) = winner.remarks().seen else { return false };
    seen < loser.stamp().timestamp
        && loser.remarks().seen.is_some()
        && loser.stamp().writer != winner.stamp().writer
        && !have_the_same_effect(loser, winner)
}

fn have_the_same_effect(one: &SharedRecord, other: &SharedRecord) -> bool {
    match (one.content(), other.content()) {
        (Some(one), Some(other)) => {
            Value::from_msgpack(one).means_the_same_as(&Value::from_msgpack(other))
        }
        (one, other) => one == other,
    }
}

/// Counts and logs the record that was replaced, if it is a lost write of this node.
pub(super) fn report_if_lost(maps: &mut Maps<'_>, stored: &Stored) {
    let Stored { key, replaced: Some(loser), record: winner } = stored else { return };
    let members = maps.members();
    if !is_lost(loser, winner) || members.name(members.me()) != loser.stamp().writer {
        return;
    }
    maps.stats().shared_writes_lost += 1;
    let text = format_args!(
        "this node's write to the shared key {key:?} was lost: {} changed the key without having \
         seen it, and that change is dated later; check the key, and write it again if necessary",
        winner.stamp().writer
    );
    maps.log(Symptom::LostWrite, text);
}

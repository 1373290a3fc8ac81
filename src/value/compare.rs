//! Compares values by what they mean. Languages differ in how they order the fields of a map, and
//! in whether they tell `1` from `1.0`.

use std::collections::HashMap;

use super::items::{Item, Items};
use super::print::to_json;

/// Returns whether the next items, and everything inside them, are equivalent.
pub(super) fn mean_the_same(one: Items<'_>, other: Items<'_>) -> bool {
    let mut ours = one;
    let mut theirs = other;
    match (ours.read(), theirs.read()) {
        (Item::List(len), Item::List(other_len)) => {
            len == other_len && (0..len).all(|_| mean_the_same(ours.pass(), theirs.pass()))
        }
        (Item::Map(len), Item::Map(other_len)) if len == other_len => {
            let mut their_fields = HashMap::new();
            for _ in 0..len {
                their_fields.entry(theirs.read_key()).or_insert(theirs.pass());
            }
            (0..len).all(|_| {
                let found = their_fields.get(&ours.read_key());
                found.is_some_and(|found| mean_the_same(ours.pass(), *found))
            })
        }
        (Item::List(_) | Item::Map(_), _) | (_, Item::List(_) | Item::Map(_)) => false,
        _ => to_json(one).trim_end_matches(".0") == to_json(other).trim_end_matches(".0"),
    }
}

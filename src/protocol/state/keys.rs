//! Lets the copies of different maps share their keys.

use crate::value::Key;

const SLOTS: usize = 512;

/// The keys that were received most recently. Members tend to use the same keys, and without this
/// cache every copy of a map would allocate its own.
#[derive(Debug, Default)]
pub struct KeyCache {
    /// Indexed by a hash of the key. Empty until the first key arrives.
    slots: Vec<Option<Key>>,
}

impl KeyCache {
    /// Returns the key with this text, and allocates it only if it isn't cached.
    pub fn get(&mut self, text: &str) -> Key {
        self.slots.resize(SLOTS, None);
        let slot = &mut self.slots[weak_hash(text) % SLOTS];
        match slot {
            Some(key) if **key == *text => key.clone(),
            _ => slot.insert(text.into()).clone(),
        }
    }
}

/// A collision only costs an allocation, so a weak hash will do.
fn weak_hash(text: &str) -> usize {
    text.bytes().fold(0, |hash: usize, byte| hash.wrapping_mul(31).wrapping_add(byte.into()))
}

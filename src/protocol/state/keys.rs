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
        // A collision only costs an allocation, so a weak hash will do.
        let mix = |hash: usize, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        match &mut self.slots[text.bytes().fold(0, mix) % SLOTS] {
            Some(key) if **key == *text => key.clone(),
            slot => slot.insert(text.into()).clone(),
        }
    }
}

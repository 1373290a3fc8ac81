//! The zone of a member.

use std::fmt;
use std::num::NonZeroU8;

/// The name of an availability zone or region: 1 to 32 ASCII letters, digits and punctuation marks.
///
/// It is stored inline, so that member records can be copied and decoded without allocating.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Zone {
    len: NonZeroU8,
    bytes: [u8; Zone::MAX_BYTES],
}

impl Zone {
    /// The longest name. The names that the large clouds use are well below it.
    pub const MAX_BYTES: usize = 32;

    /// Returns the zone with this name, or `None` if the name is invalid.
    pub fn new(name: &str) -> Option<Zone> {
        if name.len() > Zone::MAX_BYTES || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }
        let len = NonZeroU8::new(name.len() as u8)?;
        let mut bytes = [0; Zone::MAX_BYTES];
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        Some(Zone { len, bytes })
    }

    /// The name of the zone.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..usize::from(self.len.get())]).unwrap_or_default()
    }
}

impl fmt::Debug for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

//! The shared keys under which records, retirements and drains are stored.

use grapevine_cluster::support::{MAX_KEY_BYTES, ROUTES_PREFIX};
use siphasher::sip128::SipHasher13;

/// Returns the shared key with this name, or with its hash if the name is too long.
pub(crate) fn key_for(name: &str) -> String {
    if ROUTES_PREFIX.len() + name.len() <= MAX_KEY_BYTES {
        return format!("{ROUTES_PREFIX}{name}");
    }
    format!("{ROUTES_PREFIX}#{:032x}", SipHasher13::new().hash(name.as_bytes()).as_u128())
}

//! A pre-shared key, and the keys that are derived from it.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64ct::{Base64, Encoding};
use hkdf::Hkdf;
use sha2::Sha256;
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use crate::error::Error;

/// The size of a key.
const KEY_BYTES: usize = 32;
/// The length of a key in base64, with padding.
const TEXT_BYTES: usize = 44;
/// An upper bound on the stack space that key derivation uses.
const STACK_BYTES: usize = 8 << 10;

/// A pre-shared key: 32 random bytes.
///
/// Keys are written in base64, as printed by `grapevine keygen` or `openssl rand -base64 32`.
/// `Debug` and `Display` show only the key's [ID](SecretKey::id), so they are safe to use in logs.
/// Clones share one allocation, which is zeroed when the last clone is dropped.
///
/// ```
/// use grapevine_cluster::keyring::SecretKey;
///
/// let key = SecretKey::generate()?;
/// let same: SecretKey = key.to_base64().parse()?;
/// assert_eq!(same, key);
/// assert!(!format!("{key:?}").contains(key.to_base64().as_str()));
/// assert!("a pass phrase".parse::<SecretKey>().is_err());
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone)]
pub struct SecretKey(Arc<Secret>);

/// Filled in place, because moving it would leave a copy in memory.
#[derive(Default)]
struct Secret {
    key: Zeroizing<[u8; KEY_BYTES]>,
    datagrams: Zeroizing<[u8; KEY_BYTES]>,
    services: Zeroizing<[u8; KEY_BYTES]>,
    id: KeyId,
}

/// Identifies an encryption key with eight hexadecimal digits derived from it.
///
/// The ID is not secret. Each encrypted datagram contains the first two digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId([u8; 4]);

impl SecretKey {
    /// Creates a key from the 32 bytes that `fill` writes.
    ///
    /// # Errors
    /// Returns any error from `fill`.
    pub(crate) fn from_fill<E>(
        fill: impl FnOnce(&mut [u8; KEY_BYTES]) -> Result<(), E>,
    ) -> Result<SecretKey, E> {
        let mut secret = Arc::<Secret>::default();
        if let Some(secret) = Arc::get_mut(&mut secret) {
            fill(&mut secret.key)?;
            derive(secret);
            overwrite_the_stack();
        }
        Ok(SecretKey(secret))
    }

    /// Creates a key from 32 random bytes.
    ///
    /// Don't use a passphrase, because an attacker who captures a single datagram can brute-force
    /// it offline. Zero `bytes` once you've created the key.
    pub fn from_bytes(bytes: &[u8; KEY_BYTES]) -> SecretKey {
        let Ok(key) = SecretKey::from_fill(|key| {
            key.copy_from_slice(bytes);
            Ok::<(), Infallible>(())
        });
        key
    }

    /// Returns the key's ID, which is safe to display.
    pub fn id(&self) -> KeyId {
        self.0.id
    }

    /// Encodes the key in base64. The returned string is zeroed when it is dropped.
    pub fn to_base64(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(vec![0; TEXT_BYTES]);
        let encoded = Base64::encode(&*self.0.key, &mut text).unwrap_or_default();
        Zeroizing::new(encoded.to_owned())
    }

    /// The key that encrypts datagrams.
    pub(crate) fn for_datagrams(&self) -> &[u8; KEY_BYTES] {
        &self.0.datagrams
    }

    /// Returns the derived key for service connections. It reveals nothing about the datagram key,
    /// but must be kept just as secret.
    #[doc(hidden)]
    pub fn for_services(&self) -> &[u8; KEY_BYTES] {
        &self.0.services
    }
}

/// HKDF with SHA-256 (RFC 5869), without a salt: one derived key for each purpose.
fn derive(secret: &mut Secret) {
    // `expand` cannot fail for these sizes. If it did, the derived keys would still be secret.
    *secret.datagrams = *secret.key;
    *secret.services = *secret.key;
    let derivation = Hkdf::<Sha256>::new(None, &*secret.key);
    let uses: [(&str, &mut [u8]); 3] = [
        ("grapevine 1 datagrams", &mut *secret.datagrams),
        ("grapevine 1 services", &mut *secret.services),
        ("grapevine 1 key id", &mut secret.id.0),
    ];
    for (name, output) in uses {
        let _ = derivation.expand(name.as_bytes(), output);
    }
}

/// Overwrites the copies of the key that hashing leaves on the stack.
#[inline(never)]
pub fn overwrite_the_stack() {
    let mut below = [0_u8; STACK_BYTES];
    below.zeroize();
}

impl FromStr for SecretKey {
    type Err = Error;

    /// Parses base64 with padding. A key of all zeros is refused, because it is a placeholder.
    fn from_str(text: &str) -> Result<SecretKey, Error> {
        // The error must not contain the text, which may be most of a key.
        let problem = || {
            let len = text.len();
            let problem = format!(
                "a string of {len} characters is not a key; \
                 expected 32 bytes in base64 ({TEXT_BYTES} characters), \
                 as printed by `grapevine keygen` or `openssl rand -base64 32`"
            );
            Error::Keyring { problem }
        };
        SecretKey::from_fill(|key| {
            let decoded = Base64::decode(text, key).map_err(|_| problem())?;
            if decoded.len() != KEY_BYTES {
                return Err(problem());
            }
            if decoded.ct_eq(&[0; KEY_BYTES]).into() {
                let problem = "the key is all zeros; create one with `grapevine keygen` or \
                               `openssl rand -base64 32`";
                return Err(Error::Keyring { problem: problem.to_owned() });
            }
            Ok(())
        })
    }
}

impl PartialEq for SecretKey {
    /// Compares in constant time.
    fn eq(&self, other: &SecretKey) -> bool {
        self.0.key.ct_eq(&*other.0.key).into()
    }
}

impl Eq for SecretKey {}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({})", self.0.id)
    }
}

impl fmt::Display for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.id.fmt(f)
    }
}

impl KeyId {
    /// Returns the single byte that identifies the key in datagrams and handshakes. It is never 0,
    /// which means no encryption. Several keys in a keyring may share the same byte.
    #[doc(hidden)]
    pub fn on_the_wire(self) -> u8 {
        self.0[0].max(1)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:08x}", u32::from_be_bytes(self.0)))
    }
}

impl FromStr for KeyId {
    type Err = Error;

    fn from_str(text: &str) -> Result<KeyId, Error> {
        let is_hex = text.len() == 8 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        if is_hex && let Ok(number) = u32::from_str_radix(text, 16) {
            return Ok(KeyId(number.to_be_bytes()));
        }
        // Don't quote the input, in case someone passed a key by mistake.
        let problem = "invalid key ID; expected eight hexadecimal digits, like 0a1b2c3d";
        Err(Error::Keyring { problem: problem.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> SecretKey {
        SecretKey::from_bytes(&[byte; 32])
    }

    #[test]
    fn a_key_is_44_characters_of_base64() {
        let text = key(7).to_base64();
        assert_eq!(text.as_str(), "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=");
        assert_eq!(text.parse::<SecretKey>().unwrap(), key(7));
        for bad in [
            "",
            "BwcHBw==",
            "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc",
            &format!("{}\n", text.as_str()),
            &"A".repeat(64),
        ] {
            let error = bad.parse::<SecretKey>().unwrap_err().to_string();
            assert!(error.contains(&format!("{} characters", bad.len())), "{error}");
            assert!(
                error.contains("keygen") && (bad.is_empty() || !error.contains(bad)),
                "{error}"
            );
        }
    }

    #[test]
    fn derived_keys_differ() {
        let one = key(1);
        let other = key(2);
        assert_ne!(one.id(), other.id());
        assert_ne!(one.for_datagrams(), other.for_datagrams());
        let parts = [&*one.0.key, &*one.0.datagrams, &*one.0.services];
        for (n, part) in parts.iter().enumerate() {
            assert!(parts[n + 1..].iter().all(|other| other != part));
            assert!(part.iter().any(|byte| *byte != 0));
        }
    }

    #[test]
    fn a_key_is_never_printed() {
        let key = key(9);
        let text = key.to_base64();
        let id = key.id().to_string();
        for printed in
            [format!("{key:?}"), format!("{key:#?}"), format!("{key}"), format!("{:?}", Some(&key))]
        {
            assert!(printed.contains(&id) && !printed.contains(text.as_str()), "{printed}");
            assert!(!printed.contains("9, 9") && !printed.contains("0909"), "{printed}");
        }
        assert_eq!(id.parse::<KeyId>().unwrap(), key.id());
        assert!(
            text.parse::<KeyId>().unwrap_err().to_string().contains("eight hexadecimal digits")
        );
        assert!(!text.parse::<KeyId>().unwrap_err().to_string().contains(text.as_str()));
    }
}

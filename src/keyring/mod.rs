//! Pre-shared keys for encrypting and authenticating gossip and service calls.
//!
//! Generate a [`SecretKey`] and put it in a [`Keyring`], or load a keyring from a [`KeyFile`].
//! Every node in a cluster needs the same keys. Datagrams that fail authentication are dropped
//! without a reply. `docs/operations/SECURITY.md` describes what an attacker can still do.

pub(crate) mod file;
pub(crate) mod secret;

pub use file::KeyFile;
#[doc(hidden)]
pub use file::parse;
pub use secret::{KeyId, SecretKey};

use crate::error::Error;

/// The number of keys that a keyring can hold.
pub(crate) const MAX_KEYS: usize = 8;

/// A set of up to 8 encryption keys. The primary key encrypts outgoing traffic, and any key can
/// decrypt incoming traffic.
///
/// You can rotate the key in a running cluster in three steps: [add](Keyring::add) the new key,
/// [make it the primary](Keyring::use_key), and then [remove](Keyring::remove) the old key. Finish
/// each step on every node before you start the next.
///
/// ```
/// use grapevine_cluster::Node;
/// use grapevine_cluster::keyring::{Keyring, SecretKey};
/// use std::time::Duration;
///
/// let keyring = Keyring::new(SecretKey::generate()?);
/// let first = Node::builder().keyring(keyring.clone()).start()?;
/// let second = Node::builder().keyring(keyring).seed(first.addr()).start()?;
/// let stranger = Node::builder().seed(first.addr()).start()?;
///
/// second.wait_joined(Duration::from_secs(10))?;
/// assert!(stranger.member(first.addr()).is_none());
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    primary: SecretKey,
    others: Vec<SecretKey>,
    encryption: Encryption,
}

/// Whether a node with a keyring encrypts what it sends, and whether it accepts plaintext.
///
/// To enable encryption in a running cluster, move through `Accept`, `Send` and `Require` in that
/// order, finishing each step on every node before you start the next. Reverse the order to disable
/// encryption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Encryption {
    /// Send plaintext, but accept both plaintext and encrypted datagrams.
    Accept,
    /// Send encrypted datagrams, but still accept plaintext too.
    Send,
    /// Send and accept only encrypted datagrams. This is the default.
    #[default]
    Require,
}

/// How many live members use an encryption key, including this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct KeyUsage {
    /// The number of members with this key in their keyring.
    pub members: usize,
    /// The number of members that encrypt with it.
    pub encrypting: usize,
}

impl Encryption {
    /// All variants, in rollout order.
    pub(crate) const ALL: [Encryption; 3] =
        [Encryption::Accept, Encryption::Send, Encryption::Require];

    /// Returns the lowercase name: `accept`, `send` or `require`.
    pub fn as_str(self) -> &'static str {
        match self {
            Encryption::Accept => "accept",
            Encryption::Send => "send",
            Encryption::Require => "require",
        }
    }
}

impl std::fmt::Display for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

impl std::str::FromStr for Encryption {
    type Err = Error;

    fn from_str(text: &str) -> Result<Encryption, Error> {
        let found = Encryption::ALL.into_iter().find(|encryption| encryption.as_str() == text);
        found.ok_or_else(|| Error::Keyring {
            problem: "unknown encryption mode; use accept, send or require".to_owned(),
        })
    }
}

impl Keyring {
    /// Creates a keyring with `key` as its primary key, in [`Encryption::Require`] mode.
    pub fn new(key: SecretKey) -> Keyring {
        Keyring { primary: key, others: Vec::new(), encryption: Encryption::Require }
    }

    /// Sets the encryption mode.
    #[must_use]
    pub fn with_encryption(mut self, encryption: Encryption) -> Keyring {
        self.encryption = encryption;
        self
    }

    /// Returns the encryption mode.
    pub fn encryption(&self) -> Encryption {
        self.encryption
    }

    /// Returns the primary key, which encrypts outgoing traffic.
    pub fn primary(&self) -> &SecretKey {
        &self.primary
    }

    /// Returns an iterator over the keys, starting with the primary key.
    pub fn keys(&self) -> impl Iterator<Item = &SecretKey> {
        std::iter::once(&self.primary).chain(&self.others)
    }

    /// The key IDs and the mode, for the log.
    pub(crate) fn summary(&self) -> String {
        let primary = self.primary().id();
        let mut ids = vec![format!("{primary} (primary)")];
        ids.extend(
            self.keys().map(SecretKey::id).filter(|id| *id != primary).map(|id| id.to_string()),
        );
        format!("{} (encryption: {})", ids.join(", "), self.encryption())
    }

    /// Adds a key for decryption. Returns `false` if the keyring already has it.
    ///
    /// # Errors
    /// Returns [`Error::Keyring`] if the keyring already holds the maximum of 8 keys.
    pub fn add(&mut self, key: SecretKey) -> Result<bool, Error> {
        if self.keys().any(|other| *other == key) {
            return Ok(false);
        }
        if self.keys().count() >= MAX_KEYS {
            let problem =
                format!("it already has {MAX_KEYS} keys, the maximum; remove an unused one first");
            return Err(Error::Keyring { problem });
        }
        self.others.push(key);
        Ok(true)
    }

    /// Makes `id` the primary key. Returns `false` if it already was.
    ///
    /// # Errors
    /// Returns [`Error::Keyring`] if the key isn't in the keyring.
    pub fn use_key(&mut self, id: KeyId) -> Result<bool, Error> {
        if self.primary.id() == id {
            return Ok(false);
        }
        let place = self.place(id)?;
        std::mem::swap(&mut self.primary, &mut self.others[place]);
        Ok(true)
    }

    /// Removes a key, so that datagrams encrypted with it are no longer accepted.
    ///
    /// # Errors
    /// Returns [`Error::Keyring`] if the key isn't in the keyring or is the primary key.
    pub fn remove(&mut self, id: KeyId) -> Result<(), Error> {
        if self.primary.id() == id {
            return Err(Error::Keyring {
                problem: format!(
                    "cannot remove {id}: it is the primary key; use another key first"
                ),
            });
        }
        let place = self.place(id)?;
        self.others.remove(place);
        Ok(())
    }

    /// The index of a key in `others`.
    fn place(&self, id: KeyId) -> Result<usize, Error> {
        self.others.iter().position(|key| key.id() == id).ok_or_else(|| {
            let ids: Vec<String> = self.keys().map(SecretKey::to_string).collect();
            Error::Keyring { problem: format!("no key {id}; the keys are {}", ids.join(", ")) }
        })
    }
}

/// How a node uses one of its encryption keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct SecretKeyInfo {
    /// The key's ID.
    pub id: KeyId,
    /// Whether this is the primary key, which encrypts.
    pub is_primary: bool,
    /// The number of datagrams decrypted with the key since it was added. Once this has stopped
    /// increasing on every node, it is safe to remove the key.
    pub decrypted: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> SecretKey {
        SecretKey::from_bytes(&[byte; 32])
    }

    #[test]
    fn key_is_replaced_in_three_steps() {
        let old = key(1);
        let new = key(2);
        let mut ring = Keyring::new(old.clone());
        assert!(ring.add(new.clone()).unwrap());
        assert!(!ring.add(new.clone()).unwrap());
        assert_eq!(ring.primary(), &old);
        assert!(ring.use_key(new.id()).unwrap());
        assert!(!ring.use_key(new.id()).unwrap());
        assert!(ring.keys().eq([&new, &old]));
        let error = ring.remove(new.id()).unwrap_err().to_string();
        assert!(
            error.contains(&new.id().to_string()) && error.contains("use another key first"),
            "{error}"
        );
        ring.remove(old.id()).unwrap();
        assert!(ring.keys().eq([&new]));
        let error = ring.remove(old.id()).unwrap_err().to_string();
        assert!(error.contains(&format!("the keys are {}", new.id())), "{error}");
        assert!(ring.use_key(old.id()).is_err());
    }

    #[test]
    fn number_of_keys_is_limited() {
        let mut ring = Keyring::new(key(0));
        for byte in 1..MAX_KEYS as u8 {
            assert!(ring.add(key(byte)).unwrap());
        }
        assert!(ring.add(key(99)).unwrap_err().to_string().contains("8 keys"));
    }

    #[test]
    fn encryption_modes_have_names() {
        for encryption in Encryption::ALL {
            assert_eq!(encryption.to_string().parse::<Encryption>().unwrap(), encryption);
        }
        assert!("always".parse::<Encryption>().is_err());
        assert!(Encryption::Accept < Encryption::Send && Encryption::Send < Encryption::Require);
    }
}

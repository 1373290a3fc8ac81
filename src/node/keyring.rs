//! Reading and changing a node's keyring.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::instant::Instant;
use crate::keyring::{Encryption, KeyId, KeyUsage, Keyring, SecretKey, SecretKeyInfo};
use crate::member::{Name, PeerAddr};
use crate::node::Node;
use crate::protocol::logging::log_at;
use crate::protocol::{Core, Output};
use crate::sync::{self, AtomicU64, Mutex, Ordering};
use crate::value::{KEYRING_KEY, Value};

/// How long to allow for another member's latest rotation step to reach this node.
const SPREADING_TIME: Duration = Duration::from_secs(1);
/// The maximum number of members listed in an error message.
const NAMED: usize = 10;

/// The value stored under [`KEYRING_KEY`]. The default represents a node without encryption.
#[derive(Default, Serialize, Deserialize)]
struct KeyIds {
    /// The primary key first.
    keys: Vec<String>,
    encryption: String,
}

impl KeyIds {
    fn of(keyring: Option<&Keyring>) -> KeyIds {
        keyring.map_or_else(KeyIds::default, |keyring| KeyIds {
            keys: keyring.keys().map(|key| key.id().to_string()).collect(),
            encryption: keyring.encryption().to_string(),
        })
    }

    fn of_member(core: &Core, now: Instant, peer: PeerAddr) -> KeyIds {
        let value = core.map(peer).and_then(|map| map.get(KEYRING_KEY)?.readable(now));
        value
            .and_then(|value| crate::msgpack::read_all(value.as_msgpack()).ok())
            .unwrap_or_default()
    }

    /// The key used for sending, or `None` if the member sends plaintext.
    fn sends(&self) -> Option<&String> {
        self.keys.first().filter(|_| self.encryption != Encryption::Accept.as_str())
    }

    fn accepts(&self, sender: &KeyIds) -> bool {
        let takes_plain = self.encryption != Encryption::Require.as_str();
        sender.sends().map_or(takes_plain, |key| self.keys.contains(key))
    }
}

/// Publishes the IDs of this node's encryption keys.
pub(super) fn publish(core: &mut Core, now: Instant, out: &mut Output) {
    let published = match core.keyring().map(|keyring| Value::encode(&KeyIds::of(Some(keyring)))) {
        Some(value) => {
            value.and_then(|value| core.set_any(now, KEYRING_KEY, value, None, out)).map(drop)
        }
        None => core.delete_any(now, KEYRING_KEY, out).map(drop),
    };
    if let Err(error) = published {
        log_at!(out, Warn, Transport, "cannot publish the encryption key IDs: {error}");
    }
}

/// Lists the live peers that could no longer exchange datagrams with this node if it switched to
/// `keyring`. Peers whose keys this node doesn't know yet might be among them, so they count too.
fn cut_off(core: &Core, now: Instant, keyring: Option<&Keyring>) -> Option<String> {
    if !core.has_joined(None) {
        return Some("the members that this node has not joined yet".to_owned());
    }
    let members = core.members();
    let mine = KeyIds::of(keyring);
    let is_cut_off = |peer: &&PeerAddr| {
        let theirs = KeyIds::of_member(core, now, **peer);
        let is_unknown = members.get(**peer).is_some_and(|member| member.is_arriving());
        is_unknown || !mine.accepts(&theirs) || !theirs.accepts(&mine)
    };
    let mut names: Vec<Name> =
        members.alive().iter().filter(is_cut_off).map(|peer| members.name(*peer)).collect();
    names.sort_unstable();
    let shown: Vec<String> = names.iter().take(NAMED).map(Name::to_string).collect();
    match names.len() {
        0 => None,
        1..=NAMED => Some(shown.join(", ")),
        count => Some(format!("{} and {} more", shown.join(", "), count - NAMED)),
    }
}

/// A live view of a node's keyring, returned by [`Security::keyring_reader`].
///
/// Use it to encrypt your own connections with the cluster's keys.
///
/// It never waits for the node's lock, and doesn't keep the node running.
#[derive(Clone)]
#[doc(hidden)]
pub struct KeyringReader(Arc<VersionedKeyring>);

struct VersionedKeyring {
    version: AtomicU64,
    keyring: Mutex<Option<Keyring>>,
}

impl KeyringReader {
    /// Returns a number that increases whenever the keyring changes. It is cheap enough to check
    /// for each message.
    ///
    /// Read the version before the keyring, so that you don't miss a change.
    pub fn version(&self) -> u64 {
        self.0.version.load(Ordering::SeqCst)
    }

    /// Returns the current keyring, or `None` if encryption is off.
    pub fn keyring(&self) -> Option<Keyring> {
        self.0.keyring.lock().clone()
    }

    pub(super) fn new(keyring: Option<Keyring>) -> KeyringReader {
        let first = VersionedKeyring { version: AtomicU64::new(0), keyring: Mutex::new(keyring) };
        KeyringReader(Arc::new(first))
    }

    /// The caller must hold the node's lock, so that concurrent changes apply here in the same
    /// order as in the core.
    fn set(&self, keyring: Option<Keyring>) {
        *self.0.keyring.lock() = keyring;
        self.0.version.fetch_add(1, Ordering::SeqCst);
    }
}

impl fmt::Debug for KeyringReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyringReader").field("version", &self.version()).finish_non_exhaustive()
    }
}

impl SecretKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Returns [`Error::Keyring`] if the operating system's random number generator fails.
    pub fn generate() -> Result<SecretKey, Error> {
        SecretKey::from_fill(|bytes| sync::random(bytes)).map_err(|error| Error::Keyring {
            problem: format!("cannot generate random bytes: {error}"),
        })
    }
}

/// A handle for inspecting and rotating a running node's encryption keys, returned by
/// [`Node::security`].
#[derive(Clone, Copy, Debug)]
pub struct Security<'a> {
    node: &'a Node,
}

impl Node {
    /// Returns a handle to this node's encryption keys.
    pub fn security(&self) -> Security<'_> {
        Security { node: self }
    }
}

impl Security<'_> {
    /// Returns this node's keyring, or `None` if encryption is off.
    pub fn keyring(&self) -> Option<Keyring> {
        self.node.with_core(|core, _| core.keyring().cloned())
    }

    /// Replaces this node's keyring. Pass `None` to turn encryption off.
    ///
    /// This doesn't change the keyring on any other member. See [`Keyring`] for how to rotate keys
    /// without downtime, and [`Security::key_usage`] for whether every member has finished a step.
    ///
    /// ```
    /// use grapevine_cluster::Node;
    /// use grapevine_cluster::keyring::{Keyring, SecretKey};
    ///
    /// let mut keyring = Keyring::new(SecretKey::generate()?);
    /// let node = Node::builder().keyring(keyring.clone()).start()?;
    ///
    /// keyring.add(SecretKey::generate()?)?;
    /// node.security().set_keyring(Some(keyring))?;
    /// assert_eq!(node.security().keyring().unwrap().keys().count(), 2);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::Config`] if the node would need [`allow_plaintext`](crate::Builder::allow_plaintext)
    ///   to start without keys, and doesn't have it.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn set_keyring(&self, keyring: Option<Keyring>) -> Result<(), Error> {
        if keyring.is_none() {
            self.node.check_keys_are_optional()?;
        }
        let already_open = self.node.open_listeners();
        self.node.write(|core, now, out| {
            if core.keyring() != keyring.as_ref() {
                core.change_keyring(keyring.clone(), out);
                publish(core, now, out);
                self.node.inner.keys.set(keyring);
            }
            Ok(())
        })?;
        for listener in self.node.open_listeners() {
            if !already_open.contains(&listener) {
                listener.warn_if_open(self.node);
            }
        }
        Ok(())
    }

    /// Checks that this node could still talk to every live peer after switching to `keyring`.
    ///
    /// Peers may have only just changed their own keys, so this waits up to a second before it
    /// fails.
    ///
    /// The check fails while this node or a peer is still joining, because their keys are unknown.
    ///
    /// # Errors
    /// Returns [`Error::CutOff`], listing the peers that would become unreachable.
    #[doc(hidden)]
    pub fn check_keyring(&self, keyring: Option<&Keyring>) -> Result<(), Error> {
        let cut_off = |node: &Node| node.with_core(|core, now| cut_off(core, now, keyring));
        self.node.wait_until(SPREADING_TIME, |node| cut_off(node).is_none());
        cut_off(self.node).map_or(Ok(()), |names| Err(Error::CutOff { members: names }))
    }

    /// Returns the ID of every encryption key that a live member holds, and how many members use
    /// it.
    pub fn key_usage(&self) -> BTreeMap<KeyId, KeyUsage> {
        let backend = &self.node.inner.backend;
        let alive = backend.read(|core, _| [core.members().alive(), &[core.me()]].concat());
        let all =
            backend.read_each(&alive, |core, now, peer| Some(KeyIds::of_member(core, now, *peer)));
        let mut usage = BTreeMap::<KeyId, KeyUsage>::new();
        for ids in &all {
            for text in &ids.keys {
                let Ok(id) = text.parse() else { continue };
                let counts = usage.entry(id).or_default();
                counts.members += 1;
                if ids.sends() == Some(text) {
                    counts.encrypting += 1;
                }
            }
        }
        usage
    }

    /// Returns the IDs of this node's encryption keys, and how many datagrams each has decrypted.
    /// The primary key comes first.
    #[doc(hidden)]
    pub fn secret_keys(&self) -> Vec<SecretKeyInfo> {
        self.node.with_core(|core, _| core.secret_keys().collect())
    }

    /// Returns a handle that follows the keyring of this node as it changes.
    ///
    /// ```
    /// use grapevine_cluster::Node;
    /// use grapevine_cluster::keyring::{Keyring, SecretKey};
    ///
    /// let node = Node::builder().start()?;
    /// let reader = node.security().keyring_reader();
    /// let before = reader.version();
    ///
    /// node.security().set_keyring(Some(Keyring::new(SecretKey::generate()?)))?;
    /// assert!(reader.version() > before);
    /// assert_eq!(reader.keyring(), node.security().keyring());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    #[doc(hidden)]
    pub fn keyring_reader(&self) -> KeyringReader {
        self.node.inner.keys.clone()
    }
}

//! Methods that read and change the keyring of the node.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::instant::Instant;
use crate::keyring::{Encryption, KeyId, Keyring, SecretKey, SecretKeyInfo};
use crate::member::{Name, PeerAddr};
use crate::node::Node;
use crate::protocol::{Core, Output};
use crate::sync::{self, AtomicU64, Mutex, Ordering};
use crate::value::{KEYRING_KEY, Value};

/// The time in which a step that another member has just taken is known here.
const SPREADING_TIME: Duration = Duration::from_secs(1);
/// The most members that an error names.
const NAMED: usize = 10;

/// The value of the key [`KEYRING_KEY`]. A node without keys has the default.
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
        value.and_then(|value| value.decode().ok()).unwrap_or_default()
    }

    /// The key that encrypts. `None` for plain datagrams.
    fn sends(&self) -> Option<&String> {
        self.keys.first().filter(|_| self.encryption != Encryption::Accept.as_str())
    }

    fn accepts(&self, sender: &KeyIds) -> bool {
        let takes_plain = self.encryption != Encryption::Require.as_str();
        sender.sends().map_or(takes_plain, |key| self.keys.contains(key))
    }
}

/// The number of live members that have a key, this node included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct KeyUsage {
    /// The members that have the key.
    pub members: usize,
    /// The members that encrypt with it.
    pub encrypting: usize,
}

/// Publishes the ids of the keys of this node.
pub(super) fn publish(core: &mut Core, now: Instant, out: &mut Output) {
    let published = match core.keyring().map(|keyring| Value::encode(&KeyIds::of(Some(keyring)))) {
        Some(value) => {
            value.and_then(|value| core.set_any(now, KEYRING_KEY, value, None, out)).map(drop)
        }
        None => core.delete_any(now, KEYRING_KEY, out).map(drop),
    };
    if let Err(error) = published {
        out.log(log::Level::Warn, format!("cannot publish the ids of the keys: {error}"));
    }
}

/// Says which live peers could no longer exchange datagrams with this node, if it had `keyring`.
/// Peers whose keys this node doesn't know yet might be among them, so they count too.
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

/// Follows the keyring of a node, so that you can encrypt your own connections with the keys of the
/// cluster. [`Security::keyring_reader`] returns it.
///
/// It never waits for the node's lock, and doesn't keep the node running.
#[derive(Clone)]
pub struct KeyringReader(Arc<VersionedKeyring>);

struct VersionedKeyring {
    version: AtomicU64,
    keyring: Mutex<Option<Keyring>>,
}

impl KeyringReader {
    /// Returns a number that increases with every change of the keyring. It is cheap enough to
    /// check for each message.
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

    /// The caller holds the lock of the node. Concurrent changes then take effect here in the same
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
    /// [`Error::Keyring`] if the operating system provides no randomness.
    pub fn generate() -> Result<SecretKey, Error> {
        SecretKey::from_fill(sync::random)
            .map_err(|error| Error::Keyring(format!("the system provides no randomness: {error}")))
    }
}

/// The encryption keys of a running node, and the steps that rotate them. [`Node::security`]
/// returns it.
#[derive(Clone, Copy, Debug)]
pub struct Security<'a> {
    node: &'a Node,
}

impl Node {
    /// Gives access to the encryption keys of this node.
    pub fn security(&self) -> Security<'_> {
        Security { node: self }
    }
}

impl Security<'_> {
    /// Returns the keyring of this node. `None` if encryption is off.
    pub fn keyring(&self) -> Option<Keyring> {
        self.node.with_core(|core, _| core.keyring().cloned())
    }

    /// Replaces the keyring of this node. `None` turns encryption off.
    ///
    /// The other members keep theirs. [`Keyring`] describes how to change keys without
    /// interruption, and [`Security::check_keyring`] checks a step before it is taken.
    ///
    /// ```
    /// use grapevine::Node;
    /// use grapevine::keyring::{Keyring, SecretKey};
    ///
    /// let mut keyring = Keyring::new(SecretKey::generate()?);
    /// let node = Node::builder().keyring(keyring.clone()).start()?;
    ///
    /// keyring.add(SecretKey::generate()?)?;
    /// node.security().set_keyring(Some(keyring))?;
    /// assert_eq!(node.security().secret_keys().len(), 2);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn set_keyring(&self, keyring: Option<Keyring>) -> Result<(), Error> {
        self.node.write(|core, now, out| {
            if core.keyring() != keyring.as_ref() {
                core.change_keyring(keyring.clone(), out);
                publish(core, now, out);
                self.node.inner.keys.set(keyring);
            }
            Ok(())
        })
    }

    /// Checks that this node and all live peers could still exchange datagrams if it had `keyring`.
    /// Before it fails, it waits for a second, because they may have just changed their keys.
    ///
    /// The check fails while this node or a peer is still joining, because their keys are unknown.
    ///
    /// # Errors
    /// [`Error::CutOff`], which names the peers.
    pub fn check_keyring(&self, keyring: Option<&Keyring>) -> Result<(), Error> {
        let cut_off = |node: &Node| node.with_core(|core, now| cut_off(core, now, keyring));
        self.node.wait_until(SPREADING_TIME, |node| cut_off(node).is_none());
        cut_off(self.node).map_or(Ok(()), |names| Err(Error::CutOff(names)))
    }

    /// Returns the ids of the keys of all live members, with the numbers of those that have them.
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

    /// Returns the ids of this node's keys, and how many datagrams each has decrypted. The primary
    /// key comes first.
    pub fn secret_keys(&self) -> Vec<SecretKeyInfo> {
        self.node.with_core(|core, _| core.secret_keys().collect())
    }

    /// Returns a handle that follows the keyring of this node as it changes.
    ///
    /// ```
    /// use grapevine::Node;
    /// use grapevine::keyring::{Keyring, SecretKey};
    ///
    /// let node = Node::builder().start()?;
    /// let reader = node.security().keyring_reader();
    /// let before = reader.version();
    ///
    /// node.security().set_keyring(Some(Keyring::new(SecretKey::generate()?)))?;
    /// assert!(reader.version() > before);
    /// assert_eq!(reader.keyring(), node.security().keyring());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    pub fn keyring_reader(&self) -> KeyringReader {
        self.node.inner.keys.clone()
    }
}

//! Methods that read and change the keyring of the node.

#[cfg(all(feature = "service", not(all(test, shuttle))))]
use std::sync::Arc;

use crate::error::Error;
use crate::keyring::{Keyring, SecretKey, SecretKeyInfo};
use crate::node::Node;
use crate::sync::{self, AtomicU64, Mutex, Ordering};

/// The current keyring of a node, for the connections of services.
///
/// It can be read without the lock of the node, and does not keep the node running.
pub(crate) struct KeyWatch {
    /// Rises with every change.
    version: AtomicU64,
    keyring: Mutex<Option<Keyring>>,
}

impl KeyWatch {
    pub(super) fn new(keyring: Option<Keyring>) -> KeyWatch {
        KeyWatch { version: AtomicU64::new(0), keyring: Mutex::new(keyring) }
    }

    /// The caller holds the lock of the node. Concurrent changes then take effect here in the same
    /// order as in the core.
    fn set(&self, keyring: Option<Keyring>) {
        *self.keyring.lock() = keyring;
        self.version.fetch_add(1, Ordering::SeqCst);
    }
}

#[cfg(all(feature = "service", not(all(test, shuttle))))]
impl KeyWatch {
    /// Read the version before the keyring, so that no change is missed.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    pub(crate) fn keyring(&self) -> Option<Keyring> {
        self.keyring.lock().clone()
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

impl Node {
    /// Returns the keyring of this node. `None` if encryption is off.
    pub fn keyring(&self) -> Option<Keyring> {
        self.with_core(|node, _| node.keyring().cloned())
    }

    /// Replaces the keyring of this node. `None` turns encryption off.
    ///
    /// The other members keep theirs. [`Keyring`] describes how to change keys without
    /// interruption.
    ///
    /// ```
    /// use grapevine::Node;
    /// use grapevine::keyring::{Keyring, SecretKey};
    ///
    /// let mut keyring = Keyring::new(SecretKey::generate()?);
    /// let node = Node::builder().keyring(keyring.clone()).start()?;
    ///
    /// keyring.add(SecretKey::generate()?)?;
    /// node.set_keyring(Some(keyring))?;
    /// assert_eq!(node.secret_keys().len(), 2);
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn set_keyring(&self, keyring: Option<Keyring>) -> Result<(), Error> {
        self.write(|node, _, out| {
            if node.keyring() != keyring.as_ref() {
                node.change_keyring(keyring.clone(), out);
                self.inner.keys.set(keyring);
            }
            Ok(())
        })
    }

    /// Returns the ids of this node's keys, and how many datagrams each has decrypted. The primary
    /// key comes first.
    pub fn secret_keys(&self) -> Vec<SecretKeyInfo> {
        self.with_core(|node, _| node.secret_keys().collect())
    }

    /// Returns the keyring for connections of services, and the name of the cluster.
    #[cfg(all(feature = "service", not(all(test, shuttle))))]
    pub(crate) fn watch_keys(&self) -> (Arc<KeyWatch>, String) {
        (self.inner.keys.clone(), self.with_core(|node, _| node.config().cluster.clone()))
    }
}

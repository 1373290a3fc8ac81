//! The keys of a node, and the number of datagrams that each has decrypted.

use std::sync::Arc;

use log::Level;

use crate::keyring::{KeyId, Keyring, SecretKeyInfo};
use crate::node::{Core, Output};
use crate::protocol::wire::Seal;

impl Core {
    /// The keyring. `None` without encryption.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.config.keyring.as_ref()
    }

    /// Replaces the keyring. `None` turns encryption off.
    pub fn set_keyring(&mut self, keyring: Option<Keyring>) {
        let seal =
            keyring.as_ref().map_or(Seal::NONE, |keyring| Seal::new(keyring, &self.config.cluster));
        let ids = keyring.iter().flat_map(Keyring::keys).map(|key| key.id());
        self.decrypted = ids.map(|id| (id, self.decrypted_with(id))).collect();
        // Allocate the buffer now, so that forged datagrams cannot cause allocations.
        self.opened.reserve(self.config.max_datagram);
        self.seal = Arc::new(seal);
        self.config.keyring = keyring;
    }

    /// [`Core::set_keyring`] with a line in the log.
    pub(crate) fn change_keyring(&mut self, keyring: Option<Keyring>, out: &mut Output) {
        self.set_keyring(keyring);
        let text = match self.keyring() {
            None => "the keyring was removed: encryption is off".to_owned(),
            Some(keyring) => {
                let ids: Vec<String> = keyring.keys().map(|key| key.id().to_string()).collect();
                format!(
                    "the keyring has changed: {} (encryption: {})",
                    ids.join(", "),
                    keyring.encryption()
                )
            }
        };
        out.log(Level::Info, text);
    }

    /// The keys with their counters, the primary key first.
    pub fn secret_keys(&self) -> impl Iterator<Item = SecretKeyInfo> + '_ {
        let keys = self.decrypted.iter().enumerate();
        keys.map(|(n, (id, decrypted))| SecretKeyInfo {
            id: *id,
            is_primary: n == 0,
            decrypted: *decrypted,
        })
    }

    /// Counts a datagram that the key with this index has decrypted.
    pub(super) fn count_decrypted(&mut self, key: usize) {
        if let Some((_, decrypted)) = self.decrypted.get_mut(key) {
            *decrypted += 1;
        }
    }

    fn decrypted_with(&self, id: KeyId) -> u64 {
        self.decrypted.iter().find(|(other, _)| *other == id).map_or(0, |(_, decrypted)| *decrypted)
    }
}

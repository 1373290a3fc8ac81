//! Datagram encryption, with one interface for nodes with and without encryption keys.

use crate::protocol::wire::cipher::Keys;
use crate::protocol::wire::envelope::NO_KEY;
use crate::stats::Refusal;

/// Encrypts and decrypts a node's datagrams. Without keys, they are sent as plaintext.
#[derive(Clone, Debug, Default)]
pub struct Seal {
    keys: Option<Keys>,
}

impl Seal {
    /// A seal with no encryption keys.
    #[cfg(any(feature = "encryption", feature = "sim", test))]
    pub const NONE: Seal = Seal { keys: None };

    /// Uses the keys of this keyring.
    #[cfg(feature = "encryption")]
    pub fn new(keyring: &crate::keyring::Keyring, cluster: &str) -> Seal {
        Seal { keys: Some(Keys::new(keyring, cluster)) }
    }

    /// The [`Header::key_id`](crate::protocol::wire::Header) of datagrams that this node sends.
    pub fn key_id(&self) -> u8 {
        self.keys.as_ref().map_or(NO_KEY, Keys::key_id)
    }

    /// Whether plaintext datagrams are accepted.
    pub fn takes_plain(&self) -> bool {
        self.keys.as_ref().is_none_or(Keys::takes_plain)
    }

    /// Encrypts a datagram that was [encoded](crate::protocol::wire::Message::encode) with this key
    /// ID, and appends it to `out`. A nonce must never be reused; 24 random bytes are safe.
    pub fn seal(&self, datagram: &[u8], nonce: &[u8; 24], out: &mut Vec<u8>) {
        if let Some(keys) = &self.keys {
            keys.seal(datagram, nonce, out);
        }
    }

    /// Authenticates and decrypts a datagram into `buffer`. Returns the content and the index of
    /// the key.
    pub(super) fn open<'a>(
        &self,
        key_id: u8,
        datagram: &[u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<(&'a [u8], usize), Refusal> {
        let keys = self.keys.as_ref().ok_or(Refusal::UnknownKey)?;
        keys.open(key_id, datagram, buffer)
    }
}

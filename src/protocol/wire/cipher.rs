//! Authenticated encryption of datagrams: XChaCha20-Poly1305 with random nonces.

use std::sync::Arc;

use grapevine_cipher::Cipher;

use crate::keyring::secret::overwrite_the_stack;
use crate::keyring::{Encryption, KeyId, Keyring};
use crate::protocol::wire::envelope::{
    HEAD_BYTES, MAGIC, NO_KEY, NONCE_BYTES, PROTOCOL_VERSION, TAG_BYTES,
};
use crate::stats::Refusal;

/// A cluster's encryption keys, ready for use.
#[derive(Clone)]
pub(super) struct Keys {
    /// Each key gets its own allocation, because moving a key leaves a copy behind in memory.
    keys: Vec<Arc<Key>>,
    encryption: Encryption,
}

struct Key {
    id: KeyId,
    cipher: Cipher,
    /// The data authenticated with every datagram: its head, and the cluster name, which isn't
    /// sent.
    associated: Vec<u8>,
}

impl Keys {
    pub(super) fn new(keyring: &Keyring, cluster: &str) -> Keys {
        let keys = keyring.keys().map(|key| {
            let head = [&MAGIC[..], &[PROTOCOL_VERSION, key.id().on_the_wire()]].concat();
            let cipher = Cipher::new(key.for_datagrams());
            let associated = [&head, cluster.as_bytes()].concat();
            Arc::new(Key { id: key.id(), cipher, associated })
        });
        let keys = keys.collect();
        // Unoptimized builds construct the cipher on the stack, which leaves a copy of the key
        // there.
        overwrite_the_stack();
        Keys { keys, encryption: keyring.encryption() }
    }

    pub(super) fn key_id(&self) -> u8 {
        match self.encryption {
            Encryption::Accept => NO_KEY,
            // A keyring is never empty. Even if it were, the fallback wouldn't send plaintext.
            Encryption::Send | Encryption::Require => {
                self.keys.first().map_or(1, |key| key.id.on_the_wire())
            }
        }
    }

    pub(super) fn takes_plain(&self) -> bool {
        self.encryption != Encryption::Require
    }

    pub(super) fn seal(&self, datagram: &[u8], nonce: &[u8; NONCE_BYTES], out: &mut Vec<u8>) {
        let Some(key) = self.keys.first() else { return };
        let Some((head, body)) = datagram.split_at_checked(HEAD_BYTES) else { return };
        out.extend_from_slice(head);
        out.extend_from_slice(nonce);
        let start = out.len();
        out.extend_from_slice(body);
        match key.cipher.seal(nonce, &key.associated, &mut out[start..]) {
            Some(tag) => out.extend_from_slice(&tag),
            // This only fails for a body of 256 GiB or more. Even then, never send the plaintext.
            None => out.truncate(start),
        }
    }

    pub(super) fn open<'a>(
        &self,
        key_id: u8,
        datagram: &[u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<(&'a [u8], usize), Refusal> {
        let (nonce, sealed) = datagram[HEAD_BYTES..]
            .split_first_chunk::<NONCE_BYTES>()
            .ok_or(Refusal::UnknownProtocol)?;
        let (body, tag) = sealed.split_last_chunk::<TAG_BYTES>().ok_or(Refusal::UnknownProtocol)?;
        let mut refusal = Refusal::UnknownKey;
        // Several keys can share an ID on the wire, so all of them are tried.
        for (index, key) in self.keys.iter().enumerate() {
            if key.id.on_the_wire() != key_id {
                continue;
            }
            refusal = Refusal::AuthenticationFailed;
            buffer.clear();
            buffer.extend_from_slice(body);
            if key.cipher.open(nonce, &key.associated, buffer, tag) {
                return Ok((buffer, index));
            }
        }
        Err(refusal)
    }
}

/// Shows the key IDs, never the keys themselves.
impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ids: Vec<KeyId> = self.keys.iter().map(|key| key.id).collect();
        f.debug_struct("Keys").field("ids", &ids).field("encryption", &self.encryption).finish()
    }
}

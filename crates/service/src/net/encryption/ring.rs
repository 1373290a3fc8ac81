//! Encryption with the node's keyring.

use std::io;
use std::sync::Arc;

use grapevine_cluster::keyring::{Encryption, KeyId, Keyring, SecretKey};
use grapevine_cluster::{KeyringReader, Node};

use crate::net::encryption::{Answer, Hello, MAGIC, MESSAGE_BYTES, PREAMBLE_BYTES, Refused, noise};

pub(crate) use crate::net::encryption::noise::Session;

const VERSION: u8 = 1;

/// The node's current encryption keys and cluster name.
#[derive(Clone)]
pub(crate) struct Keys {
    watch: KeyringReader,
    cluster: Arc<str>,
}

/// Whether a connection is encrypted, and with which key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    Plain,
    Key(KeyId),
}

/// The caller's side of a handshake.
pub(crate) struct Initiator {
    handshake: noise::Initiator,
    key: KeyId,
}

impl Keys {
    pub(crate) fn of(node: &Node) -> Keys {
        Keys { watch: node.security().keyring_reader(), cluster: node.cluster().into() }
    }

    /// Returns the keyring version, which increases with every change.
    pub(crate) fn version(&self) -> u64 {
        self.watch.version()
    }

    /// Returns the protection for new connections to providers.
    pub(crate) fn for_calls(&self) -> Protection {
        let keyring = self.watch.keyring();
        match keyring.as_ref().and_then(key_for_calls) {
            Some(key) => Protection::Key(key.id()),
            None => Protection::Plain,
        }
    }

    /// Returns whether calls on connections with this protection are accepted.
    pub(crate) fn accepts(&self, protection: Protection) -> bool {
        match (self.watch.keyring(), protection) {
            (None, protection) => protection == Protection::Plain,
            (Some(keyring), Protection::Plain) => keyring.encryption() != Encryption::Require,
            (Some(keyring), Protection::Key(id)) => keyring.keys().any(|key| key.id() == id),
        }
    }

    /// Starts a handshake, or returns `None` if calls aren't encrypted.
    pub(crate) fn initiate(&self) -> io::Result<Option<(Initiator, Hello)>> {
        let keyring = self.watch.keyring();
        let Some(key) = keyring.as_ref().and_then(key_for_calls) else { return Ok(None) };
        let preamble = [MAGIC[0], MAGIC[1], VERSION, key.id().on_the_wire()];
        let (handshake, message) = noise::initiate(key.for_services(), &self.prologue(preamble))?;
        let mut hello = [0; PREAMBLE_BYTES + MESSAGE_BYTES];
        hello[..PREAMBLE_BYTES].copy_from_slice(&preamble);
        hello[PREAMBLE_BYTES..].copy_from_slice(&message);
        Ok(Some((Initiator { handshake, key: key.id() }, hello)))
    }

    /// Checks whether a handshake with this preamble can be answered.
    pub(crate) fn check(&self, preamble: [u8; PREAMBLE_BYTES]) -> Result<(), Refused> {
        let [_, _, version, key_id] = preamble;
        if version != VERSION {
            let problem = "the caller uses a different protocol version";
            return Err(Refused { reason: "unknown_version", problem });
        }
        let Some(keyring) = self.watch.keyring() else {
            let problem = "the caller uses encryption, but this node has no encryption keys";
            return Err(Refused { reason: "no_keys", problem });
        };
        if keyring.keys().all(|key| key.id().on_the_wire() != key_id) {
            let problem = "the caller uses an unknown encryption key; give all nodes in the \
                           cluster the same keys";
            return Err(Refused { reason: "unknown_key", problem });
        }
        Ok(())
    }

    /// Answers a handshake.
    pub(crate) fn respond(
        &self,
        preamble: [u8; PREAMBLE_BYTES],
        message: &Answer,
    ) -> Result<(Answer, Session, Protection), Refused> {
        self.check(preamble)?;
        let [_, _, _, key_id] = preamble;
        let keyring = self.watch.keyring();
        let prologue = self.prologue(preamble);
        // The ID on the wire is a single byte, so several keys may share it.
        for key in keyring.iter().flat_map(Keyring::keys) {
            if key.id().on_the_wire() == key_id
                && let Some((answer, session)) =
                    noise::respond(key.for_services(), &prologue, message)
            {
                return Ok((answer, session, Protection::Key(key.id())));
            }
        }
        let problem = "the caller uses a different encryption key or cluster name";
        Err(Refused { reason: "unauthentic_handshake", problem })
    }

    /// Returns the data that both sides must agree on. The cluster name is never sent.
    fn prologue(&self, preamble: [u8; PREAMBLE_BYTES]) -> Vec<u8> {
        [&preamble, self.cluster.as_bytes()].concat()
    }
}

impl Initiator {
    /// Reads the answer, or returns `None` if the provider uses a different key or cluster name.
    pub(crate) fn finish(self, answer: &Answer) -> Option<(Session, Protection)> {
        Some((self.handshake.finish(answer)?, Protection::Key(self.key)))
    }
}

/// Returns the key for outgoing calls, if they are encrypted.
fn key_for_calls(keyring: &Keyring) -> Option<&SecretKey> {
    match keyring.encryption() {
        Encryption::Accept => None,
        _ => Some(keyring.primary()),
    }
}

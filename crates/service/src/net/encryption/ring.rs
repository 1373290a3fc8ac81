//! Encryption with the keyring of the node.

use std::io;
use std::sync::Arc;

use grapevine::keyring::{Encryption, KeyId, Keyring, SecretKey};
use grapevine::{KeyringReader, Node};

use crate::net::encryption::{Answer, Hello, MAGIC, MESSAGE_BYTES, PREAMBLE_BYTES, Refused, noise};

pub(crate) use crate::net::encryption::noise::Session;

const VERSION: u8 = 1;

/// The current keys of the node, and the name of its cluster.
#[derive(Clone)]
pub(crate) struct Keys {
    watch: KeyringReader,
    cluster: Arc<str>,
}

/// The protection of a connection.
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
        Keys { watch: node.keyring_reader(), cluster: node.cluster().into() }
    }

    /// Returns the version of the keys. It rises with each change.
    pub(crate) fn version(&self) -> u64 {
        self.watch.version()
    }

    /// Returns the protection for new connections to providers.
    pub(crate) fn for_calls(&self) -> Protection {
        self.watch
            .keyring()
            .as_ref()
            .and_then(calling)
            .map_or(Protection::Plain, |key| Protection::Key(key.id()))
    }

    /// Returns whether calls on connections with this protection are accepted.
    pub(crate) fn accepts(&self, protection: Protection) -> bool {
        match (self.watch.keyring(), protection) {
            (None, protection) => protection == Protection::Plain,
            (Some(keyring), Protection::Plain) => keyring.encryption() != Encryption::Require,
            (Some(keyring), Protection::Key(id)) => keyring.keys().any(|key| key.id() == id),
        }
    }

    /// Starts a handshake. `None` if calls are not encrypted.
    pub(crate) fn initiate(&self) -> io::Result<Option<(Initiator, Hello)>> {
        let keyring = self.watch.keyring();
        let Some(key) = keyring.as_ref().and_then(calling) else { return Ok(None) };
        let [g, v] = MAGIC;
        let preamble = [g, v, VERSION, key.id().on_the_wire()];
        let (handshake, message) = noise::initiate(key.for_services(), &self.prologue(preamble))?;
        let mut hello = [0; PREAMBLE_BYTES + MESSAGE_BYTES];
        hello[..PREAMBLE_BYTES].copy_from_slice(&preamble);
        hello[PREAMBLE_BYTES..].copy_from_slice(&message);
        Ok(Some((Initiator { handshake, key: key.id() }, hello)))
    }

    /// Checks whether a handshake with this preamble can be answered.
    pub(crate) fn check(&self, [_, _, version, key]: [u8; PREAMBLE_BYTES]) -> Result<(), Refused> {
        if version != VERSION {
            return Err(Refused("unknown_version", "it uses another version of the protocol"));
        }
        let Some(keyring) = self.watch.keyring() else {
            return Err(Refused("no_keys", "it is encrypted, and this node has no keys"));
        };
        if keyring.keys().all(|known| known.id().on_the_wire() != key) {
            let problem = "it uses a key that this node does not have; give all nodes of the \
                           cluster the same keys";
            return Err(Refused("unknown_key", problem));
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
        let (keyring, prologue) = (self.watch.keyring(), self.prologue(preamble));
        let keys = keyring
            .iter()
            .flat_map(Keyring::keys)
            .filter(|key| key.id().on_the_wire() == preamble[3]);
        let answers = keys.filter_map(|key| {
            let (answer, session) = noise::respond(key.for_services(), &prologue, message)?;
            Some((answer, session, Protection::Key(key.id())))
        });
        let problem = "it was made with another key, or in a cluster of another name";
        answers.into_iter().next().ok_or(Refused("unauthentic_handshake", problem))
    }

    /// Returns the data that both sides must agree on. The name of the cluster in it is not sent.
    fn prologue(&self, preamble: [u8; PREAMBLE_BYTES]) -> Vec<u8> {
        [&preamble, self.cluster.as_bytes()].concat()
    }
}

impl Initiator {
    /// Reads the answer. `None` if the provider has another key or cluster name.
    pub(crate) fn finish(self, answer: &Answer) -> Option<(Session, Protection)> {
        Some((self.handshake.finish(answer)?, Protection::Key(self.key)))
    }
}

/// Returns the key for outgoing calls, if they are encrypted.
fn calling(keyring: &Keyring) -> Option<&SecretKey> {
    (keyring.encryption() != Encryption::Accept).then(|| keyring.primary())
}

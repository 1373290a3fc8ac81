//! The two-message Noise handshake. It provides forward secrecy: the pre-shared key alone can't
//! decrypt recorded connections. This is the only file that uses `snow`.

use std::io;
use std::sync::Arc;

use grapevine_cluster::support::overwrite_the_stack;
use snow::{Builder, HandshakeState, StatelessTransportState};

use crate::net::encryption::{Answer, MESSAGE_BYTES};

/// Nodes have no individual keys, so the pre-shared key is what proves membership. It is mixed in
/// first, so that even the first message is authenticated.
const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_SHA256";

/// The placeholder for the key while the handshake does not need it.
const NO_KEY: [u8; 32] = [0; 32];

/// The caller's side of a handshake, after its first message.
pub(crate) struct Initiator(HandshakeState);

/// Encrypts outgoing data and decrypts incoming data. Clones share the keys. Each direction has its
/// own nonces, which count up from 0.
#[derive(Clone)]
pub(crate) struct Session(Arc<StatelessTransportState>);

pub(crate) fn initiate(key: &[u8; 32], prologue: &[u8]) -> io::Result<(Initiator, Answer)> {
    let begun = builder(prologue)
        .and_then(Builder::build_initiator)
        .and_then(|handshake| begin(handshake, key));
    // For example, the system cannot provide random bytes.
    begun.map_err(|error| io::Error::other(format!("cannot start the handshake: {error}")))
}

fn begin(
    mut handshake: HandshakeState,
    key: &[u8; 32],
) -> Result<(Initiator, Answer), snow::Error> {
    let mut message = [0; MESSAGE_BYTES];
    with_key(&mut handshake, key, |handshake| handshake.write_message(&[], &mut message))?;
    Ok((Initiator(handshake), message))
}

/// Answers the first message, or returns `None` if it used a different key or prologue.
pub(crate) fn respond(
    key: &[u8; 32],
    prologue: &[u8],
    message: &Answer,
) -> Option<(Answer, Session)> {
    let handshake = builder(prologue).and_then(Builder::build_responder);
    handshake.and_then(|handshake| answer(handshake, key, message)).ok()
}

fn answer(
    mut handshake: HandshakeState,
    key: &[u8; 32],
    message: &Answer,
) -> Result<(Answer, Session), snow::Error> {
    with_key(&mut handshake, key, |handshake| handshake.read_message(message, &mut []))?;
    let mut answer = [0; MESSAGE_BYTES];
    handshake.write_message(&[], &mut answer)?;
    Ok((answer, Session(Arc::new(handshake.into_stateless_transport_mode()?))))
}

fn builder(prologue: &[u8]) -> Result<Builder<'_>, snow::Error> {
    Builder::new(PATTERN.parse()?).psk(0, &NO_KEY)?.prologue(prologue)
}

/// Sets the key for the first message only, because `snow` does not overwrite the memory that it
/// frees.
fn with_key(
    handshake: &mut HandshakeState,
    key: &[u8; 32],
    first_message: impl FnOnce(&mut HandshakeState) -> Result<usize, snow::Error>,
) -> Result<(), snow::Error> {
    handshake.set_psk(0, key)?;
    let result = first_message(handshake);
    handshake.set_psk(0, &NO_KEY)?;
    overwrite_the_stack();
    result.map(drop)
}

impl Initiator {
    /// Reads the answer, or returns `None` if it used a different key or prologue.
    pub(crate) fn finish(mut self, answer: &Answer) -> Option<Session> {
        self.0.read_message(answer, &mut []).ok()?;
        Some(Session(Arc::new(self.0.into_stateless_transport_mode().ok()?)))
    }
}

impl Session {
    /// Encrypts data, or returns `None` if the nonces have run out. Never reuse a nonce.
    pub(crate) fn seal(&self, nonce: u64, plain: &[u8], sealed: &mut [u8]) -> Option<usize> {
        self.0.write_message(nonce, plain, sealed).ok()
    }

    /// Decrypts data, or returns `None` if it wasn't encrypted with this nonce in this session.
    pub(crate) fn open(&self, nonce: u64, sealed: &[u8], plain: &mut [u8]) -> Option<usize> {
        self.0.read_message(nonce, sealed, plain).ok()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use grapevine_cluster::keyring::SecretKey;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Creates a session, and returns the caller's side and the provider's side.
    pub(crate) fn sessions() -> (Session, Session) {
        let (initiator, message) = initiate(&[1; 32], b"prologue").unwrap();
        let (answer, responder) = respond(&[1; 32], b"prologue", &message).unwrap();
        (initiator.finish(&answer).unwrap(), responder)
    }

    /// The test vector is in docs/internals/CALL_PROTOCOL.md.
    #[test]
    fn handshake_matches_the_documentation() {
        let key = SecretKey::from_bytes(&std::array::from_fn(|n| n as u8));
        let preamble = [b'G', b'V', 1, key.id().on_the_wire()];
        let prologue = [&preamble[..], b"grapevine"].concat();
        let psk = key.for_services();
        let with = |ephemeral: &'static [u8; 32]| {
            builder(&prologue).unwrap().fixed_ephemeral_key_for_testing_only(ephemeral)
        };
        let (initiator, message) =
            begin(with(&[0x11; 32]).build_initiator().unwrap(), psk).unwrap();
        let (answer, responder) =
            answer(with(&[0x22; 32]).build_responder().unwrap(), psk, &message).unwrap();
        let session = initiator.finish(&answer).unwrap();
        let mut there = [0; 22];
        let mut back = [0; 19];
        assert_eq!(session.seal(0, b"hello\n", &mut there), Some(22));
        assert_eq!(responder.seal(0, b"hi\n", &mut back), Some(19));
        // A published package doesn't include the specification.
        let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        if package.join("Cargo.toml.orig").exists() {
            return;
        }
        let document =
            std::fs::read_to_string(package.join("../../docs/internals/CALL_PROTOCOL.md"));
        let document = document.unwrap().replace(char::is_whitespace, "");
        for bytes in [&preamble[..], &psk[..], &message[..], &answer[..], &there[..], &back[..]] {
            assert!(document.contains(&hex(bytes)), "{}", hex(bytes));
        }
    }

    #[test]
    fn handshake_fails_with_another_key_or_prologue() {
        let (initiator, message) = initiate(&[1; 32], b"one").unwrap();
        assert!(respond(&[2; 32], b"one", &message).is_none());
        assert!(respond(&[1; 32], b"other", &message).is_none());
        let (mut answer, _) = respond(&[1; 32], b"one", &message).unwrap();
        answer[40] ^= 1;
        assert!(initiator.finish(&answer).is_none());
    }

    #[test]
    fn data_is_decrypted_only_in_its_session_direction_and_order() {
        let (ours, theirs) = sessions();
        let mut sealed = [0; 21];
        let mut plain = [0; 5];
        assert_eq!(ours.seal(7, b"hello", &mut sealed), Some(21));
        assert_eq!(theirs.open(7, &sealed, &mut plain), Some(5));
        assert_eq!(&plain, b"hello");
        assert_eq!(theirs.open(8, &sealed, &mut plain), None, "another nonce");
        assert_eq!(ours.open(7, &sealed, &mut plain), None, "the other way");
        assert_eq!(sessions().1.open(7, &sealed, &mut plain), None, "another session");
        sealed[3] ^= 1;
        assert_eq!(theirs.open(7, &sealed, &mut plain), None, "changed");
    }
}

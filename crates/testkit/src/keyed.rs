//! Runs the same tests with and without encryption.
//!
//! With the `GRAPEVINE_TEST_KEYED` environment variable, every cluster has a key and requires
//! encryption. These functions then encrypt and decrypt the datagrams between tests and nodes.

use grapevine_cluster::Config;
use grapevine_cluster::internals::{Header, Message, NO_KEY, Opened, Seal};
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};

use crate::with;

/// The steps by which a running cluster turns encryption on.
pub const ENCRYPTION_STEPS: [Encryption; 3] =
    [Encryption::Accept, Encryption::Send, Encryption::Require];

/// Whether every cluster has a key and requires encryption.
pub fn is_keyed() -> bool {
    std::env::var_os("GRAPEVINE_TEST_KEYED").is_some()
}

/// The default settings, with a keyring in keyed runs. Tests rely on the interval of one second.
pub fn config() -> Config {
    if is_keyed() {
        let keyring = Some(Keyring::new(SecretKey::from_bytes(&[0x5a; 32])));
        return with!(Config { keyring, ..Config::default() });
    }
    Config::default()
}

fn seal_of(cluster: &str) -> Seal {
    if let Some(keyring) = config().keyring {
        return Seal::new(&keyring, cluster);
    }
    Seal::NONE
}

/// Encrypts a datagram like a node of its cluster. Without keys, returns it unchanged.
pub fn sealed(datagram: &[u8]) -> Vec<u8> {
    if !is_keyed() {
        return datagram.to_vec();
    }
    let mut seal = seal_of("grapevine");
    let mut out = Vec::new();
    match Message::decode(datagram) {
        Ok((header, message)) => {
            seal = seal_of(header.cluster);
            message.encode(&Header { key_id: seal.key_id(), cluster: "", ..header }, &mut out);
        }
        // A malformed datagram is encrypted as well.
        Err(_) if datagram.len() >= 8 && datagram.starts_with(b"GV\x01\x00") => {
            out.extend_from_slice(&[b'G', b'V', 1, seal.key_id()]);
            let body = &datagram[4..datagram.len() - 4];
            let name = b"\xa9grapevine";
            match body.windows(name.len()).position(|bytes| bytes == name) {
                // Encrypted datagrams do not contain the name of the cluster.
                Some(at) => [&body[..at], &[0xa0], &body[at + name.len()..]]
                    .iter()
                    .for_each(|part| out.extend_from_slice(part)),
                None => out.extend_from_slice(body),
            }
        }
        Err(_) => return datagram.to_vec(),
    }
    // The key is only for tests, so its nonces may repeat.
    let mut sealed = Vec::new();
    seal.seal(&out, &[9; 24], &mut sealed);
    sealed
}

/// Decrypts a datagram, and returns its plain form.
pub fn opened(datagram: &[u8], cluster: &str) -> Vec<u8> {
    let seal = seal_of(cluster);
    match Message::open(datagram, &seal, &mut Vec::new()) {
        Ok(Opened { header, message, .. }) if header.key_id != NO_KEY => {
            let mut out = Vec::new();
            message.encode(&Header { key_id: NO_KEY, cluster, ..header }, &mut out);
            out
        }
        _ => datagram.to_vec(),
    }
}

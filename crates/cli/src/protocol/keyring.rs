//! Encryption keys in the line protocol. Only their IDs are shown.

use grapevine_cluster::keyring::KeyUsage;
use grapevine_cluster::{MemberFilter, MemberState, Node};
use serde::Serialize;

use super::Reply;

/// A key in the reply to `keyring`.
#[derive(Debug, Serialize)]
pub struct SecretKeyLine {
    key_id: String,
    encrypts: bool,
    /// The number of datagrams that it has decrypted since it was added.
    decrypted: u64,
    #[serde(flatten)]
    usage: KeyUsage,
}

/// A node's encryption keys and key file.
#[derive(Debug, Serialize)]
pub struct KeyringLine {
    keyring: Vec<SecretKeyLine>,
    /// The keys that only other members have.
    missing: Vec<SecretKeyLine>,
    /// The number of live members, this node included.
    alive: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_file: Option<String>,
    /// Whether the key file was changed too.
    #[serde(skip_serializing_if = "Option::is_none")]
    saved: Option<bool>,
}

impl Reply {
    pub fn keyring(node: &Node, key_file: Option<String>, saved: Option<bool>) -> Reply {
        let mut usage = node.security().key_usage();
        let own = node.security().secret_keys().into_iter().map(|key| SecretKeyLine {
            key_id: key.id.to_string(),
            encrypts: key.is_primary,
            decrypted: key.decrypted,
            usage: usage.remove(&key.id).unwrap_or_default(),
        });
        let keyring = own.collect();
        let missing = usage.into_iter().map(|(id, usage)| SecretKeyLine {
            key_id: id.to_string(),
            encrypts: false,
            decrypted: 0,
            usage,
        });
        let missing = missing.collect();
        // A duplicate needs the keys as well.
        let alive = node.members(MemberFilter::in_state(MemberState::Alive)).len();
        let encryption = node.security().keyring().map(|keyring| keyring.encryption().as_str());
        Reply::Keyring(KeyringLine { keyring, missing, alive, encryption, key_file, saved })
    }
}

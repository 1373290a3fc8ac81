//! Pre-shared keys in the line protocol. Only their ids are shown.

use grapevine::Node;
use grapevine::keyring::SecretKeyInfo;
use serde::Serialize;

use super::Reply;

/// A key in the reply to `keyring`.
#[derive(Debug, Serialize)]
pub struct SecretKeyLine {
    key_id: String,
    encrypts: bool,
    /// The number of datagrams that it has decrypted since it was added.
    decrypted: u64,
}

impl From<SecretKeyInfo> for SecretKeyLine {
    fn from(info: SecretKeyInfo) -> SecretKeyLine {
        SecretKeyLine {
            key_id: info.id.to_string(),
            encrypts: info.is_primary,
            decrypted: info.decrypted,
        }
    }
}

/// The keys of a node, and its key file.
#[derive(Debug, Serialize)]
pub struct KeyringLine {
    keyring: Vec<SecretKeyLine>,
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
        let keyring = node.secret_keys().into_iter().map(SecretKeyLine::from).collect();
        let encryption = node.keyring().map(|keyring| keyring.encryption().as_str());
        Reply::Keyring(KeyringLine { keyring, encryption, key_file, saved })
    }
}

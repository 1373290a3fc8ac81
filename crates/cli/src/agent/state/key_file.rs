//! The agent's encryption keys, and the file that they come from.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use grapevine_cluster::keyring::{KeyFile, Keyring, SecretKey};
use grapevine_cluster::support::KeyFileWatch;
use grapevine_cluster::{Error, Node};

use crate::failure::Failure;
use crate::protocol::{Reply, ReplyError};

/// How often the key file is checked for changes.
const EVERY: Duration = Duration::from_secs(1);

/// A change to a node's keyring, which may be absent.
pub type Edit = Box<dyn FnOnce(&mut Option<Keyring>) -> Result<(), Error> + Send>;

/// A request that changes the keyring.
pub struct Change {
    pub edit: Edit,
    pub is_forced: bool,
}

/// The agent's key file, if it has one.
pub struct Keys {
    file: Option<KeyFileWatch>,
    /// Serializes keyring changes when there is no key file.
    changing: Mutex<()>,
}

/// Reads the key file before the node starts.
pub fn load(file: &KeyFile) -> Result<Keyring, Failure> {
    let keyring = file.load()?;
    log_keys(file, &keyring);
    Ok(keyring)
}

fn log_keys(file: &KeyFile, keyring: &Keyring) {
    let ids: Vec<String> = keyring.keys().map(SecretKey::to_string).collect();
    log::info!(
        "encryption keys in {}: {} (encryption: {}); the primary key is {}",
        file.path().display(),
        ids.join(", "),
        keyring.encryption(),
        keyring.primary()
    );
}

impl Keys {
    /// Watches the key file from now on, if there is one.
    pub fn start(file: Option<&KeyFile>, node: &Node) -> Result<Keys, Error> {
        let file = file.map(|file| file.watch(node, EVERY)).transpose()?;
        Ok(Keys { file, changing: Mutex::default() })
    }

    /// Reads the key file immediately, if there is one. If it is invalid, the node keeps its keys.
    pub fn reload(&self, node: &Node) {
        let Some(watch) = &self.file else { return };
        match (watch.reload(), node.security().keyring()) {
            (Ok(()), Some(keyring)) => log_keys(watch.file(), &keyring),
            (Ok(()), None) => {
                log::info!("{} is unchanged; the node has no keys", watch.file().path().display())
            }
            (Err(error), _) => {
                log::warn!("cannot reload the keys, keeping the current ones: {error}")
            }
        }
    }

    pub fn have_file(&self) -> bool {
        self.file.is_some()
    }

    pub fn file(&self) -> Option<String> {
        self.file.as_ref().map(|watch| watch.file().path().display().to_string())
    }

    /// Changes the node's encryption keys, and saves them to the key file if there is one.
    pub fn change(
        &self,
        node: &Node,
        Change { edit, is_forced }: Change,
    ) -> Result<Reply, ReplyError> {
        let change = |keyring: &mut Option<Keyring>| {
            edit(keyring)?;
            if is_forced { Ok(()) } else { node.security().check_keyring(keyring.as_ref()) }
        };
        match &self.file {
            Some(watch) => watch.change(change)?,
            None => {
                let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
                let mut keyring = node.security().keyring();
                change(&mut keyring)?;
                node.security().set_keyring(keyring)?;
            }
        }
        // Removing all keys does not change the key file.
        let saved = self.file.is_some() && node.security().keyring().is_some();
        Ok(Reply::keyring(node, self.file(), Some(saved)))
    }
}

//! Keeps a node without encryption keys from admitting other hosts by accident, and reports the
//! sockets on which they need no key.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use super::Node;
use crate::config::Config;
use crate::error::Error;
use crate::protocol::logging::Subject;

#[cfg(feature = "encryption")]
const WITH_KEYS: &str = "give that file to every member as `key_file`";
#[cfg(not(feature = "encryption"))]
const WITH_KEYS: &str =
    "build with the `encryption` feature, and give that file to every member as `key_file`";
const WITHOUT_KEYS: &str = "turn on `allow_plaintext` (GRAPEVINE_ALLOW_PLAINTEXT=true, where \
                            settings come from the environment)";

/// A socket that a node or one of its services listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// The node's own socket.
    Gossip(SocketAddr),
    /// Accepts calls, and follows the node's keyring.
    Calls(SocketAddr),
    /// Accepts unencrypted calls, even if the keyring requires encryption.
    PlainCalls(SocketAddr),
}

impl Listener {
    /// Refuses this socket for a node that is about to start, if other hosts could use it without
    /// a key although nobody has asked for that.
    pub(super) fn check_before_start(self, config: &Config) -> Result<(), Error> {
        #[cfg(feature = "encryption")]
        if config.keyring.is_some() {
            return Ok(());
        }
        self.check_without_keys(config)
    }

    /// Like `check_before_start`, for a node that is running.
    pub fn check(self, node: &Node) -> Result<(), Error> {
        node.with_core(|core, _| {
            #[cfg(feature = "encryption")]
            if core.keyring().is_some() {
                return Ok(());
            }
            self.check_without_keys(core.config())
        })
    }

    /// Includes this socket in the node's warnings and metrics until the result is dropped.
    pub fn register(self, node: &Node) -> Arc<Listener> {
        let registered = Arc::new(self);
        {
            let mut listeners = node.inner.listeners.lock();
            listeners.retain(|listener| listener.strong_count() > 0);
            listeners.push(Arc::downgrade(&registered));
        }
        self.warn_if_open(node);
        registered
    }

    pub(super) fn warn_if_open(self, node: &Node) {
        if !self.is_open(node) {
            return;
        }
        let advice = match self {
            Self::PlainCalls(_) => "use a loopback address for `listen_plain`",
            _ => "give every member a key file that requires encryption",
        };
        let (traffic, addr, risk) = self.exposure();
        log::warn!(
            target: Subject::Transport.target(),
            "accepting unencrypted {traffic} on {addr}, so anyone who can reach it can {risk}; \
             {advice}"
        );
    }

    fn check_without_keys(self, config: &Config) -> Result<(), Error> {
        if !self.needs_permission(config) {
            return Ok(());
        }
        let (_, addr, risk) = self.exposure();
        let (setting, addr) = match (self, config.advertise) {
            (Self::Gossip(_), Some(advertised)) if is_local(addr) => ("advertise", advertised),
            (Self::Gossip(_), _) => ("bind", addr),
            _ => ("listen", addr),
        };
        let problem = format!(
            "without an encryption key, anyone who can reach {addr} could {risk}; run `grapevine \
             keygen --output cluster.keys` and {WITH_KEYS}, or if you trust everyone on the \
             network, {WITHOUT_KEYS}"
        );
        Err(Error::config(setting, problem))
    }

    /// Whether a node without keys lacks the setting that this socket needs.
    fn needs_permission(self, config: &Config) -> bool {
        let is_asked_for = config.allow_plaintext || matches!(self, Self::PlainCalls(_));
        !is_asked_for && self.faces_other_hosts(config)
    }

    fn faces_other_hosts(self, config: &Config) -> bool {
        let (_, addr, _) = self.exposure();
        let is_behind_proxy =
            matches!(self, Self::Gossip(_)) && config.advertise.is_some_and(|it| !is_local(it));
        !is_local(addr) || is_behind_proxy
    }

    fn is_open(self, node: &Node) -> bool {
        let is_plain = matches!(self, Self::PlainCalls(_)) || !node.requires_encryption();
        is_plain && node.with_core(|core, _| self.faces_other_hosts(core.config()))
    }

    /// Returns what this socket accepts, where, and what a stranger could do with it.
    fn exposure(self) -> (&'static str, SocketAddr, &'static str) {
        match self {
            Self::Gossip(addr) => ("gossip", addr, "join the cluster"),
            Self::Calls(addr) | Self::PlainCalls(addr) => ("calls", addr, "run actions"),
        }
    }
}

impl Node {
    /// The sockets that accept plaintext from other hosts.
    pub(super) fn open_listeners(&self) -> Vec<Listener> {
        let mut listeners = self.listeners();
        listeners.retain(|listener| listener.is_open(self));
        listeners
    }

    /// Refuses to go on without keys if the node couldn't start without them.
    #[cfg(feature = "encryption")]
    pub(super) fn check_keys_are_optional(&self) -> Result<(), Error> {
        let needs_permission =
            |it: &Listener| self.with_core(|core, _| it.needs_permission(core.config()));
        let Some(listener) = self.listeners().into_iter().find(needs_permission) else {
            return Ok(());
        };
        let (_, addr, risk) = listener.exposure();
        let problem = format!(
            "it is off, and without an encryption key, anyone who can reach {addr} could {risk}; \
             to turn encryption off, first {WITHOUT_KEYS} and restart the node"
        );
        Err(Error::config("allow_plaintext", problem))
    }

    fn listeners(&self) -> Vec<Listener> {
        let of_services = self.inner.listeners.lock();
        let of_services = of_services.iter().filter_map(Weak::upgrade).map(|it| *it);
        self.inner.gossip_socket.into_iter().chain(of_services).collect()
    }

    fn requires_encryption(&self) -> bool {
        #[cfg(feature = "encryption")]
        if let Some(keyring) = self.inner.keys.keyring() {
            return keyring.encryption() == crate::keyring::Encryption::Require;
        }
        false
    }
}

fn is_local(addr: SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

//! Reports the sockets on which other hosts need no encryption key.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use super::Node;
use crate::protocol::logging::Subject;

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

    fn is_open(self, node: &Node) -> bool {
        let (Self::Gossip(addr) | Self::Calls(addr) | Self::PlainCalls(addr)) = self;
        let is_plain = matches!(self, Self::PlainCalls(_)) || !node.requires_encryption();
        let is_local = |addr: SocketAddr| addr.ip().to_canonical().is_loopback();
        let is_behind_proxy =
            matches!(self, Self::Gossip(_)) && !is_local(node.addr().socket_addr());
        is_plain && (!is_local(addr) || is_behind_proxy)
    }

    pub(super) fn warn_if_open(self, node: &Node) {
        const USE_KEYS: &str = "give every member a key file that requires encryption";
        if !self.is_open(node) {
            return;
        }
        let (traffic, addr, risk, advice) = match self {
            Self::Gossip(addr) => ("gossip", addr, "join the cluster", USE_KEYS),
            Self::Calls(addr) => ("calls", addr, "run actions", USE_KEYS),
            Self::PlainCalls(addr) => {
                ("calls", addr, "run actions", "use a loopback address for `listen_plain`")
            }
        };
        log::warn!(
            target: Subject::Transport.target(),
            "accepting unencrypted {traffic} on {addr}, so anyone who can reach it can {risk}; \
             {advice}"
        );
    }
}

impl Node {
    /// The sockets that accept plaintext from other hosts.
    pub(super) fn open_listeners(&self) -> Vec<Listener> {
        let mut listeners = vec![Listener::Gossip(self.inner.bound)];
        listeners
            .extend(self.inner.listeners.lock().iter().filter_map(Weak::upgrade).map(|it| *it));
        listeners.retain(|listener| listener.is_open(self));
        listeners
    }

    fn requires_encryption(&self) -> bool {
        #[cfg(feature = "encryption")]
        if let Some(keyring) = self.inner.keys.keyring() {
            return keyring.encryption() == crate::keyring::Encryption::Require;
        }
        false
    }
}

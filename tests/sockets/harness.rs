//! Helpers for the tests with real sockets.

#[cfg(feature = "encryption")]
use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{Builder, MemberFilter, Node};
use parking_lot::{RwLock, RwLockReadGuard};

use crate::common::ms;
pub use crate::common::{LONG, until};

/// Tests hold a read lock. Those that examine the whole process hold the write lock.
pub static PROCESS: RwLock<()> = RwLock::new(());

pub fn with_others() -> RwLockReadGuard<'static, ()> {
    PROCESS.read()
}

/// The key of every cluster, if encryption is enabled.
#[cfg(feature = "encryption")]
pub fn keyring() -> Option<Keyring> {
    crate::common::is_keyed().then(|| Keyring::new(SecretKey::from_bytes(&[0x5a; 32])))
}

pub fn quick() -> Builder {
    let builder = Node::builder().interval(ms(100));
    #[cfg(feature = "encryption")]
    if let Some(keyring) = keyring() {
        return builder.keyring(keyring);
    }
    builder
}

/// Starts a node with `first` as its seed.
pub fn join(first: &Node) -> Node {
    quick().seed(first.addr()).start().unwrap()
}

pub fn all_alive(nodes: &[&Node]) {
    for node in nodes {
        let everyone = |node: &Node| {
            let alive = node.members(MemberFilter::alive());
            nodes.iter().all(|other| alive.iter().any(|member| member.peer == other.addr()))
        };
        assert!(
            node.wait_until(LONG, everyone),
            "{node:?} sees {:?}",
            node.members(MemberFilter::all().without_self())
        );
    }
}

pub fn arrives(node: &Node, from: &Node, key: &str, value: &str) {
    let shown = |node: &Node| node.value(from.addr(), key).map(|value| value.to_string());
    assert!(
        node.wait_until(LONG, |node| shown(node).as_deref() == Some(value)),
        "{key}: {:?}",
        shown(node)
    );
}

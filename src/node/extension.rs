//! Reserved keys for our crates that are built on top of a node. This is not public API.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::Error;
use crate::node::Node;
use crate::sync::Mutex;
use crate::value::{IntoValue, RESERVED_PREFIX};

/// The node itself uses these reserved keys and everything under them.
const USED_BY_THE_NODE: [&str; 4] = ["keyring", "message", "name", "seed"];

/// Exclusive write access to one of a node's reserved keys, returned by [`Node::extension`].
///
/// It keeps the node running. Dropping it lets another extension claim the key, but doesn't delete
/// the value.
#[derive(Debug)]
#[doc(hidden)]
pub struct Extension {
    node: Node,
    key: Arc<str>,
}

/// The keys that extensions have claimed.
///
/// A claim is released when its [`Extension`] drops the key. That takes no lock, so it is safe in a
/// forked child.
#[derive(Default)]
pub(super) struct Claims(Mutex<BTreeMap<String, Weak<str>>>);

impl Node {
    /// Claims the reserved key `grapevine/NAME`, for a library that is built on top of this node.
    ///
    /// The application can't overwrite a reserved key, and sees it only if it asks for the prefix
    /// `grapevine/`. The `grapevine-service` crate publishes its actions this way.
    ///
    /// Returns `None` if another [`Extension`] holds the key, if the node itself uses it, or if
    /// `name` is empty.
    ///
    /// ```
    /// use grapevine_cluster::Node;
    ///
    /// let node = Node::builder().start()?;
    /// let cache = node.extension("cache").expect("no other extension has this name");
    /// cache.set("10.0.0.7:11211")?;
    ///
    /// assert!(node.entry(node.addr(), "grapevine/cache").is_some());
    /// assert!(node.extension("cache").is_none());
    /// assert!(node.extension("keyring").is_none());
    /// assert!(node.extension("message/count").is_none());
    /// assert!(node.extension("").is_none());
    ///
    /// drop(cache);
    /// assert!(node.extension("cache").is_some());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    #[doc(hidden)]
    pub fn extension(&self, name: &str) -> Option<Extension> {
        let key = format!("{RESERVED_PREFIX}{name}");
        let (first_part, _) = name.split_once('/').unwrap_or((name, ""));
        if name.is_empty() || USED_BY_THE_NODE.contains(&first_part) {
            return None;
        }
        let key = self.inner.claims.claim(key)?;
        Some(Extension { node: self.clone(), key })
    }
}

impl Extension {
    /// Sets the value of the key.
    ///
    /// # Errors
    /// - [`Error::Encode`] if the value can't be serialized.
    /// - [`Error::KeyTooLong`], [`Error::ValueTooLarge`] or [`Error::MapFull`] if the write would
    ///   exceed a limit.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn set(&self, value: impl IntoValue) -> Result<(), Error> {
        self.set_with_ttl(value, None)
    }

    /// Like [`Extension::set`], but the value expires after `ttl`, if there is one.
    ///
    /// # Errors
    /// The same as [`Extension::set`].
    pub fn set_with_ttl(&self, value: impl IntoValue, ttl: Option<Duration>) -> Result<(), Error> {
        let value = value.into_value()?;
        self.node.write(|core, now, out| {
            core.set_any(now, &self.key, value, ttl.map(|ttl| now + ttl), out)
        })?;
        Ok(())
    }

    /// Deletes the value of the key, if there is one.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn delete(&self) -> Result<(), Error> {
        self.node.write(|core, now, out| core.delete_any(now, &self.key, out))?;
        Ok(())
    }
}

impl Claims {
    fn claim(&self, key: String) -> Option<Arc<str>> {
        let mut claims = self.0.lock();
        claims.retain(|_, holder| holder.strong_count() > 0);
        if claims.contains_key(&key) {
            return None;
        }
        let claimed = Arc::from(key.as_str());
        claims.insert(key, Arc::downgrade(&claimed));
        Some(claimed)
    }
}

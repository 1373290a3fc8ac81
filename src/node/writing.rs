//! Methods that change the map of the node.

use std::time::Duration;

use serde::Serialize;

use crate::error::Error;
use crate::node::Node;
use crate::value::Value;

impl Node {
    /// Sets a key of this node, and returns the version of the value.
    ///
    /// The call returns before the other members have the value. Nothing is sent if the key already
    /// has this value.
    ///
    /// # Errors
    /// [`Error::Encode`], [`Error::ReservedKey`], [`Error::KeyTooLong`], [`Error::ValueTooLarge`]
    /// and [`Error::MapFull`]. [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has
    /// stopped.
    pub fn set<T: Serialize + ?Sized>(&self, key: &str, value: &T) -> Result<u64, Error> {
        self.set_value(key, Value::encode(value)?, None)
    }

    /// Sets a key that expires on all members after `ttl`.
    ///
    /// ```
    /// # use grapevine::Node;
    /// # use std::time::Duration;
    /// let node = Node::builder().start()?;
    /// node.set_with_ttl("job/import", "running", Duration::from_millis(50))?;
    /// assert!(node.get(node.peer(), "job/import").is_some());
    /// let is_gone = |node: &Node| node.get(node.peer(), "job/import").is_none();
    /// assert!(node.wait_until(Duration::from_secs(5), is_gone));
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Node::set`].
    pub fn set_with_ttl<T: Serialize + ?Sized>(
        &self,
        key: &str,
        value: &T,
        ttl: Duration,
    ) -> Result<u64, Error> {
        self.set_value(key, Value::encode(value)?, Some(ttl))
    }

    /// Sets a key to a value that is already encoded, for example one of another member.
    ///
    /// # Errors
    /// Those of [`Node::set`], except [`Error::Encode`].
    pub fn set_value(&self, key: &str, value: Value, ttl: Option<Duration>) -> Result<u64, Error> {
        self.write(|node, now, out| node.set(now, key, value, ttl.map(|ttl| now + ttl), out))
    }

    /// Sets a key, unless there is a backlog: most neighbours of this node are behind with earlier
    /// changes.
    ///
    /// Use it for bulk writes that can wait. [`Node::set`] writes in any case.
    ///
    /// ```
    /// # use grapevine::{Error, Node};
    /// let node = Node::builder().start()?;
    /// match node.try_set("load", &0.7) {
    ///     Err(Error::Overloaded { retry_after, .. }) => println!("retry in {retry_after:?}"),
    ///     other => println!("version {}", other?),
    /// }
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Node::set`], and [`Error::Overloaded`].
    pub fn try_set<T: Serialize + ?Sized>(&self, key: &str, value: &T) -> Result<u64, Error> {
        let value = Value::encode(value)?;
        self.write(|node, now, out| node.try_set(now, key, value, None, out))
    }

    /// Sets several small keys at once, and deletes those without a value. No member sees only some
    /// of the changes.
    ///
    /// The keys and the encoded values may take up to 800 bytes together, with 12 added for each
    /// key. If one value changes, all keys get new versions and events.
    ///
    /// Always write these keys together. If one of them is written alone later, a member that
    /// catches up may see the others first, as with separate writes.
    ///
    /// ```
    /// use grapevine::{Node, Value};
    ///
    /// let node = Node::builder().start()?;
    /// let (host, port) = (Value::encode("10.0.0.7")?, Value::encode(&5432)?);
    /// node.update([("db/host", Some(host)), ("db/port", Some(port)), ("db/error", None)])?;
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`Node::set_value`], and [`Error::UpdateTooLarge`]. Nothing has changed then.
    pub fn update<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a str, Option<Value>)>,
    ) -> Result<(), Error> {
        let changes = changes.into_iter().collect();
        self.write(|node, now, out| node.update(now, changes, out))
    }

    /// Sets any number of keys, and deletes those without a value. After an error nothing has
    /// changed. Unlike with [`Node::update`], other members may receive the changes one by one.
    ///
    /// # Errors
    /// Those of [`Node::set_value`].
    pub fn set_many<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a str, Option<Value>)>,
    ) -> Result<(), Error> {
        let changes = changes.into_iter().collect();
        self.write(|node, now, out| node.set_many(now, changes, out))
    }

    /// Deletes a key of this node, and returns the version of the deletion. Returns `None` if there
    /// was no such key.
    ///
    /// ```
    /// # use grapevine::Node;
    /// let node = Node::builder().initial("zone", "eu-1").start()?;
    /// assert!(node.delete("zone")?.is_some());
    /// assert!(node.delete("zone")?.is_none());
    /// # Ok::<(), grapevine::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::ReservedKey`]. [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has
    /// stopped.
    pub fn delete(&self, key: &str) -> Result<Option<u64>, Error> {
        self.write(|node, now, out| node.delete(now, key, out))
    }
}

//! Writing to a node's own map.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::error::Error;
use crate::node::Node;
use crate::value::{IntoValue, Value};

impl Node {
    /// Sets a key in this node's map and returns the value's version.
    ///
    /// This returns immediately, and the change spreads to the other members in the background.
    /// Nothing is sent if the key already has this value and no TTL.
    ///
    /// Pass a number, a `bool` or a string as it is, and any other serde type by reference.
    ///
    /// ```
    /// let node = grapevine_cluster::Node::builder().start()?;
    /// node.set("service/web", "10.0.0.7:80")?;
    /// node.set("load", 0.7)?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::Encode`] if the value can't be serialized.
    /// - [`Error::ReservedKey`] if the key starts with `grapevine/`.
    /// - [`Error::KeyTooLong`], [`Error::ValueTooLarge`] or [`Error::MapFull`] if the write would
    ///   exceed the [limits](crate::config::Limits). By default, a key can be up to 256 bytes long
    ///   and an encoded value up to 64 KiB.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn set(&self, key: &str, value: impl IntoValue) -> Result<u64, Error> {
        self.set_with(key, value, SetOptions::new())
    }

    /// Like [`Node::set`], with options such as a TTL.
    ///
    /// ```
    /// use grapevine_cluster::{Node, SetOptions};
    /// use std::time::Duration;
    ///
    /// let node = Node::builder().start()?;
    /// node.set_with("job/import", "running", SetOptions::new().ttl(Duration::from_millis(50)))?;
    /// let is_gone = |node: &Node| node.entry(node.addr(), "job/import").is_none();
    /// assert!(node.wait_until(Duration::from_secs(5), is_gone));
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Node::set`]. With [`SetOptions::unless_overloaded`], it can
    /// also return [`Error::Overloaded`].
    pub fn set_with(
        &self,
        key: &str,
        value: impl IntoValue,
        options: SetOptions,
    ) -> Result<u64, Error> {
        self.set_encoded(key, value.into_value()?, options)
    }

    /// Separate from [`Node::set_with`], which is compiled once for each type of value.
    fn set_encoded(&self, key: &str, value: Value, options: SetOptions) -> Result<u64, Error> {
        self.write(|core, now, out| {
            let deadline = options.ttl.map(|ttl| now + ttl);
            if options.unless_overloaded {
                core.try_set(now, key, value, deadline, out)
            } else {
                core.set(now, key, value, deadline, out)
            }
        })
    }

    /// Deletes a key from this node's map. Returns the version of the deletion, or `None` if the
    /// key didn't exist.
    ///
    /// ```
    /// # use grapevine_cluster::Node;
    /// let node = Node::builder().initial("rack", "b7").start()?;
    /// assert!(node.delete("rack")?.is_some());
    /// assert!(node.delete("rack")?.is_none());
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::ReservedKey`] if the key starts with `grapevine/`.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn delete(&self, key: &str) -> Result<Option<u64>, Error> {
        self.write(|core, now, out| core.delete(now, key, out))
    }

    /// Sets and deletes several small keys atomically: no member sees only some of the changes.
    ///
    /// An update is limited to 800 bytes, counting the keys, the encoded values and 12 bytes of
    /// overhead per key. If any value changes, every key in the update gets a new version and an
    /// event. Existing TTLs on these keys are cleared.
    ///
    /// Always write these keys together. If you later write one of them on its own, a member that
    /// is catching up may see the other keys first, just as it could with separate writes.
    ///
    /// ```
    /// use grapevine_cluster::{Node, Update};
    ///
    /// let node = Node::builder().start()?;
    /// let moved = Update::new().set("db/host", "10.0.0.7").set("db/port", 5432);
    /// node.update(moved.delete("db/error"))?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Node::set`], or [`Error::UpdateTooLarge`] if the update exceeds
    /// 800 bytes. On error, none of the changes are applied.
    pub fn update(&self, update: Update) -> Result<(), Error> {
        let Update { changes, problem } = update;
        if let Some(problem) = problem {
            return Err(Error::Encode { problem });
        }
        let changes = changes.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        self.write(|core, now, out| core.update(now, changes, out))
    }

    /// Sets any number of keys, and deletes those without a value. The write is all-or-nothing on
    /// this node, but other members may receive the changes one by one.
    ///
    /// The agent reloads its configuration with this. It is not part of the stable API.
    #[doc(hidden)]
    pub fn set_many<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a str, Option<Value>)>,
    ) -> Result<(), Error> {
        let changes = changes.into_iter().collect();
        self.write(|core, now, out| core.set_many(now, changes, out))
    }
}

/// Options for writing a key, such as a TTL. With the defaults, [`Node::set_with`] behaves like
/// [`Node::set`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct SetOptions {
    pub(crate) ttl: Option<Duration>,
    pub(crate) unless_overloaded: bool,
}

impl From<Option<Duration>> for SetOptions {
    /// Sets only the [TTL](SetOptions::ttl).
    fn from(ttl: Option<Duration>) -> SetOptions {
        SetOptions::new().ttl(ttl)
    }
}

impl SetOptions {
    /// Creates the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the key expire on every member after `ttl`, unless you set it again first. The default
    /// is `None`, which means that it never expires.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = ttl.into();
        self
    }

    /// Fails with [`Error::Overloaded`] instead of writing while the cluster is still catching up
    /// on earlier changes. Use it for bulk writes that can wait.
    ///
    /// ```
    /// use grapevine_cluster::{Error, Node, SetOptions};
    ///
    /// let node = Node::builder().start()?;
    /// match node.set_with("load", 0.7, SetOptions::new().unless_overloaded()) {
    ///     Err(Error::Overloaded { retry_after, .. }) => println!("retry in {retry_after:?}"),
    ///     other => println!("version {}", other?),
    /// }
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn unless_overloaded(mut self) -> Self {
        self.unless_overloaded = true;
        self
    }
}

/// A batch of changes for [`Node::update`] to apply atomically. If a key appears twice, the later
/// change wins.
///
/// You can also collect an `Update` from `(key, Option<Value>)` pairs, where `None` deletes the
/// key.
#[derive(Clone, Debug, Default)]
#[must_use = "pass it to `Node::update`"]
pub struct Update {
    changes: BTreeMap<String, Option<Value>>,
    /// What was wrong with the first value that could not be encoded.
    problem: Option<String>,
}

impl Update {
    /// Creates an empty update.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key. If the value can't be encoded, [`Node::update`] returns the error.
    pub fn set(mut self, key: impl Into<String>, value: impl IntoValue) -> Self {
        match value.into_value() {
            Ok(value) => {
                self.changes.insert(key.into(), Some(value));
            }
            Err(Error::Encode { problem }) => {
                self.problem.get_or_insert(problem);
            }
            Err(error) => {
                self.problem.get_or_insert(error.to_string());
            }
        }
        self
    }

    /// Deletes a key.
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.changes.insert(key.into(), None);
        self
    }
}

impl<K: Into<String>> FromIterator<(K, Option<Value>)> for Update {
    fn from_iter<I: IntoIterator<Item = (K, Option<Value>)>>(changes: I) -> Self {
        let changes = changes.into_iter().map(|(key, value)| (key.into(), value)).collect();
        Update { changes, problem: None }
    }
}

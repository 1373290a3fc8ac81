//! Writes with a condition or a note.

use std::time::Duration;

use crate::error::Error;
use crate::node::SetOptions;
use crate::protocol::SharedChange;
use crate::shared::keys::{Condition, SharedKeys, SharedWrite, Terms};
use crate::value::{IntoValue, Value};

/// A write to a shared key that can have a condition and a note. Create one with
/// [`SharedKeys::edit`], and finish it with [`set`](SharedEdit::set) or
/// [`delete`](SharedEdit::delete).
///
/// The node checks the condition and writes in one step, so the result is exact among everything
/// that writes through this node. **Across members, a condition is not a lock**: two members that
/// haven't yet seen each other's write both succeed, and the later write wins. The loser often
/// finds out when it [waits for confirmation](SharedWrite::wait_replicated), but to be sure, send
/// all edits of a key through one node.
#[derive(Clone, Debug)]
#[must_use = "call `set` or `delete` to write"]
pub struct SharedEdit<'a> {
    shared: &'a SharedKeys,
    key: &'a str,
    pub(super) terms: Terms<'a>,
}

impl SharedKeys {
    /// Starts a write that has a condition or a note.
    ///
    /// ```
    /// use grapevine_cluster::{Error, Node, SetOptions};
    /// use std::time::Duration;
    ///
    /// let timeout = Duration::from_secs(10);
    /// let shared = Node::builder().start()?.shared();
    /// shared.edit("blocked").if_absent().set(&["eve"])?.wait_replicated(timeout)?;
    ///
    /// while let Some(entry) = shared.entry("blocked")? {
    ///     let mut names: Vec<String> = entry.decode()?;
    ///     names.push("mallory".to_owned());
    ///     let edit = shared.edit("blocked").if_version(&entry.version).note("spam");
    ///     match edit.set_with(&names, SetOptions::new().ttl(entry.ttl)) {
    ///         Err(Error::Conflict { .. }) => continue,
    ///         result => result?.wait_replicated(timeout)?,
    ///     }
    ///     break;
    /// }
    /// # assert_eq!(shared.get::<Vec<String>>("blocked")?.unwrap(), ["eve", "mallory"]);
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn edit<'a>(&'a self, key: &'a str) -> SharedEdit<'a> {
        SharedEdit { shared: self, key, terms: Terms::default() }
    }
}

impl<'a> SharedEdit<'a> {
    /// Writes only if the key has this [version](crate::SharedEntry::version). This replaces any
    /// other condition.
    pub fn if_version(mut self, version: &'a str) -> Self {
        self.terms.condition = Some(Condition::Version(version));
        self
    }

    /// Writes only if the key doesn't exist, which includes having been deleted or having expired.
    /// This replaces any other condition.
    ///
    /// If this node is [withholding](SharedKeys::withheld) the key, the write fails with
    /// [`Error::Withheld`].
    pub fn if_absent(mut self) -> Self {
        self.terms.condition = Some(Condition::Absent);
        self
    }

    /// Adds a note of up to 128 bytes, such as who made the change and why. Every member gets it
    /// with the write.
    pub fn note(mut self, note: &'a str) -> Self {
        self.terms.note = Some(note);
        self
    }

    /// Sets the key, as [`SharedKeys::set`] does.
    ///
    /// # Errors
    /// On error, nothing is written.
    ///
    /// - [`Error::Conflict`] if the condition doesn't hold.
    /// - [`Error::NotJoined`] if the key has to be absent, but this node is one of several seeds,
    ///   has started alone, and hasn't met a member since.
    /// - [`Error::NoteTooLong`] if the note exceeds the limit.
    /// - The errors of [`SharedKeys::set`].
    pub fn set(self, value: impl IntoValue) -> Result<SharedWrite, Error> {
        self.set_with(value, SetOptions::new())
    }

    /// Like [`SharedEdit::set`], with options such as a TTL.
    ///
    /// # Errors
    /// Returns the errors of [`SharedEdit::set`] and [`SharedKeys::set_with`].
    pub fn set_with(
        mut self,
        value: impl IntoValue,
        options: SetOptions,
    ) -> Result<SharedWrite, Error> {
        self.terms.unless_overloaded = options.unless_overloaded;
        self.write(Some(value.into_value()?), options.ttl)
    }

    /// Deletes the key, as [`SharedKeys::delete`] does.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] and [`Error::NoteTooLong`] as [`SharedEdit::set`] does, and the
    /// errors of [`SharedKeys::delete`].
    pub fn delete(self) -> Result<SharedWrite, Error> {
        self.write(None, None)
    }

    fn write(self, value: Option<Value>, ttl: Option<Duration>) -> Result<SharedWrite, Error> {
        self.shared.write(&[SharedChange { key: self.key.into(), value, ttl }], self.terms)
    }
}

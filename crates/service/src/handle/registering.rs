//! Adds and removes a service's actions.

use std::sync::Arc;

use grapevine_cluster::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::actions::{Action, PendingCall, Stance};
use crate::client::advertisement::PATTERNS;
use crate::cluster;
use crate::error::Failure;
use crate::handle::Service;
use crate::lock::MutexGuard;
use crate::pattern::{IntoPattern, Pattern};
use crate::runtime::Runtime;

impl Service {
    /// Registers an action, replacing any existing action with the same pattern.
    ///
    /// `handler` runs for every message that matches `pattern`, unless a more specific pattern also
    /// matches, and may run on several threads concurrently. The message is deserialized into the
    /// handler's argument type. The result must serialize to an object, an array or null.
    ///
    /// If the handler fails or panics, the caller receives [`ActError::Failed`](crate::ActError::Failed).
    ///
    /// ```
    /// # use grapevine_service::{Failure, Service};
    /// # let service = Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add("role:api,cmd:echo", |message: Value| Ok(message))?;
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Text {
    ///     text: String,
    /// }
    /// service.add("role:api,cmd:count", |message: Text| {
    ///     Ok(json!({"bytes": message.text.len()}))
    /// })?;
    /// let counted: Value = service.act("role:api,cmd:count,text:grapevine")?;
    /// assert_eq!(counted, json!({"bytes": 9}));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidPattern`] if the pattern is invalid.
    /// - [`Error::TooManyActions`] if there would be more than 1,024 actions.
    /// - [`Error::ValueTooLarge`] if the combined patterns are too long to publish.
    /// - [`Error::Stopped`] if the service is closed.
    pub fn add<M, R, F>(&self, pattern: impl IntoPattern, handler: F) -> Result<(), Error>
    where
        M: DeserializeOwned,
        R: Serialize,
        F: Fn(M) -> Result<R, Failure> + Send + Sync + 'static,
    {
        self.add_gated(pattern, Stance::Ordinary, |_| Ok(()), move |(), message| handler(message))
    }

    /// Registers a *fallback*: an action that can handle every message that it matches.
    ///
    /// If it is the next best action for a message, it takes the call as soon as the more specific
    /// pattern has no provider in service that takes it. So a canary can simply stop, or refuse calls.
    /// But a fallback also takes the calls of a tenant's own worker or a dry run, so only use it if
    /// that is safe.
    ///
    /// ```
    /// # let service = grapevine_service::Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add_fallback("cmd:render", |_: Value| Ok(json!({"by": "general"})))?;
    /// service.add("cmd:render,format:html", |_: Value| Ok(json!({"by": "canary"})))?;
    /// service.remove("cmd:render,format:html")?;
    /// assert_eq!(service.act::<Value>("cmd:render,format:html")?["by"], "general");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Service::add`].
    pub fn add_fallback<M, R, F>(&self, pattern: impl IntoPattern, handler: F) -> Result<(), Error>
    where
        M: DeserializeOwned,
        R: Serialize,
        F: Fn(M) -> Result<R, Failure> + Send + Sync + 'static,
    {
        self.add_gated(pattern, Stance::Fallback, |_| Ok(()), move |(), message| handler(message))
    }

    /// Like [`Service::add`], for a handler that needs a permit to start. A one-way message is only
    /// accepted once `gate` has returned one. Not public API.
    #[doc(hidden)]
    pub fn add_gated<P, M: DeserializeOwned, R: Serialize>(
        &self,
        pattern: impl IntoPattern,
        stance: Stance,
        gate: impl Fn(&PendingCall<'_>) -> Result<P, Failure> + Send + Sync + 'static,
        handler: impl Fn(P, M) -> Result<R, Failure> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let pattern = pattern.into_pattern()?;
        let runtime = self.runtime();
        let Runtime { work, pools, config, .. } = &**runtime;
        let stance = runtime.stance(&pattern, stance);
        let action = Action::with_handler(gate, handler, stance, work.clone(), pools, config);
        let publishing = detach_inboxes(runtime, &pattern);
        self.add_action(pattern.clone(), action, publishing)?;
        runtime.routes.on_start(runtime.names_of(&pattern));
        Ok(())
    }

    pub(crate) fn add_action(
        &self,
        pattern: Pattern,
        action: Arc<Action>,
        publishing: MutexGuard<'_, ()>,
    ) -> Result<(), Error> {
        let runtime = &self.inner.runtime;
        if runtime.is_closed() {
            return Err(Error::Stopped);
        }
        let replaced = runtime.actions.add(pattern.clone(), action);
        let published = if runtime.actions.exceeds(PATTERNS) {
            Err(Error::too_many_actions(PATTERNS))
        } else {
            cluster::publish(runtime, Some(&pattern))
        };
        let unused = match (&published, replaced) {
            (Ok(()), replaced) => replaced,
            // The new list could not be published, so undo the change.
            (Err(_), Some(replaced)) => runtime.actions.add(pattern, replaced),
            (Err(_), None) => runtime.actions.remove(&pattern),
        };
        // Unlock first, because the values that a handler owns may use the service when dropped.
        drop(publishing);
        drop(unused);
        if published.is_ok() {
            runtime.warn_unless_listening();
        }
        runtime.directory.notify_changed();
        published
    }

    /// Removes an action. Returns `false` if there was none with this pattern.
    ///
    /// If this was its last provider, and it hides an action that isn't a fallback, the pattern
    /// becomes [absent](Service::retire).
    ///
    /// # Errors
    /// Returns [`Error::InvalidPattern`] if the pattern is invalid, and [`Error::Stopped`] if the
    /// service is closed.
    pub fn remove(&self, pattern: impl IntoPattern) -> Result<bool, Error> {
        let pattern = pattern.into_pattern()?;
        let runtime = self.runtime();
        remove_action(runtime, &pattern, detach_inboxes(runtime, &pattern))
    }
}

/// Forgets the inboxes of an action that is about to be replaced or removed, so that they can't
/// affect its successor. Returns the `publishing` lock, under which to make that change.
fn detach_inboxes<'r>(runtime: &'r Runtime, pattern: &Pattern) -> MutexGuard<'r, ()> {
    let mut groups = runtime.groups.lock();
    if let Some(group) = groups.remove(pattern) {
        group.stop_lingering();
    }
    runtime.publishing.lock()
}

/// Removes an action.
pub(crate) fn remove_action(
    runtime: &Runtime,
    pattern: &Pattern,
    publishing: MutexGuard<'_, ()>,
) -> Result<bool, Error> {
    if runtime.is_closed() {
        return Err(Error::Stopped);
    }
    let Some(action) = runtime.actions.get(pattern) else { return Ok(false) };
    let was_used = !action.is_unused();
    let removed = runtime.actions.remove(pattern);
    let published = cluster::publish(runtime, Some(pattern));
    // Unlock before the removed handler is dropped.
    drop(publishing);
    drop((action, removed));
    runtime.directory.notify_changed();
    published?;
    Ok(was_used)
}

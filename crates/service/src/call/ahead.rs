//! A call in two halves, so that a binding needs no thread to wait for its answer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::call::decode;
use crate::call::driver::Driver;
use crate::call::tally::{Attempts, Tally};
use crate::client::connection::Reply;
use crate::error::ActError;
use crate::lock::Oneshot;
use crate::net::budget::SMALL;
use crate::runtime::Runtime;
use crate::sync;

/// A call that was prepared. Not public API.
#[doc(hidden)]
pub struct Begun {
    pub(super) runtime: Arc<Runtime>,
    pub(super) begun: Instant,
    pub(super) attempts: Option<Arc<Attempts>>,
    pub(super) driver: Result<Driver, ActError>,
}

impl Begun {
    /// Sends the first request, if that takes no waiting. [`Begun::finish`] has to follow, and only
    /// that notices the deadline.
    pub fn send_ahead(&mut self) -> Option<FirstReply> {
        self.driver.as_mut().ok()?.send_ahead().map(FirstReply)
    }

    /// Returns the time until the deadline.
    pub fn time_left(&self) -> Duration {
        let left = |it: &Driver| it.request.deadline.saturating_duration_since(sync::now());
        self.driver.as_ref().map_or(Duration::ZERO, left)
    }

    /// Does the rest of [`Call::send`](crate::Call::send), and has the same errors.
    pub fn finish<R: DeserializeOwned>(self) -> Result<R, ActError> {
        self.finish_with(|result| decode(&result))
    }

    /// Finishes the call, and counts it by what `read` makes of its result.
    pub(super) fn finish_with<R>(
        self,
        read: impl FnOnce(String) -> Result<R, ActError>,
    ) -> Result<R, ActError> {
        let Begun { runtime, begun, attempts, driver } = self;
        let has_fallback = driver.as_ref().is_ok_and(|it| it.request.has_fallback);
        let (outcome, tally) =
            driver.map_or_else(|error| (Err(error), Tally::default()), Driver::run);
        let result = outcome.and_then(read);
        let goes_on_at_caller = has_fallback && matches!(result, Err(ActError::NotFound { .. }));
        if !goes_on_at_caller {
            tally.end(&runtime, begun, attempts, result.as_ref().err());
        }
        result
    }
}

/// The reply to a request that was sent ahead. Not public API.
#[doc(hidden)]
pub struct FirstReply(Arc<Oneshot<Reply>>);

impl FirstReply {
    /// Once the reply is there, tells `then` whether [`Begun::finish`] would return at once. `then`
    /// must not wait, because it holds up the connection.
    pub fn listen(self, then: impl FnOnce(bool) + Send + 'static) {
        let is_quick = |reply: &Reply| matches!(reply, Reply::Result(it) if it.len() <= SMALL);
        self.0.listen(is_quick, Box::new(then));
    }
}

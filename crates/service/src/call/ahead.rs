//! A call in two halves, so that a binding needs no thread to wait for its answer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::call::decode;
use crate::call::driver::Driver;
use crate::client::connection::Reply;
use crate::error::ActError;
use crate::lock::Oneshot;
use crate::net::budget::SMALL;
use crate::runtime::Runtime;
use crate::stats::count;
use crate::sync;

/// A call that was prepared. Not public API.
#[doc(hidden)]
pub struct Begun {
    pub(super) runtime: Arc<Runtime>,
    pub(super) begun: Instant,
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
        let Begun { runtime, begun, driver } = self;
        let has_fallback = driver.as_ref().is_ok_and(|it| it.request.has_fallback);
        let result = driver.and_then(Driver::run).and_then(|result| decode(&result));
        if has_fallback && matches!(result, Err(ActError::NotFound { .. })) {
            // The caller's call goes on.
            return result;
        }
        runtime.counters.call_time.add(sync::now() - begun);
        count(&runtime.counters.calls);
        if result.is_err() {
            count(&runtime.counters.call_errors);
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

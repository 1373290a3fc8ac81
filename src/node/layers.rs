//! Node support for layer handles such as `SharedKeys` and `Topic`.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::node::Node;
use crate::node::backend::Backend;
use crate::protocol::layer::{Layer, Maps};
use crate::runtime::subscription::{Published, Subscription};

/// How long a write through a layer waits for the node to join.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a node that wants to leave asks its layers whether they are ready.
const HANDOVER_POLL: Duration = Duration::from_millis(10);

impl Node {
    /// Adds the layer that `create` returns, unless the node already has one of this type.
    pub(crate) fn add_layer<L: Layer>(
        &self,
        create: fn(&mut Maps<'_>) -> Result<L, Error>,
    ) -> Result<(), Error> {
        self.write(|core, now, out| core.add_layer(now, out, create))
    }

    /// Lets a layer write.
    pub(crate) fn write_through<L: Layer, R>(
        &self,
        write: impl FnOnce(&mut L, &mut Maps<'_>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        self.write(|core, now, out| core.write_through(now, out, write))
    }

    /// Subscribes to something in a layer. On a simulated node, the subscription waits on virtual
    /// time.
    pub(crate) fn subscribe_to<L: Layer, E: Published>(
        &self,
        subscribe: impl FnOnce(&mut L) -> Subscription<E>,
    ) -> Subscription<E> {
        let backend = &self.inner.backend;
        let subscription = backend.act(|core, _, _| core.layer_mut().map(subscribe));
        #[expect(clippy::expect_used, reason = "a handle adds its layer, which is never removed")]
        let mut subscription = subscription.expect("the node has the layer");
        subscription.virtual_time = backend.virtual_time();
        subscription
    }

    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.inner.backend
    }
}

impl Backend {
    /// Waits up to `timeout` for the layers to be ready to leave, and returns how long that took.
    pub(super) fn hand_over(&self, timeout: Duration) -> Duration {
        let now = || self.read(|_, now| now);
        let start = now();
        let is_ready = || self.read(|core, now| core.is_ready_to_leave(now, now - start));
        self.act(|core, now, out| core.begin_handover(now, out));
        // Not everything that makes a layer ready is an event, so this has to poll.
        while self.check_running().is_ok() && now() - start < timeout && !is_ready() {
            self.wait_until(HANDOVER_POLL.min(timeout), &mut || false);
        }
        now() - start
    }
}

//! A transport that can be closed while handles to its node still exist.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::transport::Transport;

/// How many milliseconds `close` waits for calls to return. It may be called from within one.
const CLOSING_MS: u32 = if cfg!(shuttle) { 0 } else { 1_000 };

/// The outer `Arc` counts the calls in progress. The application may have clones of the inner one.
pub(super) struct Port(Mutex<Option<Arc<Open>>>);

struct Open(Arc<dyn Transport>);

impl Port {
    pub(super) fn new(transport: Arc<dyn Transport>) -> Port {
        Port(Mutex::new(Some(Arc::new(Open(transport)))))
    }

    /// Calls the transport, unless it is closed.
    pub(super) fn with<R>(&self, call: impl FnOnce(&dyn Transport) -> R) -> Option<R> {
        let transport = self.0.lock().clone()?;
        Some(call(&*transport.0))
    }

    /// Drops the transport, once other threads have finished sending.
    pub(super) fn close(&self) {
        let Some(transport) = self.0.lock().take() else { return };
        for _ in 0..CLOSING_MS {
            if Arc::strong_count(&transport) == 1 {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

//! Resolves the host names of seeds.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use crate::process;
use crate::protocol::Output;
use crate::runtime::{STACK_BYTES, Shared};
use crate::sync::thread;

impl Shared {
    /// Resolves the name of a seed on a new thread, because it may take long.
    pub(super) fn resolve(self: &Arc<Self>, name: &str) {
        let mut resolving = self.resolving.lock();
        if resolving.iter().any(|other| other == name) {
            return;
        }
        let (shared, owned) = (Arc::downgrade(self), name.to_owned());
        let resolve = move || {
            let resolved = owned.to_socket_addrs().map(Iterator::collect);
            if let Some(shared) = shared.upgrade().filter(|shared| !shared.is_stopped()) {
                shared.resolving.lock().retain(|name| *name != owned);
                shared.resolved(&owned, resolved.map_err(|error| error.to_string()));
            }
        };
        let thread = thread::Builder::new().name("grapevine-resolver".to_owned());
        if process::spawn(thread.stack_size(STACK_BYTES), resolve).is_ok() {
            resolving.push(name.to_owned());
        }
    }

    fn resolved(self: &Arc<Self>, name: &str, mut result: Result<Vec<SocketAddr>, String>) {
        // If no address is of the socket's family, the attempts to send report that.
        if let Ok(addrs) = &mut result
            && addrs.iter().any(|addr| self.transport.can_reach(*addr))
        {
            addrs.retain(|addr| self.transport.can_reach(*addr));
        }
        let result = result.as_deref().map_err(String::as_str);
        self.act(&mut Output::new(), |node, now, out| node.seed_resolved(now, name, result, out));
    }
}

//! The output to a client, which may be slow to read it.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Instant;

use grapevine_cluster::support::hang_up;
use grapevine_service::log_limited;
use grapevine_service::logging::SLOW;
use log::Level;

use crate::agent::running::Agent;
use crate::agent::state::quota::{Client, Share};
use crate::agent::state::watches::Watches;

/// Logs the writes that a client holds up by not reading, and counts the memory that it keeps alive
/// meanwhile.
pub struct Outlet {
    /// Also used for reading, because descriptors are limited. `None` stands for standard output.
    socket: Option<Arc<UnixStream>>,
    agent: Arc<Agent>,
    client: Client,
    watches: Arc<Watches>,
}

impl Outlet {
    pub fn new(
        socket: Option<Arc<UnixStream>>,
        agent: &Arc<Agent>,
        client: Client,
        watches: &Arc<Watches>,
    ) -> Outlet {
        if let Some(socket) = &socket {
            // On macOS, this fails if the client has already closed the connection.
            let _ = socket.set_write_timeout(Some(SLOW));
        }
        Outlet { socket, agent: agent.clone(), client, watches: watches.clone() }
    }

    /// Reserves the memory of the old entries in the client's watches, or disconnects it, which
    /// frees them.
    fn hold_watches(&self, socket: &UnixStream) -> io::Result<Option<Share>> {
        let bytes = self.watches.outdated_bytes();
        self.agent.quotas.hold_reply(self.client, bytes).map_err(|_| {
            log_limited!(
                target: module_path!(),
                Level::Warn,
                self.client.process_id(),
                "disconnecting {}, because it isn't reading its watches, and there is no room for \
                 the {bytes} bytes of old entries that they keep",
                self.client
            );
            hang_up(socket);
            io::ErrorKind::BrokenPipe.into()
        })
    }
}

impl Write for Outlet {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let begun = Instant::now();
        let mut held = None;
        loop {
            let attempted = Instant::now();
            let written = match self.socket.as_deref() {
                Some(mut socket) => socket.write(bytes),
                None => io::stdout().write(bytes),
            };
            if attempted.elapsed() < SLOW / 2 {
                return written;
            }
            log_limited!(
                target: module_path!(),
                Level::Warn,
                self.client.process_id(),
                "{} has fallen {:.1?} behind in reading its connection, which holds up its \
                 replies, events and calls",
                self.client,
                begun.elapsed()
            );
            let has_timed_out =
                written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            let Some(socket) = self.socket.as_deref().filter(|_| has_timed_out) else {
                return written;
            };
            drop(held.take());
            held = self.hold_watches(socket)?;
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.socket.is_some() { Ok(()) } else { io::stdout().flush() }
    }
}

//! The output to a client, which may be slow to read it.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::support::hang_up;
use grapevine_service::log_limited;
use grapevine_service::logging::SLOW;
use log::Level;

use crate::agent::running::Agent;
use crate::agent::state::quota::{Client, Share};
use crate::agent::state::watches::Watches;

const COUNT_PERIOD: Duration = Duration::from_secs(1);

/// Logs the writes that a client holds up by not reading, and counts the memory that its watches keep
/// while it is behind.
pub struct Outlet {
    /// Also used for reading, because descriptors are limited. `None` stands for standard output.
    socket: Option<Arc<UnixStream>>,
    agent: Arc<Agent>,
    client: Client,
    watches: Arc<Watches>,
    held: Option<Share>,
    counted: Instant,
    /// Whether the client has been behind ever since it was last `counted`.
    was_behind: bool,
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
        Outlet {
            socket,
            agent: agent.clone(),
            client,
            watches: watches.clone(),
            held: None,
            counted: Instant::now(),
            was_behind: false,
        }
    }

    /// Reserves the memory of the old entries in the client's watches, or disconnects it, which
    /// frees them.
    fn count_watches(&mut self) -> io::Result<()> {
        if self.was_behind && !self.watches.is_any_behind() {
            self.was_behind = false;
            self.held = None;
        }
        let is_due = self.counted.elapsed() >= COUNT_PERIOD;
        let Some(socket) = self.socket.as_deref().filter(|_| is_due) else { return Ok(()) };
        self.counted = Instant::now();
        // A burst puts any client behind for a moment.
        if !self.was_behind {
            self.was_behind = self.watches.is_any_behind();
            return Ok(());
        }
        self.held = None;
        let bytes = self.watches.outdated_bytes();
        let Ok(held) = self.agent.quotas.hold_watches(self.client, bytes) else {
            log_limited!(
                target: module_path!(),
                Level::Warn,
                self.client.process_id(),
                "disconnecting {}, because it reads its watches too slowly, and there is no room \
                 for the {bytes} bytes of old entries that they keep",
                self.client
            );
            hang_up(socket);
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        self.held = held;
        Ok(())
    }
}

impl Write for Outlet {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let begun = Instant::now();
        loop {
            self.count_watches()?;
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
            // A socket's timeout only serves to notice a client while it hangs.
            if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                return written;
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.socket.is_some() { Ok(()) } else { io::stdout().flush() }
    }
}

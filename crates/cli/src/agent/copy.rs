//! Keeps a client's copy of the shared keys current, so that it can read them without an agent.
//!
//! The changes travel over the same connection as the client's requests, and ahead of the replies
//! that depend on them. So a client that falls back on its copy doesn't go back to an older value.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam_channel::{TryRecvError, select_biased};
use grapevine::{SharedEntry, Watch};
use parking_lot::Mutex;

use crate::agent::requester::Requester;
use crate::agent::resume::change_line;
use crate::agent::running::Agent;
use crate::agent::streams::Stream;
use crate::lines::Writer;

/// The maximum number of changes that go ahead of one reply.
const MAX_AHEAD: usize = 256;

pub struct ClientCopy {
    prefix: String,
    /// Whether the client has a copy from an earlier agent, which may be newer than the disk.
    pub is_resumed: bool,
    /// Set once the client has all keys.
    watch: OnceLock<Watch<SharedEntry>>,
    /// Locked from taking a change until it is written, which keeps the changes in order.
    writer: Mutex<Writer>,
}

impl ClientCopy {
    pub fn new(prefix: String, is_resumed: bool, writer: Writer) -> ClientCopy {
        ClientCopy { prefix, is_resumed, watch: OnceLock::new(), writer: Mutex::new(writer) }
    }

    /// Returns the stream of changes. A first copy is written right away if possible, so that the
    /// client has it by the time its first read returns.
    pub fn open(self: Arc<Self>, agent: &Agent) -> Stream {
        if !self.is_resumed && agent.shared.wait_readable(Duration::ZERO).is_ok() {
            // If the client has disconnected, the stream finds that out too.
            let _ = self.write_keys(agent);
        }
        Stream::new(move |agent, client, _| self.follow(agent, client))
    }

    /// Writes the pending changes, ahead of a reply.
    pub fn flush(&self) {
        if let Some(watch) = self.watch.get() {
            let _ = self.write_changes(watch, MAX_AHEAD);
        }
    }

    fn follow(&self, agent: &Agent, client: &Requester) -> io::Result<()> {
        if !client.wait_for_newer_keys(agent, self.is_resumed) {
            return Ok(());
        }
        let watch = self.write_keys(agent)?;
        let readable = watch.readable();
        loop {
            select_biased! {
                recv(client.gone()) -> _ => return Ok(()),
                recv(readable) -> _ => self.write_changes(watch, 1)?,
            }
        }
    }

    /// Writes all keys, unless that has been done.
    fn write_keys(&self, agent: &Agent) -> io::Result<&Watch<SharedEntry>> {
        if let Some(watch) = self.watch.get() {
            return Ok(watch);
        }
        let watch = agent.shared.watch_writes(&self.prefix);
        let writer = self.writer.lock();
        writer.write("{\"event\":\"copying\"}\n")?;
        while let Some(change) = watch.next_found() {
            writer.write(&change_line(change))?;
        }
        writer.write("{\"event\":\"copied\"}\n")?;
        Ok(self.watch.get_or_init(|| watch))
    }

    /// Fails if the client has disconnected or the node has stopped.
    fn write_changes(&self, watch: &Watch<SharedEntry>, limit: usize) -> io::Result<()> {
        let writer = self.writer.lock();
        for _ in 0..limit {
            match watch.try_recv() {
                Ok(change) => writer.write(&change_line(change))?,
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        Ok(())
    }
}

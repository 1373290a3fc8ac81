//! Keeps a client's copy of the shared keys current, so that it can read them without an agent.
//!
//! The copy has only the *families* of keys that the client has read. A key's family is its prefix
//! up to the first `/`, or else the whole key.
//!
//! The changes travel over the same connection as the client's requests, and ahead of the replies
//! that depend on them. So a client that falls back on its copy doesn't go back to an older value.
//!
//! Copying the whole table would make idle workers pay for every job key, and copying single keys
//! would lose the flags that a worker hasn't read yet. The agent chooses the families, so that all
//! languages follow one rule. A client still asks the agent whenever it can, or it would miss a
//! write that another process has just made.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use grapevine_cluster::{EventFilter, SharedEntry, Watch};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use crate::agent::requests::requester::Requester;
use crate::agent::requests::streams::Stream;
use crate::agent::running::Agent;
use crate::agent::state::ledger::MAX_KEY_BYTES;
use crate::agent::state::resume::change_line;
use crate::agent::state::watches::Watches;
use crate::events::wait_for_any;
use crate::lines::Writer;
use crate::protocol::line;

/// The maximum number of changes to one family that go ahead of a reply.
const MAX_AHEAD: usize = 256;
/// A client that reads more families than this gets the whole table.
const MAX_FAMILIES: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedCopy {
    /// The families that the client has from an earlier agent.
    #[serde(default)]
    prefixes: Vec<String>,
    /// What the client has tried to read while it had no agent.
    #[serde(default)]
    sought: Vec<String>,
}

pub struct ClientCopy {
    /// The client's keys in these families may be newer than the ones on disk.
    resumed: Vec<String>,
    /// By prefix, and without overlaps. A family has a watch once the client has its keys.
    ///
    /// Locked from taking a change until it is written, which keeps the changes in order.
    families: Mutex<BTreeMap<String, Option<Arc<Watch<SharedEntry>>>>>,
    added: (Sender<()>, Receiver<()>),
    writer: Writer,
    watches: Arc<Watches>,
}

impl ClientCopy {
    pub fn new(request: &SharedCopy, writer: Writer, watches: Arc<Watches>) -> ClientCopy {
        let families = Mutex::default();
        let mut copy =
            ClientCopy { resumed: Vec::new(), families, added: bounded(1), writer, watches };
        for prefix in &request.prefixes {
            copy.add_family_of(prefix);
        }
        copy.resumed = copy.families.get_mut().keys().cloned().collect();
        for key in &request.sought {
            copy.add_family_of(key);
        }
        copy
    }

    pub fn open(self: Arc<Self>) -> Stream {
        Stream::new(move |agent, client, _| self.follow(agent, client))
    }

    /// Whether the client has this key, or any under this prefix, from an earlier agent.
    pub fn is_resumed(&self, key: &str) -> bool {
        self.resumed.iter().any(|prefix| key.starts_with(prefix) || prefix.starts_with(key))
    }

    /// Extends the copy to a key or prefix that the client is reading.
    pub fn add_family_of(&self, key: &str) {
        let mut families = self.families.lock();
        if key.len() > MAX_KEY_BYTES || families.keys().any(|prefix| key.starts_with(prefix)) {
            return;
        }
        let has_room = families.len() < MAX_FAMILIES;
        let family = key.split_inclusive('/').next().filter(|_| has_room).unwrap_or("");
        families.retain(|prefix, _| !prefix.starts_with(family));
        families.insert(family.to_owned(), None);
        let _ = self.added.0.try_send(());
    }

    /// Writes new families and pending changes, ahead of a reply.
    pub fn flush(&self, agent: &Agent) {
        let is_current = agent.has_joined()
            || self.resumed.is_empty() && agent.shared.wait_readable(Duration::ZERO).is_ok();
        if is_current {
            // If the client has disconnected, the stream finds that out too.
            let _ = self.write(agent);
        }
    }

    fn follow(&self, agent: &Agent, client: &Requester) -> io::Result<()> {
        if !client.wait_for_newer_keys(agent, !self.resumed.is_empty()) {
            return Ok(());
        }
        // Without a family, nothing else would tell that the node has stopped.
        let end = agent.node.subscribe(EventFilter::all().kinds([]));
        while !client.is_gone() && end.try_recv() == Err(TryRecvError::Empty) {
            self.write(agent)?;
            let changes: Vec<Receiver<()>> =
                self.families.lock().values().flatten().map(|it| it.readable().clone()).collect();
            let mut signals = vec![client.gone(), end.readable(), &self.added.1];
            signals.extend(&changes);
            wait_for_any(&signals);
        }
        // The node may have stopped with changes that the client doesn't have yet.
        self.write(agent)
    }

    /// Writes new families, and up to [`MAX_AHEAD`] changes to each of the others.
    fn write(&self, agent: &Agent) -> io::Result<()> {
        for (prefix, watch) in self.families.lock().iter_mut() {
            let Some(watch) = watch else {
                *watch = Some(self.write_family(agent, prefix)?);
                continue;
            };
            self.writer.write_all(watch.try_iter().take(MAX_AHEAD).map(change_line))?;
        }
        Ok(())
    }

    fn write_family(&self, agent: &Agent, prefix: &str) -> io::Result<Arc<Watch<SharedEntry>>> {
        let watch = self.watches.add(agent.shared.watch_writes(prefix));
        let mark = |event: &str| iter::once(line(&json!({"event": event, "prefix": prefix})));
        let found = iter::from_fn(|| watch.next_found()).map(change_line);
        self.writer.write_all(mark("copying").chain(found).chain(mark("copied")))?;
        Ok(watch)
    }
}

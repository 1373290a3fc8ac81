//! Shares the agent's connections, threads and memory among its clients.
//!
//! A process may never hold more of a resource than remains free, so one process gets at most half,
//! a second greedy one half of the rest, and there is still room for the others. These are the
//! dynamic thresholds of Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory
//! packet switches" (1998).

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use grapevine_service::log_limited;
use log::Level;
use parking_lot::Mutex;

use crate::protocol::ReplyError;

/// Lines, messages and results up to this size don't count as memory. The other limits bound their
/// number, and a client that has used up its memory can still make ordinary requests.
pub const SMALL_BYTES: usize = 64 << 10;

/// Everything that clients compete for.
pub struct Quotas {
    pub connections: Quota,
    /// Each call occupies a thread until its reply is written.
    pub calls: Quota,
    /// Calls that handlers make are counted separately, or a burst of calls would leave no room for
    /// the calls that are needed to answer them.
    pub nested_calls: Quota,
    /// Each waiting request occupies a thread.
    pub waits: Quota,
    /// Throttled messages are counted separately, so that they can't crowd out other requests.
    pub messages: Quota,
    /// Requests that are being read or parsed.
    pub line_bytes: Quota,
    /// Calls and other requests in progress, unread results, announcements, and the entries of
    /// `known` and `shared_import`.
    pub held_bytes: Quota,
    /// The old entries that watches keep for clients that are behind.
    watch_bytes: Quota,
}

/// A connection, and the process at its other end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Client {
    connection: u64,
    process: Process,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Process {
    Id(i32),
    /// The OS doesn't report the process, so this connection is treated as a separate one.
    Unknown(u64),
}

/// The limit on one resource.
pub struct Quota {
    /// The unit, as it appears after a number in error messages.
    unit: &'static str,
    total: usize,
    per_connection: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_connection: HashMap<u64, usize>,
    by_process: HashMap<Process, usize>,
}

/// A reserved amount of a resource, released on drop.
pub struct Share {
    usage: Arc<Mutex<Usage>>,
    client: Client,
    amount: usize,
}

impl Quotas {
    pub fn new(max_line_bytes: usize, map_bytes: usize) -> Quotas {
        let bytes = max_line_bytes.saturating_mul(32).max(256 << 20);
        // One process gets half of this, and may import a full table, which is a quarter of a map.
        let held = bytes.max(map_bytes);
        Quotas {
            connections: Quota::new("connections", 640, 1),
            calls: Quota::new("calls in progress", 4_096, 1_024),
            nested_calls: Quota::new("nested calls in progress", 4_096, 1_024),
            waits: Quota::new("waiting requests", 1_024, 256),
            messages: Quota::new("waiting messages", 4_096, 256),
            line_bytes: Quota::new("bytes of unfinished lines", bytes, bytes),
            held_bytes: Quota::new("bytes of messages and unread results", held, held),
            watch_bytes: Quota::new("bytes of old entries in unread watches", held, held),
        }
    }

    /// Reserves the memory for a reply. Even the largest one gets through if there are no others.
    pub fn hold_reply(&self, client: Client, bytes: usize) -> Result<Option<Share>, ReplyError> {
        self.held_bytes.take_if_large(client, bytes.min(self.held_bytes.total / 3))
    }

    /// The same for the old entries in a connection's watches.
    pub fn hold_watches(&self, client: Client, bytes: usize) -> Result<Option<Share>, ReplyError> {
        self.watch_bytes.take_if_large(client, bytes.min(self.watch_bytes.total / 3))
    }
}

impl Client {
    pub fn new(process_id: Option<i32>) -> Client {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let connection = NEXT.fetch_add(1, Ordering::Relaxed);
        Client { connection, process: process_id.map_or(Process::Unknown(connection), Process::Id) }
    }

    pub fn process_id(&self) -> Option<i32> {
        match self.process {
            Process::Id(id) => Some(id),
            Process::Unknown(_) => None,
        }
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process_id() {
            Some(id) => write!(f, "process {id}"),
            None => f.write_str("a client"),
        }
    }
}

impl Quota {
    fn new(unit: &'static str, total: usize, per_connection: usize) -> Quota {
        Quota { unit, total, per_connection, usage: Arc::default() }
    }

    /// Reserves an amount for a client, or fails as `overloaded`.
    pub fn take(&self, client: Client, amount: usize) -> Result<Share, ReplyError> {
        self.try_take(client, amount).inspect_err(|problem| {
            log_limited!(
                target: module_path!(),
                Level::Warn,
                (self.unit, client.process),
                "{client} has reached a limit of the agent: {}",
                problem.message
            );
        })
    }

    fn try_take(&self, client: Client, amount: usize) -> Result<Share, ReplyError> {
        let Quota { unit, total, .. } = self;
        let mut usage = self.usage.lock();
        let of_connection = usage.by_connection.get(&client.connection).copied().unwrap_or(0);
        if of_connection + amount > self.per_connection {
            return Err(ReplyError::overloaded(format!(
                "this connection already has {of_connection} {unit}; wait for some to finish"
            )));
        }
        let of_process = usage.by_process.get(&client.process).copied().unwrap_or(0);
        if of_process + amount > total - usage.total {
            return Err(ReplyError::overloaded(format!(
                "this process already has {of_process} {unit}, and the rest of the agent's \
                 {total} is in use or reserved for other clients; wait for some to finish"
            )));
        }
        usage.total += amount;
        usage.by_connection.insert(client.connection, of_connection + amount);
        usage.by_process.insert(client.process, of_process + amount);
        Ok(Share { usage: self.usage.clone(), client, amount })
    }

    /// Reserves memory, unless the amount is small.
    pub fn take_if_large(&self, client: Client, bytes: usize) -> Result<Option<Share>, ReplyError> {
        (bytes > SMALL_BYTES).then(|| self.take(client, bytes)).transpose()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= self.amount;
        subtract(&mut usage.by_connection, self.client.connection, self.amount);
        subtract(&mut usage.by_process, self.client.process, self.amount);
    }
}

fn subtract<K: Eq + std::hash::Hash>(amounts: &mut HashMap<K, usize>, key: K, amount: usize) {
    let left = amounts.remove(&key).unwrap_or(0).saturating_sub(amount);
    if left > 0 {
        amounts.insert(key, left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(quota: &Quota, process_id: i32) -> Vec<Share> {
        std::iter::from_fn(|| quota.take(Client::new(Some(process_id)), 1).ok()).collect()
    }

    #[test]
    fn each_greedy_process_leaves_half_of_the_rest() {
        let quota = Quota::new("things", 64, 64);
        let shares = [1, 2, 3].map(|process_id| take_all(&quota, process_id));
        assert_eq!(shares.each_ref().map(Vec::len), [32, 16, 8]);
        drop(shares);
        let usage = quota.usage.lock();
        assert_eq!((usage.total, usage.by_process.len(), usage.by_connection.len()), (0, 0, 0));
    }

    #[test]
    fn connection_has_a_limit_of_its_own() {
        let quota = Quota::new("things", 64, 4);
        let client = Client::new(Some(1));
        let _share = quota.take(client, 4).unwrap();
        assert!(quota.take(client, 1).is_err_and(|problem| problem.not_run));
        assert!(quota.take(Client::new(Some(1)), 1).is_ok());
    }
}

//! Records which write to each of the agent's keys is the latest, for this agent and the next.
//!
//! Every write gets a stamp, which its client presents to restore the key after a restart. Clients
//! can't keep track of later writes themselves, because a busy or suspended process may miss an
//! agent's whole lifetime.
//!
//! The file has a header, followed by a line of JSON per write. It holds only hashes of the values.
//! It is never synced, because it only has to last as long as the clients, and they don't survive a
//! power cut. It is only created once a client writes a key that it may restore.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use grapevine_cluster::{Node, Value};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::agent::state::ledger_file::LedgerFile;
use crate::agent::state::quota::Client;
use crate::protocol::line;

/// The minimum number of writes between compactions.
const MIN_BATCH: usize = 1_024;
/// The limit on records that wait for their clients, unless the map is configured to be larger.
const MAX_UNCLAIMED: usize = 1 << 17;
/// A request can delete a key of any length, although no key this long exists.
pub const MAX_KEY_BYTES: usize = 1_024;

pub struct Ledger {
    records: HashMap<String, Record>,
    /// Nothing is known about the writes before this stamp.
    since: u64,
    /// Nor about earlier agents' writes after this stamp, which a hung disk has kept from the file.
    saved: u64,
    /// The stamps up to this one come from earlier agents.
    started: u64,
    latest: u64,
    max_keys: usize,
    writes_until_compaction: usize,
    /// `None` without a control socket.
    file: Option<LedgerFile>,
}

/// How a key was written.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Set,
    Announced,
    /// A deletion, or any other write that nobody will restore.
    Final,
}

/// What the ledger knows about a client's write.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Latest,
    Superseded,
    /// The file of the agent that took the write is lost.
    Unknown,
}

#[derive(Deserialize, Serialize)]
struct Record {
    kind: Kind,
    /// Announcements don't supersede each other, so for them this is the first one's stamp.
    stamp: u64,
    /// The latest stamp at a time when the key was in use.
    used: u64,
    /// The stamp of the current value, while its client is connected. The next agent waits for it.
    held: Option<u64>,
    /// When the value expires, in microseconds since 1970. Nobody waits for it after that.
    expires: Option<u64>,
    /// The hash of a value that was set without a TTL. Whoever has set that value may restore it.
    hash: Option<u64>,
    /// The connected clients that have set the current value.
    #[serde(skip)]
    clients: Vec<Client>,
}

#[derive(Deserialize, Serialize)]
struct Header {
    since: u64,
    latest: u64,
}

impl Ledger {
    /// Continues the previous agent's ledger, which is next to the control socket.
    pub fn open(control: Option<&Path>, max_keys: usize) -> Ledger {
        let path = control.map(|control| {
            let mut path = control.as_os_str().to_owned();
            path.push(".writes");
            PathBuf::from(path)
        });
        // Starting from the time keeps stamps unique even if the file is lost.
        let now = micros_after(Duration::ZERO);
        let saved = path.as_deref().and_then(read);
        let (header, records) = saved.unwrap_or((Header { since: now, latest: now }, [].into()));
        let latest = header.latest.max(now);
        Ledger {
            records,
            since: header.since,
            saved: header.latest,
            started: latest,
            latest,
            max_keys,
            writes_until_compaction: MIN_BATCH,
            file: path.map(LedgerFile::new),
        }
    }

    /// Records one write to any number of the node's keys, and returns its stamp.
    pub fn record(&mut self, node: &Node, client: Option<Client>, keys: &[(&str, Kind)]) -> u64 {
        self.latest = self.latest.saturating_add(1);
        self.record_as(node, self.latest, client, keys);
        self.latest
    }

    /// Records a write that already has a stamp.
    pub fn record_as(
        &mut self,
        node: &Node,
        stamp: u64,
        client: Option<Client>,
        keys: &[(&str, Kind)],
    ) {
        let mut lines = String::new();
        for &(key, kind) in keys.iter().filter(|(key, _)| key.len() <= MAX_KEY_BYTES) {
            let entry = node.entry(node.addr(), key).filter(|_| kind != Kind::Announced);
            let mut record = Record {
                kind,
                stamp,
                used: self.latest,
                held: (kind != Kind::Final).then_some(stamp),
                expires: ttl_of(node, key).filter(|_| kind == Kind::Set).map(micros_after),
                hash: entry.filter(|it| it.ttl.is_none()).map(|it| hash_of(&it.value)),
                clients: client.into_iter().filter(|_| kind == Kind::Set).collect(),
            };
            let earlier = self.records.remove(key).filter(|earlier| earlier.kind != Kind::Final);
            if let Some(earlier) = &earlier {
                record.continue_from(earlier);
            }
            if kind != Kind::Final || earlier.is_some() {
                lines += &line(&(key, &record));
            }
            self.records.insert(key.to_owned(), record);
        }
        self.writes_until_compaction = self.writes_until_compaction.saturating_sub(keys.len());
        let is_first_save =
            !lines.is_empty() && self.file.as_ref().is_some_and(|file| !file.is_created());
        if is_first_save || self.writes_until_compaction == 0 {
            self.compact(node);
            self.refresh_file();
        }
        self.save(&lines);
    }

    /// Returns the keys whose clients are connected, or were when the previous agent stopped, with
    /// the stamps of their values.
    pub fn held(&self) -> HashMap<String, u64> {
        let now = micros_after(Duration::ZERO);
        let unexpired = self.records.iter().filter(|(_, it)| it.expires.is_none_or(|at| at > now));
        unexpired.filter_map(|(key, record)| Some((key.clone(), record.held?))).collect()
    }

    /// Forgets a client, and returns the keys that no other connected client has set as well.
    pub fn remove_client(&mut self, client: Client) -> Vec<String> {
        let mut keys = Vec::new();
        for (key, record) in &mut self.records {
            if record.clients == [client] {
                keys.push(key.clone());
            }
            record.clients.retain(|other| *other != client);
        }
        keys
    }

    /// Notes that a key's client has gone, and which announcement takes its place, if any.
    pub fn release(&mut self, key: &str, successor: Option<u64>) {
        if let Some(record) = self.records.get_mut(key)
            && record.held != successor
        {
            record.held = successor;
            let text = line(&(key, record));
            self.save(&text);
        }
    }

    /// Writes the file afresh, because it may have missed a write, or have been cleaned away.
    pub fn refresh_file(&mut self) {
        if self.file.as_ref().is_some_and(LedgerFile::is_created) {
            self.rewrite();
        }
    }

    /// `lasting_value` is the write's value, unless it has a TTL.
    pub fn check(
        &self,
        key: &str,
        kind: Kind,
        stamp: u64,
        lasting_value: Option<&Value>,
    ) -> Verdict {
        let is_unsaved = stamp > self.saved && stamp <= self.started;
        let is_lost = stamp < self.since;
        let is_latest = |record: &Record| match kind {
            Kind::Announced => is_lost || stamp >= record.stamp,
            Kind::Set | Kind::Final => {
                stamp == record.stamp || record.has_value(lasting_value.map(hash_of))
            }
        };
        match self.records.get(key) {
            Some(record) if record.kind == kind && is_latest(record) => Verdict::Latest,
            // The later stamp proves that the record is outdated.
            Some(record) if is_unsaved && stamp > record.stamp => Verdict::Latest,
            None if is_lost || is_unsaved => Verdict::Unknown,
            _ => Verdict::Superseded,
        }
    }

    /// Forgets the keys that are gone, unless a client of an earlier agent may yet restore them.
    fn compact(&mut self, node: &Node) {
        let mut unclaimed = Vec::new();
        for (key, record) in std::mem::take(&mut self.records) {
            // A drain keeps an announced key out of the map.
            let is_announced = record.kind == Kind::Announced && record.held.is_some();
            if is_announced || ttl_of(node, &key) != Some(Duration::ZERO) {
                self.records.insert(key, Record { used: self.latest, ..record });
            } else if record.kind != Kind::Final && record.stamp <= self.started {
                unclaimed.push((key, record));
            }
        }
        unclaimed.sort_unstable_by_key(|(_, record)| Reverse(record.used));
        // A file can hold a full map, and as many writes again.
        unclaimed.truncate(MAX_UNCLAIMED.max(self.max_keys.saturating_mul(2)));
        self.records.extend(unclaimed);
        self.writes_until_compaction = self.records.len().min(self.max_keys).max(MIN_BATCH);
    }

    fn save(&mut self, lines: &str) {
        match &self.file {
            _ if lines.is_empty() => {}
            Some(file) if file.is_created() => file.append(lines),
            _ => self.rewrite(),
        }
    }

    fn rewrite(&mut self) {
        let Some(file) = &mut self.file else { return };
        let mut text = line(&Header { since: self.since, latest: self.latest });
        for entry in self.records.iter().filter(|(_, record)| record.kind != Kind::Final) {
            text += &line(&entry);
        }
        file.replace(text);
    }
}

impl Record {
    /// Keeps an earlier write in effect if this one doesn't supersede it.
    fn continue_from(&mut self, earlier: &Record) {
        if self.kind == Kind::Announced && earlier.kind == Kind::Announced {
            self.stamp = self.stamp.min(earlier.stamp);
            self.held = self.held.max(earlier.held);
        } else if earlier.has_value(self.hash) {
            self.kind = Kind::Set;
            self.clients.retain(|client| !earlier.clients.contains(client));
            self.clients.extend(&earlier.clients);
            self.held = (!self.clients.is_empty()).then_some(self.stamp);
        }
    }

    fn has_value(&self, hash: Option<u64>) -> bool {
        hash.is_some() && self.hash == hash
    }
}

/// A key's remaining TTL, which is zero if it isn't in the map.
fn ttl_of(node: &Node, key: &str) -> Option<Duration> {
    match node.entry(node.addr(), key) {
        Some(entry) => entry.ttl,
        // A node that has just stopped can't tell, and its keys must stay restorable.
        None => node.ensure_running().is_ok().then_some(Duration::ZERO),
    }
}

fn hash_of(value: &Value) -> u64 {
    SipHasher13::new().hash(value.as_msgpack())
}

/// The wall clock after this much time, in microseconds since 1970.
fn micros_after(time: Duration) -> u64 {
    let since_1970 = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(time);
    since_1970.as_micros().try_into().unwrap_or(u64::MAX)
}

/// Returns `None` if the file is missing or damaged, or if another user could have planted it.
/// A read-only file is no use either, because this agent's writes wouldn't be in it.
fn read(path: &Path) -> Option<(Header, HashMap<String, Record>)> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let metadata = file.metadata().ok()?;
    if !metadata.is_file() || metadata.uid() != rustix::process::geteuid().as_raw() {
        return None;
    }
    let mut lines = BufReader::new(file).split(b'\n').peekable();
    let mut header: Header = serde_json::from_slice(&lines.next()?.ok()?).ok()?;
    let mut records = HashMap::new();
    while let Some(text) = lines.next() {
        let (key, record): (String, Record) = match serde_json::from_slice(&text.ok()?) {
            Ok(entry) => entry,
            // The agent was killed during this write, so it never confirmed it.
            Err(error) if error.is_eof() && lines.peek().is_none() => break,
            Err(_) => return None,
        };
        header.latest = header.latest.max(record.used);
        records.insert(key, record);
    }
    Some((header, records))
}

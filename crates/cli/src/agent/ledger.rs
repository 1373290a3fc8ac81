//! Records which write to each of the agent's keys is the latest, for this agent and the next.
//!
//! Every write gets a stamp, which its client presents to restore the key after a restart. Clients
//! can't keep track of later writes themselves, because a busy or suspended process may miss an
//! agent's whole lifetime.
//!
//! The file has a header, followed by a line of JSON per write. It holds no values. It is never
//! synced, because it only has to last as long as the clients, and they don't survive a power cut.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::agent::quota::Client;
use crate::protocol::line;

/// The minimum number of writes between compactions.
const MIN_BATCH: usize = 1_024;
/// The limit on records that wait for their clients, unless the map is configured to be larger.
const MAX_UNCLAIMED: usize = 1 << 17;
/// A request can delete a key of any length, although no key this long exists.
const MAX_KEY_BYTES: usize = 1_024;

pub struct Ledger {
    records: HashMap<String, Record>,
    /// Nothing is known about the writes before this stamp.
    since: u64,
    /// The stamps up to this one come from earlier agents.
    started: u64,
    latest: u64,
    max_keys: usize,
    writes_until_compaction: usize,
    paths: Vec<PathBuf>,
    /// `None` until there is something to save, so that most agents never create a file.
    files: Option<Vec<(PathBuf, File)>>,
    has_warned: bool,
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

#[derive(Clone, Copy, Deserialize, Serialize)]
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
    #[serde(skip)]
    client: Option<Client>,
}

#[derive(Deserialize, Serialize)]
struct Header {
    since: u64,
    latest: u64,
}

impl Ledger {
    /// Continues the previous agent's ledger, which is next to the control socket. The data
    /// directory has a copy, because a supervisor may delete the socket's directory.
    pub fn open(control: Option<&Path>, data_dir: Option<&Path>, max_keys: usize) -> Ledger {
        let mut paths = Vec::new();
        if let Some(control) = control {
            let mut path = control.as_os_str().to_owned();
            path.push(".writes");
            paths.push(PathBuf::from(path));
            paths.extend(data_dir.map(|directory| directory.join("writes")));
        }
        // Starting from the time keeps stamps unique even if the file is lost.
        let now = micros_after(Duration::ZERO);
        let saved = paths.iter().find_map(|path| read(path));
        let (header, records) = saved.unwrap_or((Header { since: now, latest: now }, [].into()));
        let latest = header.latest.max(now);
        Ledger {
            records,
            since: header.since,
            started: latest,
            latest,
            max_keys,
            writes_until_compaction: MIN_BATCH,
            paths,
            files: None,
            has_warned: false,
        }
    }

    /// Records one write to any number of keys, and returns its stamp. `ttl` returns a key's
    /// remaining TTL, which is zero if it isn't in the map.
    pub fn record(
        &mut self,
        client: Option<Client>,
        keys: &[(&str, Kind)],
        ttl: impl Fn(&str) -> Option<Duration>,
    ) -> u64 {
        self.latest = self.latest.saturating_add(1);
        self.record_as(self.latest, client, keys, ttl);
        self.latest
    }

    /// Records a write that already has a stamp.
    pub fn record_as(
        &mut self,
        stamp: u64,
        client: Option<Client>,
        keys: &[(&str, Kind)],
        ttl: impl Fn(&str) -> Option<Duration>,
    ) {
        let mut lines = String::new();
        for &(key, kind) in keys {
            let held = (kind != Kind::Final).then_some(stamp);
            let expires = if kind == Kind::Set { ttl(key).map(micros_after) } else { None };
            let mut record = Record { kind, stamp, used: self.latest, held, expires, client };
            let earlier = self.records.get(key).filter(|earlier| earlier.kind != Kind::Final);
            if let Some(Record { kind: Kind::Announced, stamp: first, held: other, .. }) = earlier
                && kind == Kind::Announced
            {
                record.stamp = stamp.min(*first);
                record.held = held.max(*other);
            }
            if kind != Kind::Final || earlier.is_some() {
                lines += &line(&(key, record));
            } else if key.len() > MAX_KEY_BYTES {
                continue;
            }
            self.records.insert(key.to_owned(), record);
        }
        self.writes_until_compaction = self.writes_until_compaction.saturating_sub(keys.len());
        let is_first_save = self.files.is_none() && !lines.is_empty();
        if is_first_save || self.writes_until_compaction == 0 {
            self.compact(ttl);
            if is_first_save || self.files.is_some() {
                self.rewrite();
            }
        } else if !lines.is_empty() {
            self.append(&lines);
        }
    }

    /// Returns the keys whose clients are connected, or were when the previous agent stopped, with
    /// the stamps of their values.
    pub fn held(&self) -> HashMap<String, u64> {
        let now = micros_after(Duration::ZERO);
        let unexpired = self.records.iter().filter(|(_, it)| it.expires.is_none_or(|at| at > now));
        unexpired.filter_map(|(key, record)| Some((key.clone(), record.held?))).collect()
    }

    /// Returns the keys whose latest write is this client's `set`.
    pub fn keys_set_by(&self, client: Client) -> Vec<String> {
        let is_its = |record: &Record| record.kind == Kind::Set && record.client == Some(client);
        self.records
            .iter()
            .filter(|(_, record)| is_its(record))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Notes that a key's client has gone, and which announcement takes its place, if any.
    pub fn release(&mut self, key: &str, successor: Option<u64>) {
        if let Some(record) = self.records.get_mut(key)
            && record.held != successor
        {
            record.held = successor;
            let text = line(&(key, record));
            match self.files {
                Some(_) => self.append(&text),
                None => self.rewrite(),
            }
        }
    }

    /// Replaces any file that has missed a write, in case its disk works again.
    pub fn close(&mut self) {
        if self.has_warned {
            self.rewrite();
        }
    }

    pub fn check(&self, key: &str, kind: Kind, stamp: u64) -> Verdict {
        let is_lost = stamp < self.since;
        let is_latest = |record: &Record| match kind {
            Kind::Announced => is_lost || stamp >= record.stamp,
            Kind::Set | Kind::Final => stamp == record.stamp,
        };
        match self.records.get(key) {
            Some(record) if record.kind == kind && is_latest(record) => Verdict::Latest,
            None if is_lost => Verdict::Unknown,
            _ => Verdict::Superseded,
        }
    }

    /// Forgets the keys that are gone, unless a client of an earlier agent may yet restore them.
    fn compact(&mut self, ttl: impl Fn(&str) -> Option<Duration>) {
        let mut unclaimed = Vec::new();
        for (key, record) in std::mem::take(&mut self.records) {
            if ttl(&key) != Some(Duration::ZERO) {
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

    fn rewrite(&mut self) {
        let mut text = line(&Header { since: self.since, latest: self.latest });
        for entry in self.records.iter().filter(|(_, record)| record.kind != Kind::Final) {
            text += &line(&entry);
        }
        let mut files = Vec::new();
        for path in self.paths.clone() {
            match replace(&path, &text) {
                Ok(file) => files.push((path, file)),
                Err(error) => self.discard(&path, &error),
            }
        }
        self.files = Some(files);
    }

    fn append(&mut self, lines: &str) {
        let mut files = self.files.take().unwrap_or_default();
        files.retain_mut(|(path, file)| {
            file.write_all(lines.as_bytes()).inspect_err(|error| self.discard(path, error)).is_ok()
        });
        self.files = Some(files);
    }

    /// Removes a file that has missed a write, and so would vouch for an old value. The next
    /// compaction tries again.
    fn discard(&mut self, path: &Path, error: &io::Error) {
        let _ = fs::remove_file(path);
        if !std::mem::replace(&mut self.has_warned, true) {
            log::warn!(
                "cannot write {}: {error}; fix this, or attached applications may lose their keys \
                 when the agent restarts",
                path.display()
            );
        }
    }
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

/// Replaces a file atomically with one that only this user can read, and returns it for appending.
fn replace(path: &Path, text: &str) -> io::Result<File> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
    file.write_all(text.as_bytes())?;
    Ok(file.persist(path)?)
}

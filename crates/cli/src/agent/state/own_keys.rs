//! Writes to the agent's own map, and restores its clients' keys after a restart.
//!
//! An announced key lasts as long as the connections that announce it. There may be several, such
//! as the workers of a server, or the old and the new process during a deployment. The key takes
//! its value from the latest announcement that is still in effect, and is deleted when the last one
//! ends. Until then no other client can write it, because an announcer would never learn that its
//! key was replaced.
//!
//! After a restart, a key stays unset for a few seconds until its latest writer is back. Otherwise
//! the cluster would briefly see the configured value, or an earlier announcement.
//!
//! Announcements under [`SERVICE_PREFIX`] stay out of the map while the agent is drained, and until
//! its join shows whether it is.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crossbeam_channel::Sender;
use grapevine_cluster::support::{MAX_KEY_BYTES, value_limit};
use grapevine_cluster::{Error, Node, SetOptions, Value};
use grapevine_embed::stored_value;
use grapevine_service::Drained;
use serde::Deserialize;

use crate::agent::state::ledger::{Kind, Ledger, Verdict};
use crate::agent::state::quota::{Client, Quota, Share};
use crate::json_text;
use crate::protocol::{FailedKey, Fields, Json, Reply, ReplyError, SERVICE_PREFIX, fields_of};

/// An estimate of the memory that an announcement takes besides its key and value.
const OVERHEAD_BYTES: usize = 256;

/// Every write to the agent's map goes through here, so that the ledger misses none.
pub struct OwnKeys {
    node: Node,
    /// The announcements for each key, oldest first. The lists are never empty.
    announcements: BTreeMap<String, Vec<Announcement>>,
    ledger: Ledger,
    awaited: Awaited,
    duty: Duty,
    is_closed: bool,
}

/// Whether the agent's host should get requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Duty {
    /// The agent is joining.
    Unknown,
    InService,
    Drained,
}

/// The writes that the previous agent's clients have yet to restore.
pub struct Awaited {
    stamps: HashMap<String, u64>,
    /// The configured values that are held back meanwhile.
    configured: HashMap<String, Value>,
    /// Dropped when the wait is over.
    waiting: Option<Sender<()>>,
}

impl Awaited {
    /// Takes the keys that have to wait out of `initial`.
    pub fn new(
        ledger: &Ledger,
        initial: &mut Vec<(String, Value)>,
        waiting: Sender<()>,
    ) -> Awaited {
        let stamps = ledger.held();
        let configured = initial.extract_if(.., |(key, _)| stamps.contains_key(key)).collect();
        Awaited { waiting: (!stamps.is_empty()).then_some(waiting), stamps, configured }
    }

    fn has_later_write(&self, key: &str, stamp: u64) -> bool {
        self.stamps.get(key).is_some_and(|awaited| *awaited > stamp)
    }

    fn note_write(&mut self, keys: &[(&str, Kind)], stamp: u64) {
        for (key, kind) in keys {
            if *kind != Kind::Announced || !self.has_later_write(key, stamp) {
                self.stamps.remove(*key);
            }
        }
        if self.stamps.is_empty() {
            self.waiting = None;
        }
    }
}

struct Announcement {
    client: Client,
    value: Value,
    stamp: u64,
    _memory: Share,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    entries: Vec<Restored>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Restored {
    key: String,
    value: Json,
    stamp: u64,
    ttl_ms: Option<u64>,
    #[serde(default)]
    announced: bool,
}

impl Restore {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<Restore, ReplyError> {
        let texts = json_text::items(fields.get("entries").copied().unwrap_or_default());
        let mut restore: Restore = fields_of(name, fields)?;
        for (entry, text) in restore.entries.iter_mut().zip(texts) {
            entry.value = Json(json_text::field(text, "value").unwrap_or_default().to_owned());
        }
        Ok(restore)
    }
}

impl OwnKeys {
    pub fn new(node: Node, ledger: Ledger, awaited: Awaited) -> OwnKeys {
        let announcements = BTreeMap::new();
        OwnKeys { node, announcements, ledger, awaited, duty: Duty::Unknown, is_closed: false }
    }

    /// Withdraws or restores the announced services, if the agent's drain has begun or ended.
    pub fn review_drain(&mut self) {
        if self.duty != Duty::Unknown || self.node.health().is_participating() {
            self.decide_duty();
        }
    }

    /// Like [`OwnKeys::review_drain`], but doesn't wait for the join any longer.
    pub fn decide_duty(&mut self) {
        let drain = Drained::of(&self.node, &self.node.name());
        let duty = if drain.is_some() { Duty::Drained } else { Duty::InService };
        let before = std::mem::replace(&mut self.duty, duty);
        if duty == before || self.is_closed {
            return;
        }
        if let Some(drain) = drain {
            log::info!("this member is drained ({:?})", drain.note.unwrap_or_default());
        } else if before == Duty::Drained {
            log::info!("this member is no longer drained");
        }
        for key in self.announcements.keys().filter(|key| key.starts_with(SERVICE_PREFIX)) {
            if duty == Duty::Drained || !self.awaited.stamps.contains_key(key) {
                // This fails only if the node has stopped, which removes its keys as well.
                let _ = self.fall_back(key);
            }
        }
    }

    pub fn is_announced(&self, key: &str) -> bool {
        self.announcements.contains_key(key)
    }

    pub fn has_ordinary_value(&self, key: &str) -> bool {
        !self.is_announced(key) && self.node.value(self.node.addr(), key).is_some()
    }

    /// Makes an ordinary write to these keys, unless another client announces one of them. The
    /// write replaces the client's own announcements. Returns its result and its stamp.
    pub fn overwrite<T>(
        &mut self,
        client: Client,
        keys: &[(&str, Kind)],
        write: impl FnOnce(&Node) -> Result<T, Error>,
    ) -> Result<(T, u64), ReplyError> {
        self.ensure_open()?;
        for (key, _) in keys {
            let mut announcements = self.announcements.get(*key).into_iter().flatten();
            if let Some(other) = announcements.find(|it| it.client != client) {
                return Err(announced_by(other.client, key));
            }
        }
        let written = write(&self.node)?;
        for (key, _) in keys {
            self.announcements.remove(*key);
        }
        Ok((written, self.record(Some(client), keys)))
    }

    /// Sets and deletes keys from the configuration file.
    pub fn configure(&mut self, changes: Vec<(&str, Option<Value>)>) -> Result<(), Error> {
        let keys: Vec<_> = changes.iter().map(|(key, _)| (*key, Kind::Final)).collect();
        self.node.set_many(changes)?;
        self.record(None, &keys);
        Ok(())
    }

    /// Sets a key until this client withdraws it. An existing ordinary key becomes an announced key.
    pub fn announce(
        &mut self,
        memory: &Quota,
        client: Client,
        key: &str,
        value: Value,
    ) -> Result<Reply, ReplyError> {
        self.ensure_open()?;
        let memory = memory.take(client, announcement_bytes(key, &value))?;
        self.review_drain();
        let version = self.publish(key, &value)?;
        let stamp = self.record(Some(client), &[(key, Kind::Announced)]);
        self.insert(key, Announcement { client, value, stamp, _memory: memory });
        Ok(Reply::Written { version: Some(version), stamp: Some(stamp) })
    }

    /// Ends this client's announcement of a key, or else deletes the key. Returns the version of
    /// the change, or `None` if there was no such key.
    pub fn delete(&mut self, client: Client, key: &str) -> Result<Option<u64>, ReplyError> {
        match self.announcements.get(key) {
            Some(announcements) if has(announcements, client) => Ok(self.withdraw(client, key)?),
            // This counts even if the key is missing, because its client may be about to restore it.
            _ => Ok(self.overwrite(client, &[(key, Kind::Final)], |node| node.delete(key))?.0),
        }
    }

    /// Withdraws the announcements of a client that has disconnected.
    pub fn withdraw_all(&mut self, client: Client) {
        let announced = self.announcements.iter().filter(|(_, list)| has(list, client));
        let keys: Vec<String> = announced.map(|(key, _)| key.clone()).collect();
        for key in keys {
            // This fails only if the node has stopped, which removes its keys as well.
            let _ = self.withdraw(client, &key);
        }
        for key in self.ledger.remove_client(client) {
            self.release(&key);
        }
    }

    /// Stops waiting for the previous agent's clients, and sets the values that were held back.
    pub fn stop_waiting(&mut self) {
        let mut configured = std::mem::take(&mut self.awaited.configured);
        for key in std::mem::take(&mut self.awaited.stamps).into_keys() {
            let written = match self.latest_announcement(&key) {
                Some(latest) => Some(self.publish(&key, &latest.value)),
                None => configured.remove(&key).map(|value| self.node.set(&key, value)),
            };
            if let Some(Err(error)) = written {
                log::warn!("cannot set `{key}`: {error}");
            }
            self.release(&key);
        }
        self.awaited.waiting = None;
    }

    /// Repeats a client's writes to an earlier agent, as far as they are still the latest.
    pub fn restore(
        &mut self,
        memory: &Quota,
        client: Client,
        Restore { entries }: Restore,
    ) -> Result<Reply, ReplyError> {
        self.ensure_open()?;
        self.review_drain();
        let mut writes: BTreeMap<u64, Vec<&Restored>> = BTreeMap::new();
        let mut failed = Vec::new();
        let mut dropped = Vec::new();
        for entry in entries.iter().filter(|entry| entry.ttl_ms != Some(0)) {
            let value = self.restored(&entry.value).ok().filter(|_| entry.ttl_ms.is_none());
            let verdict = self.ledger.check(&entry.key, entry.kind(), entry.stamp, value.as_ref());
            let problem = match verdict {
                Verdict::Superseded if entry.announced => Some(superseded()),
                // Anyone may overwrite an ordinary key, so that isn't worth a warning.
                Verdict::Superseded => None,
                Verdict::Unknown if !entry.announced => Some(unknown_write()),
                // Nobody could overwrite an announcement while its client was connected.
                Verdict::Latest | Verdict::Unknown => {
                    writes.entry(entry.stamp).or_default().push(entry);
                    continue;
                }
            };
            dropped.push(entry.key.clone());
            failed.extend(problem.map(|error| entry.failure(error)));
        }
        for (stamp, entries) in writes {
            if let Err(error) = self.repeat(memory, client, &entries) {
                // The client then tries again with the next agent.
                self.node.ensure_running()?;
                // Each entry gets a copy of the message, which may quote a key of any length.
                let error = ReplyError { message: format!("{:.400}", error.message), ..error };
                failed.extend(entries.iter().map(|entry| entry.failure(error.clone())));
                continue;
            }
            let keys: Vec<_> = entries.iter().map(|entry| (&*entry.key, entry.kind())).collect();
            self.ledger.record_as(&self.node, stamp, Some(client), &keys);
            self.awaited.note_write(&keys, stamp);
        }
        Ok(Reply::Restored { failed, dropped })
    }

    /// Refuses further writes, because the next agent may now read the ledger.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.ledger.refresh_file();
    }

    fn record(&mut self, client: Option<Client>, keys: &[(&str, Kind)]) -> u64 {
        let stamp = self.ledger.record(&self.node, client, keys);
        self.awaited.note_write(keys, stamp);
        stamp
    }

    /// Notes that a key has lost a client. Clients of an agent that is stopping will be back.
    fn release(&mut self, key: &str) {
        if !self.is_closed && self.node.ensure_running().is_ok() {
            self.ledger.release(key, self.latest_announcement(key).map(|latest| latest.stamp));
        }
    }

    fn latest_announcement(&self, key: &str) -> Option<&Announcement> {
        self.announcements.get(key)?.last()
    }

    /// Removes one client's announcement, and falls back to the most recent remaining one.
    fn withdraw(&mut self, client: Client, key: &str) -> Result<Option<u64>, Error> {
        let mut remaining = self.announcements.remove(key).unwrap_or_default();
        remaining.retain(|announcement| announcement.client != client);
        if !remaining.is_empty() {
            self.announcements.insert(key.to_owned(), remaining);
        }
        if self.awaited.stamps.contains_key(key) {
            return Ok(None);
        }
        let version = self.fall_back(key);
        self.release(key);
        version
    }

    fn fall_back(&self, key: &str) -> Result<Option<u64>, Error> {
        let node = &self.node;
        let Some(latest) = self.latest_announcement(key) else { return node.delete(key) };
        self.publish(key, &latest.value).map(Some).or_else(|error| {
            node.ensure_running()?;
            // It's better to have no value than to keep the address of a process that has exited.
            log::warn!("deleting `{key}`, because its announced value can't be restored: {error}");
            node.delete(key)
        })
    }

    /// Sets an announced key, unless it has to stay out of the map. Returns the map's version.
    fn publish(&self, key: &str, value: &Value) -> Result<u64, Error> {
        let node = &self.node;
        // The node refuses a key that is too long, which its client should learn at once.
        let is_service = key.starts_with(SERVICE_PREFIX) && key.len() <= MAX_KEY_BYTES;
        if self.duty == Duty::InService || !is_service {
            return node.set(key, value.clone());
        }
        node.delete(key)?;
        Ok(node.member(node.addr()).map_or(0, |own| own.version))
    }

    fn ensure_open(&self) -> Result<(), Error> {
        if self.is_closed { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Encodes a value that an earlier agent has accepted.
    fn restored(&self, json: &Json) -> Result<Value, Error> {
        stored_value(&json.0, value_limit(&self.node))
    }

    /// Repeats one `announce`, `set` or `update`.
    fn repeat(
        &mut self,
        memory: &Quota,
        client: Client,
        entries: &[&Restored],
    ) -> Result<(), ReplyError> {
        match entries {
            [Restored { key, value, stamp, ttl_ms: None, announced: true }] => {
                let value = self.restored(value)?;
                let memory = memory.take(client, announcement_bytes(key, &value))?;
                let mut others = self.announcements.get(key).into_iter().flatten();
                let is_latest = others.all(|other| other.stamp <= *stamp);
                if is_latest && !self.awaited.has_later_write(key, *stamp) {
                    self.publish(key, &value)?;
                }
                self.insert(key, Announcement { client, value, stamp: *stamp, _memory: memory });
            }
            [Restored { key, value, ttl_ms, announced: false, .. }] => {
                let options = SetOptions::new().ttl(ttl_ms.map(Duration::from_millis));
                self.node.set_with(key, self.restored(value)?, options)?;
            }
            _ if entries.iter().all(|entry| !entry.announced && entry.ttl_ms.is_none()) => {
                let changes =
                    entries.iter().map(|it| Ok((&*it.key, Some(self.restored(&it.value)?))));
                self.node.update(changes.collect::<Result<_, Error>>()?)?;
            }
            _ => {
                let text = "restore: `announced`, `ttl_ms` and a shared `stamp` exclude each other";
                return Err(ReplyError::new("bad_request", text));
            }
        }
        Ok(())
    }

    fn insert(&mut self, key: &str, announcement: Announcement) {
        let announcements = self.announcements.entry(key.to_owned()).or_default();
        announcements.retain(|earlier| earlier.client != announcement.client);
        announcements.push(announcement);
        announcements.sort_by_key(|announcement| announcement.stamp);
    }
}

impl Restored {
    fn kind(&self) -> Kind {
        if self.announced { Kind::Announced } else { Kind::Set }
    }

    fn failure(&self, error: ReplyError) -> FailedKey {
        FailedKey { key: self.key.clone(), error }
    }
}

fn announcement_bytes(key: &str, value: &Value) -> usize {
    key.len() + value.as_msgpack().len() + OVERHEAD_BYTES
}

fn has(announcements: &[Announcement], client: Client) -> bool {
    announcements.iter().any(|announcement| announcement.client == client)
}

fn announced_by(client: Client, key: &str) -> ReplyError {
    let who = match client.process_id() {
        Some(id) => format!("process {id}"),
        None => "another client".to_owned(),
    };
    let text = format!("`{key}` is announced by {who}; stop that first, or use another key");
    ReplyError::new("announced", text)
}

fn superseded() -> ReplyError {
    let text = "it was overwritten or deleted after the agent restarted; announce it again if you \
                still need it";
    ReplyError::new("superseded", text)
}

fn unknown_write() -> ReplyError {
    let text = "the value may be out of date, because the `.writes` file next to the control socket \
                was lost or incomplete; set the key again, and keep that directory across restarts";
    ReplyError::new("unknown_write", text)
}

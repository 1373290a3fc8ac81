//! `--remember`: keeps the last known peers in a file, for a start at which no seed answers.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use grapevine::{Event, EventFilter, EventKind, Peer, Subscription};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::agent::Agent;

/// The minimum time between writes of the file, and the first pause between attempts to contact
/// remembered peers. The pause doubles up to `MAX_PAUSE`.
const PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The number of remembered peers. One of so many is probably still there.
const MAX_PEERS: usize = 64;
/// The number of peers that are contacted at once.
const TRIED_AT_ONCE: usize = 8;
/// The agent never writes a larger file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct Contents {
    cluster: String,
    peers: Vec<SocketAddr>,
}

/// The file and the peers in it.
pub struct Remembered {
    file: PathBuf,
    peers: Vec<SocketAddr>,
    written: Option<Instant>,
    /// Whether the current failure to write was logged.
    warned: bool,
}

/// The schedule of attempts to contact remembered peers.
struct Tries {
    next: Instant,
    pause: Duration,
}

impl Remembered {
    /// Reads the file. The agent also starts if the file is damaged.
    pub fn load(file: PathBuf, cluster: &str) -> Remembered {
        let shown = file.display();
        let peers = match read(&file) {
            Ok(contents) if contents.cluster == cluster => contents.peers,
            Ok(contents) => {
                log::warn!(
                    "{shown} belongs to another cluster, {:?}; it is ignored",
                    contents.cluster
                );
                Vec::new()
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                log::warn!("{shown} cannot be read and is ignored: {error}");
                Vec::new()
            }
        };
        Remembered { file, peers, written: None, warned: false }
    }

    /// Keeps the file up to date. Contacts the peers in it while no other member is alive.
    pub fn start(self, agent: &Arc<Agent>) -> io::Result<()> {
        let (agent, writing) = (agent.clone(), agent.writing());
        let kinds = [EventKind::PeerAlive, EventKind::PeerFailed, EventKind::PeerLeft];
        let events = agent.node.subscribe_to(EventFilter::all().kinds(kinds));
        thread::Builder::new().name("remember".to_owned()).spawn(move || {
            let _writing = writing;
            self.run(&agent, &events);
        })?;
        Ok(())
    }

    fn run(mut self, agent: &Agent, events: &Subscription) {
        let mut tries = Tries { next: Instant::now() + PAUSE, pause: PAUSE };
        loop {
            let alive = agent.node.live_peers();
            if !alive.is_empty() {
                tries = Tries { next: Instant::now() + PAUSE, pause: PAUSE };
            } else if tries.next <= Instant::now() && !self.peers.is_empty() {
                self.try_some(agent);
                tries.pause = (tries.pause * 2).min(MAX_PAUSE);
                tries.next = Instant::now() + tries.pause;
            }
            let is_alone = alive.is_empty() && !self.peers.is_empty();
            let peers = self.with(alive, agent.node.peer());
            let has_changed = peers != self.peers;
            let pause_left = self
                .written
                .map_or(Duration::ZERO, |written| PAUSE.saturating_sub(written.elapsed()));
            if has_changed && pause_left.is_zero() {
                self.keep(peers.clone(), &agent.node.cluster());
            }
            let wait = if has_changed && (!pause_left.is_zero() || self.warned) {
                Some(pause_left.max(Duration::from_millis(100)))
            } else {
                is_alone.then(|| tries.next.saturating_duration_since(Instant::now()))
            };
            let event = match wait {
                Some(wait) => events.recv_timeout(wait).ok(),
                None => events.recv(),
            };
            if matches!(event, Some(Event::Stopped { .. })) || agent.node.check().is_err() {
                // The members that are alive now are the best ones to contact at the next start.
                let peers = self.with(agent.node.live_peers(), agent.node.peer());
                if peers != self.peers {
                    self.keep(peers, &agent.node.cluster());
                }
                return;
            }
        }
    }

    /// Contacts the next few peers, in turn.
    fn try_some(&mut self, agent: &Agent) {
        let some = self.peers.len().min(TRIED_AT_ONCE);
        log::info!(
            "no other member is alive; contacting {some} of {} remembered peers",
            self.peers.len()
        );
        if let Err(error) = agent.node.join_seeds(&self.peers[..some], Duration::ZERO) {
            log::debug!("no remembered peer has answered yet: {error}");
        }
        self.peers.rotate_left(some);
    }

    /// Returns the live peers, followed by those remembered before: one that is down now may be the
    /// only one up at the next start. In a large cluster, each node keeps the peers that follow it
    /// in the order of addresses, so that the nodes remember different ones.
    fn with(&self, alive: Vec<Peer>, me: Peer) -> Vec<SocketAddr> {
        if alive.is_empty() {
            return self.peers.clone();
        }
        let after = alive.partition_point(|peer| *peer < me);
        let ring = alive[after..].iter().chain(&alive[..after]).map(Peer::addr);
        let mut peers: Vec<SocketAddr> = ring.take(MAX_PEERS).collect();
        let away: Vec<SocketAddr> =
            self.peers.iter().copied().filter(|addr| !peers.contains(addr)).collect();
        peers.extend(away);
        peers.truncate(MAX_PEERS);
        peers
    }

    fn keep(&mut self, peers: Vec<SocketAddr>, cluster: &str) {
        self.written = Some(Instant::now());
        let contents = Contents { cluster: cluster.to_owned(), peers };
        match write(&self.file, &contents) {
            Ok(()) => (self.peers, self.warned) = (contents.peers, false),
            Err(error) if !std::mem::replace(&mut self.warned, true) => {
                log::warn!("{} cannot be written: {error}; trying again", self.file.display());
            }
            Err(_) => {}
        }
    }
}

fn read(file: &Path) -> io::Result<Contents> {
    // Do not block if the file is a pipe.
    let file =
        OpenOptions::new().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(file)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    let mut contents: Contents = serde_json::from_str(&text)?;
    contents.peers.truncate(MAX_PEERS);
    Ok(contents)
}

/// Replaces the file as a whole.
fn write(file: &Path, contents: &Contents) -> io::Result<()> {
    let folder =
        file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut out = tempfile::Builder::new().prefix(".grapevine-").tempfile_in(folder)?;
    out.write_all(format!("{}\n", serde_json::to_string_pretty(contents)?).as_bytes())?;
    out.as_file().sync_all()?;
    let _: File = out.persist(file)?;
    Ok(())
}

//! Simulated data directories, which outlive their nodes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::saving::{Disk, IN_USE, Save, Saved};
use crate::sim::draws::{Draws, Purpose};
use crate::sim::{Cause, Engine};

/// The faults of a simulated disk, for [`Sim::set_disk_faults`](super::Sim::set_disk_faults).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskFaults {
    /// How long each save takes. The last save of a node that is stopping takes no time.
    pub delay: Duration,
    /// Whether every save fails.
    pub is_full: bool,
}

impl DiskFaults {
    /// A disk that saves instantly.
    pub const NONE: DiskFaults = DiskFaults { delay: Duration::ZERO, is_full: false };
    /// A disk that can be read, but not written.
    pub const FULL: DiskFaults = DiskFaults { is_full: true, ..DiskFaults::NONE };

    /// Sets how long each save takes.
    #[must_use]
    pub const fn with_delay(self, delay: Duration) -> DiskFaults {
        DiskFaults { delay, ..self }
    }
}

#[derive(Default)]
pub(super) struct Directory {
    pub(super) faults: DiskFaults,
    files: BTreeMap<&'static str, Vec<u8>>,
    /// The cluster of the last node that used the directory.
    cluster: String,
    /// During a power cut, how many more operations reach the disk.
    operations_left: Option<u8>,
}

/// A save in progress.
pub(super) struct Saving {
    pub(super) ends: Instant,
    save: Save,
}

impl Engine {
    /// Returns a mutable reference to the faults of a data directory's disk.
    pub fn disk_faults(&mut self, path: impl AsRef<Path>) -> &mut DiskFaults {
        &mut self.directory(path.as_ref()).faults
    }

    /// Returns the files in a data directory by name, so that a test can inspect or damage them.
    pub fn files(&mut self, path: impl AsRef<Path>) -> &mut BTreeMap<&'static str, Vec<u8>> {
        &mut self.directory(path.as_ref()).files
    }

    /// Returns the peers that are saved in a data directory.
    pub fn remembered_peers(&self, path: impl AsRef<Path>) -> Vec<PeerAddr> {
        let Some(directory) = self.directories.get(path.as_ref()) else { return Vec::new() };
        directory.load(&directory.cluster).unwrap_or_default().addresses().collect()
    }

    /// Steps a host's wall clock, so that it is off by `wall_ms` milliseconds.
    pub fn set_wall_clock(&mut self, peer: PeerAddr, wall_ms: i64) {
        let Some(host) = self.hosts.get_mut(&peer) else { return };
        host.wall_ms = wall_ms;
        let shown = host.wall_clock(self.now);
        if let Some(core) = &mut host.core {
            core.set_wall_clock(host.clock.at(self.now), shown);
        }
    }

    /// Reads the data directory of a node that is about to start.
    pub(super) fn open_data_dir(&mut self, config: &Config) -> Result<Saved, Error> {
        let Some(path) = &config.data_dir else { return Ok(Saved::default()) };
        let unusable = |problem| Error::DataDir { path: path.clone(), problem };
        if self.hosts.values().any(|host| host.data_dir.as_ref() == Some(path)) {
            return Err(unusable(IN_USE.to_owned()));
        }
        let directory = self.directory(path);
        let saved = directory.load(&config.cluster).map_err(unusable)?;
        directory.cluster = config.cluster.clone();
        Ok(saved)
    }

    /// Finishes the save in progress, or else begins one if there is anything to save.
    pub(super) fn advance_save(&mut self, peer: PeerAddr) {
        if !self.end_save(peer) {
            self.begin_save(peer);
        }
    }

    /// Saves everything at once, because the node is stopping.
    pub(super) fn save_last(&mut self, peer: PeerAddr) {
        self.end_save(peer);
        self.begin_save(peer);
        self.end_save(peer);
    }

    /// Takes the disk away from a node. A save in progress stops at a random point.
    pub(super) fn detach_disk(&mut self, peer: PeerAddr) {
        let Some(host) = self.hosts.get_mut(&peer) else { return };
        let Some(path) = host.data_dir.take() else { return };
        let Some(Saving { mut save, .. }) = host.saving.take() else { return };
        let mut rng = Draws::new(self.seed, [host.number, host.runs]).rng(Purpose::PowerCut);
        let directory = self.directory(&path);
        directory.operations_left = Some(rng.u8(..4));
        let _ = save.write_to(directory);
        directory.operations_left = None;
    }

    fn begin_save(&mut self, peer: PeerAddr) {
        let Some(path) = self.data_dir_of(peer) else { return };
        let ends = self.now + self.directory(&path).faults.delay;
        let Some(host) = self.hosts.get(&peer) else { return };
        let wall_ms = host.wall_clock(self.now);
        let save =
            self.call(peer, Cause::Call, |core, now, out| core.begin_save(now, wall_ms, out));
        if let Some(host) = self.hosts.get_mut(&peer) {
            host.saving = save.flatten().map(|save| Saving { ends, save });
        }
    }

    /// Finishes the save in progress, and returns whether there was one.
    fn end_save(&mut self, peer: PeerAddr) -> bool {
        let Some(path) = self.data_dir_of(peer) else { return false };
        let saving = self.hosts.get_mut(&peer).and_then(|host| host.saving.take());
        let Some(Saving { mut save, .. }) = saving else { return false };
        let result = save.write_to(self.directory(&path));
        self.trace.line(self.now, peer, format_args!("save: {result:?}"));
        self.call(peer, Cause::Call, |core, _, out| core.end_save(&save, result, out));
        true
    }

    fn data_dir_of(&self, peer: PeerAddr) -> Option<PathBuf> {
        self.hosts.get(&peer)?.data_dir.clone()
    }

    fn directory(&mut self, path: &Path) -> &mut Directory {
        self.directories.entry(path.to_owned()).or_default()
    }
}

impl Directory {
    fn load(&self, cluster: &str) -> Result<Saved, String> {
        let read = |name: &str| self.files.get(name).cloned().ok_or(io::ErrorKind::NotFound.into());
        Saved::load(cluster, &read)
    }

    /// Counts an operation, or fails if the power is gone.
    fn operate(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.operations_left {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::Interrupted)?;
        }
        Ok(())
    }
}

impl Disk for Directory {
    fn replace(&mut self, name: &'static str, bytes: Vec<u8>) -> io::Result<()> {
        self.operate()?;
        if self.faults.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.files.insert(name, bytes);
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        if self.operate().is_ok() {
            self.files.remove(name);
        }
    }

    fn contains(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }
}

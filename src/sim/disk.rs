//! Simulated data directories, which outlive their nodes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::saving::{Disk, Durability, IN_USE, LostFiles, Save, Saved};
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
    unsynced: Vec<Unsynced>,
}

/// A write that is in `files`, but may not be on the disk yet.
struct Unsynced {
    name: &'static str,
    offset: usize,
    old: Vec<u8>,
    durability: Durability,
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
        if let Some(path) = self.data_dir_of(peer) {
            self.directory(&path).unsynced.clear();
        }
    }

    /// Takes the disk away from a node. A save in progress stops at a random point, and the writes
    /// that haven't been synced are torn.
    pub(super) fn detach_disk(&mut self, peer: PeerAddr) {
        let Some(host) = self.hosts.get_mut(&peer) else { return };
        let Some(path) = host.data_dir.take() else { return };
        let saving = host.saving.take();
        let mut rng = Draws::new(self.seed, [host.number, host.runs]).rng(Purpose::PowerCut);
        let directory = self.directory(&path);
        if let Some(Saving { mut save, .. }) = saving {
            directory.operations_left = Some(rng.u8(..3));
            let _ = save.write_to(directory);
            directory.operations_left = None;
        }
        if directory.tear(&mut rng) {
            self.statistics.torn_appends += 1;
        }
    }

    fn begin_save(&mut self, peer: PeerAddr) {
        let Some(path) = self.data_dir_of(peer) else { return };
        let ends = self.now + self.directory(&path).faults.delay;
        let lost = LostFiles::on(self.directory(&path));
        let Some(host) = self.hosts.get(&peer) else { return };
        let wall_ms = host.wall_clock(self.now);
        let save =
            self.call(peer, Cause::Call, |core, now, out| core.begin_save(now, wall_ms, lost, out));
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
        self.call(peer, Cause::Call, |core, now, out| core.end_save(now, &save, result, out));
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

    /// Decides separately for each piece of an unsynced write what has reached the disk. Returns
    /// whether that has affected a write whose sync hadn't succeeded.
    fn tear(&mut self, rng: &mut Rng) -> bool {
        let mut has_torn_append = false;
        for Unsynced { name, offset, old, durability } in self.unsynced.drain(..) {
            let range = offset..offset + old.len();
            let Some(new) = self.files.get_mut(name).and_then(|file| file.get_mut(range)) else {
                continue;
            };
            let piece_len = 1 << rng.u8(3..=12);
            for (new, old) in new.chunks_mut(piece_len).zip(old.chunks(piece_len)) {
                match rng.u8(..6) {
                    0 => new.copy_from_slice(old),
                    1 => new.fill(0),
                    2 => rng.fill(new),
                    _ => continue,
                }
                has_torn_append |= durability == Durability::Synced;
            }
        }
        has_torn_append
    }

    fn check_room(&self) -> io::Result<()> {
        if self.faults.is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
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
        self.check_room()?;
        self.files.insert(name, bytes);
        self.unsynced.retain(|write| write.name != name);
        Ok(())
    }

    fn write_at(
        &mut self,
        name: &'static str,
        offset: usize,
        bytes: &[u8],
        durability: Durability,
    ) -> io::Result<()> {
        // A copy-on-write file system can run out of room even in the middle of this.
        let bytes = if self.faults.is_full { &bytes[..bytes.len() / 2] } else { bytes };
        let range = offset..offset + bytes.len();
        let part = self.files.get_mut(name).and_then(|file| file.get_mut(range));
        let part = part.ok_or(io::ErrorKind::NotFound)?;
        self.unsynced.push(Unsynced { name, offset, old: part.to_vec(), durability });
        part.copy_from_slice(bytes);
        if durability == Durability::Synced {
            self.operate()?;
            self.check_room()?;
            self.unsynced.retain(|write| write.name != name);
        }
        Ok(())
    }

    fn is_untouched(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }
}

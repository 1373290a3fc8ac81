//! A node's data directory on a real disk.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Seek, SeekFrom, Write};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::config::Config;
use crate::error::Error;
#[cfg(unix)]
use crate::process::Unshared;
use crate::protocol::saving::{Disk, Durability, IN_USE, PEERS, Saved, TABLE, WITHHELD, explain};

/// An empty file that stays in the directory, so that it can be locked even if the disk is full.
pub const LOCK: &str = "lock";

/// A data directory, which is locked until this is dropped.
pub(crate) struct DataDir {
    path: PathBuf,
    /// A forked child would otherwise hold the lock after its parent has crashed.
    #[cfg(unix)]
    lock: Unshared<File>,
    #[cfg(not(unix))]
    lock: File,
    /// The files that this node has read or written, as it left them.
    versions: Vec<(&'static str, Version)>,
}

/// Changes when a file does.
#[derive(PartialEq, Eq)]
struct Version {
    len: u64,
    modified: SystemTime,
}

impl DataDir {
    /// Creates, locks and reads a data directory.
    pub(crate) fn open(path: &Path, config: &Config) -> Result<(DataDir, Saved), Error> {
        let unusable = |problem| Error::DataDir { path: path.to_owned(), problem };
        create(path).map_err(|error| unusable(format!("cannot create it: {}", explain(&error))))?;
        let lock = lock(&path.join(LOCK)).map_err(|error| match error {
            TryLockError::WouldBlock => unusable(IN_USE.to_owned()),
            TryLockError::Error(error) => unusable(format!("cannot lock it: {}", explain(&error))),
        })?;
        #[cfg(unix)]
        let lock = Unshared::new(lock);
        let mut directory = DataDir { path: path.to_owned(), lock, versions: Vec::new() };
        for name in [PEERS, TABLE, WITHHELD] {
            // A file may be missing, and loading reports any other problem.
            let _ = directory.note_version(name);
        }
        Ok((directory, DataDir::read(path, config)?))
    }

    /// Reads a data directory, which may be missing or in use.
    pub(crate) fn read(path: &Path, config: &Config) -> Result<Saved, Error> {
        let max_bytes = config.limits.total_bytes as u64 + config.limits.map_bytes as u64;
        Saved::load(&config.cluster, &|name| read(&path.join(name), max_bytes))
            .map_err(|problem| Error::DataDir { path: path.to_owned(), problem })
    }

    fn version_of(&self, name: &str) -> io::Result<Version> {
        let metadata = fs::symlink_metadata(self.path.join(name))?;
        Ok(Version { len: metadata.len(), modified: metadata.modified()? })
    }

    fn note_version(&mut self, name: &'static str) -> io::Result<()> {
        self.versions.retain(|(other, _)| *other != name);
        self.versions.push((name, self.version_of(name)?));
        Ok(())
    }

    /// Fails if the path no longer leads to the directory that this node has locked, because
    /// whatever is there now may belong to another node.
    #[cfg(unix)]
    fn check_lock(&self) -> io::Result<()> {
        let held = self.lock.metadata()?;
        match fs::metadata(self.path.join(LOCK)) {
            Ok(found) if is_same_file(&found, &held) => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::other(
                "the directory or its lock file was removed or replaced; back up the shared keys \
                 with `grapevine shared export` on any agent in the cluster (start one if there is \
                 none), and then restart the node",
            )),
        }
    }

    /// Windows doesn't let anyone move a directory that contains an open file.
    #[cfg(not(unix))]
    fn check_lock(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for DataDir {
    fn replace(&mut self, name: &'static str, bytes: Vec<u8>) -> io::Result<()> {
        self.check_lock()?;
        let temporary = self.path.join(format!("{name}.new"));
        // Never write through whatever is there already: it could be a link to another file.
        let _ = fs::remove_file(&temporary);
        let replaced = write_new(&temporary, &bytes)
            .and_then(|()| fs::rename(&temporary, self.path.join(name)));
        if replaced.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        replaced?;
        self.note_version(name)?;
        sync_directory(&self.path)
    }

    fn write_at(
        &mut self,
        name: &'static str,
        offset: usize,
        bytes: &[u8],
        durability: Durability,
    ) -> io::Result<()> {
        self.check_lock()?;
        write_in_place(&self.path.join(name), offset, bytes, durability)?;
        self.note_version(name)
    }

    fn is_untouched(&self, name: &str) -> bool {
        self.version_of(name).is_ok_and(|version| self.versions.contains(&(name, version)))
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing the file isn't enough if a forked child still has it open.
        let _ = self.lock.unlock();
    }
}

/// Creates a directory and its missing parents, in a way that survives a power cut.
fn create(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|path| !path.exists()).count();
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder.recursive(true).create(path)?;
    for parent in path.ancestors().skip(1).take(missing) {
        sync_directory(parent)?;
    }
    Ok(())
}

fn lock(path: &Path) -> Result<File, TryLockError> {
    // Unlike `create`, this never follows a link.
    let created = private_file().create_new(true).open(path);
    if fs::symlink_metadata(path).is_err() {
        created.map_err(TryLockError::Error)?;
    }
    check_file(path).map_err(TryLockError::Error)?;
    // NFS only locks files that are open for writing, which a read-only disk doesn't allow.
    let opened = private_file().read(true).open(path);
    let file = opened.or_else(|error| File::open(path).map_err(|_| TryLockError::Error(error)))?;
    file.try_lock()?;
    Ok(file)
}

fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    /// Room for tombstones and peers, however low the limits are.
    const SLACK_BYTES: u64 = 256 << 20;
    if check_file(path)?.len() > max_bytes + SLACK_BYTES {
        return Err(io::Error::other("it exceeds `limits.total_bytes`; raise that limit"));
    }
    fs::read(path)
}

/// Call this before you open a file, because opening a pipe blocks.
fn check_file(path: &Path) -> io::Result<fs::Metadata> {
    #[cfg(unix)]
    if let Some(part) = super::ownership::find_planted(path, |_, _| false)? {
        return Err(io::Error::other(format!(
            "{} belongs to another user, and anyone could have put it there; use a private \
             directory, or `chown` it if you trust it",
            part.display()
        )));
    }
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file; move it away"));
    }
    Ok(metadata)
}

fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    const PAGE_BYTES: usize = 4_096;
    let mut file = private_file().create_new(true).open(path)?;
    // Linux caches one large write as a unit, and each append to the log would dirty all of it.
    for page in bytes.chunks(PAGE_BYTES) {
        file.write_all(page)?;
    }
    file.sync_all()
}

fn write_in_place(
    path: &Path,
    offset: usize,
    bytes: &[u8],
    durability: Durability,
) -> io::Result<()> {
    // Opening a pipe only for writing would block.
    let mut file = private_file().read(true).open(path)?;
    #[cfg(unix)]
    if !is_same_file(&file.metadata()?, &fs::symlink_metadata(path)?) {
        return Err(io::Error::other("a file was replaced with a link"));
    }
    file.seek(SeekFrom::Start(offset as u64))?;
    file.write_all(bytes)?;
    match durability {
        Durability::Synced => file.sync_data(),
        Durability::Eventual => Ok(()),
    }
}

#[cfg(unix)]
fn is_same_file(left: &fs::Metadata, right: &fs::Metadata) -> bool {
    left.dev() == right.dev() && left.ino() == right.ino()
}

/// The options for writing a file that only its owner can read.
fn private_file() -> OpenOptions {
    crate::process::streams::reserve_standard_streams();
    let mut options = File::options();
    options.write(true);
    #[cfg(unix)]
    options.mode(0o600);
    options
}

/// Makes the names in a directory durable, on the systems and file systems that support it.
fn sync_directory(path: &Path) -> io::Result<()> {
    if cfg!(not(unix)) {
        return Ok(());
    }
    File::open(path)?.sync_all().or_else(|error| match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    })
}

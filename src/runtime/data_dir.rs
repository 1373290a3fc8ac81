//! A node's data directory on a real disk.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::error::Error;
#[cfg(unix)]
use crate::process::Unshared;
use crate::protocol::saving::{Disk, IN_USE, Saved, explain};

/// An empty file that stays in the directory, so that it can be locked even if the disk is full.
const LOCK: &str = "lock";

/// A data directory, which is locked until this is dropped.
pub(crate) struct DataDir {
    path: PathBuf,
    /// A forked child would otherwise hold the lock after its parent has crashed.
    #[cfg(unix)]
    lock: Unshared<File>,
    #[cfg(not(unix))]
    lock: File,
}

impl DataDir {
    /// Creates, locks and reads the node's data directory, if it has one.
    pub(crate) fn open(config: &Config) -> Result<(Option<DataDir>, Saved), Error> {
        let Some(path) = &config.data_dir else { return Ok((None, Saved::default())) };
        let unusable = |problem| Error::DataDir { path: path.clone(), problem };
        create(path).map_err(|error| unusable(format!("cannot create it: {}", explain(&error))))?;
        let lock = lock(&path.join(LOCK)).map_err(|error| match error {
            TryLockError::WouldBlock => unusable(IN_USE.to_owned()),
            TryLockError::Error(error) => unusable(format!("cannot lock it: {}", explain(&error))),
        })?;
        #[cfg(unix)]
        let lock = Unshared::new(lock);
        let directory = DataDir { path: path.clone(), lock };
        let max_bytes = config.limits.total_bytes as u64 + config.limits.map_bytes as u64;
        let saved = Saved::load(&config.cluster, &|name| read(&path.join(name), max_bytes));
        Ok((Some(directory), saved.map_err(unusable)?))
    }

    /// Fails if the path no longer leads to the directory that this node has locked, because
    /// whatever is there now may belong to another node.
    #[cfg(unix)]
    fn check_lock(&self) -> io::Result<()> {
        let held = self.lock.metadata()?;
        match fs::metadata(self.path.join(LOCK)) {
            Ok(found) if found.dev() == held.dev() && found.ino() == held.ino() => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::other(
                "the directory or its lock file was removed or replaced; restart the node",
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
        sync_directory(&self.path)
    }

    fn remove(&mut self, name: &str) {
        if self.check_lock().is_ok() {
            let _ = fs::remove_file(self.path.join(name));
        }
    }

    fn contains(&self, name: &str) -> bool {
        // An error doesn't prove that the file is gone.
        self.path.join(name).try_exists().unwrap_or(true)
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
    let mut file = private_file().create_new(true).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// The options for writing a file that only its owner can read.
fn private_file() -> OpenOptions {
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

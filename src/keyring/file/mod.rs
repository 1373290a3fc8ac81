//! Key files, which can be changed while the node runs.

mod format;
#[cfg(all(test, not(shuttle)))]
mod tests;

use std::fmt::Display;
use std::fs::{self, File, Metadata, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use zeroize::Zeroizing;

use crate::error::Error;
use crate::keyring::Keyring;
use crate::leftovers::leftover_in_path;
use crate::redact::{HIDDEN_KEY, hide_keys};
use crate::sync;

/// The maximum size of a key file.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// How long to wait for another process to release the lock, and the time between attempts.
const LOCK_TIME: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// A file that holds a cluster's encryption keys.
///
/// On Unix, the file is rejected if anyone but its owner has access to it. As an exception, a file
/// owned by root may be group-readable, which is how Kubernetes and systemd provide secrets.
/// Permissions aren't checked on other platforms.
///
/// A key file is a text file of at most 64 KiB with up to 8 base64 keys, one per line. The first
/// key is the primary key, and `#` starts a comment. An optional line of `encryption accept`,
/// `encryption send` or `encryption require` sets the [`Encryption`](crate::keyring::Encryption)
/// mode, which defaults to `require`.
///
/// ```no_run
/// use grapevine_cluster::Node;
/// use grapevine_cluster::keyring::{KeyFile, Keyring, SecretKey};
///
/// let file = KeyFile::new("/etc/grapevine.keys");
/// file.create(&Keyring::new(SecretKey::generate()?))?;
/// let node = Node::builder().key_file(file.path()).start()?;
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFile {
    path: PathBuf,
}

/// Parses text in the key file format, for keys that come from another source such as standard
/// input.
///
/// # Errors
/// Returns [`Error::Keyring`] if the text is invalid. The message identifies the offending line.
pub fn parse(text: &[u8]) -> Result<Keyring, Error> {
    format::read(text).map_err(|problem| Error::Keyring { problem })
}

impl KeyFile {
    /// Creates a `KeyFile` for `path`, without opening the file.
    pub fn new(path: impl Into<PathBuf>) -> KeyFile {
        KeyFile { path: path.into() }
    }

    /// Returns the path to the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the keyring from the file.
    ///
    /// # Errors
    /// Returns [`Error::KeyFile`] if the file can't be read, its permissions are too open, or its
    /// contents are invalid.
    pub fn load(&self) -> Result<Keyring, Error> {
        let text = self.text().map_err(|problem| self.wrong(problem))?;
        format::read(&text).map_err(|problem| self.wrong(problem))
    }

    /// Saves `keyring`, replacing the file atomically. Comments in the old file are not preserved.
    ///
    /// A valid file keeps its owner, group, mode and Linux ACL if this user may set them. Otherwise
    /// only this user has access. If the path is a symbolic link, its target is replaced.
    ///
    /// # Errors
    /// Returns [`Error::KeyFile`] if the file can't be written, in which case it is left unchanged.
    pub fn save(&self, keyring: &Keyring) -> Result<(), Error> {
        self.replace(keyring)?;
        Ok(())
    }

    /// Writes `keyring` to a new file that only its owner can access.
    ///
    /// # Errors
    /// Returns [`Error::KeyFile`] if the file already exists or can't be written.
    pub fn create(&self, keyring: &Keyring) -> Result<(), Error> {
        match write_new(&self.path, keyring) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(self.wrong("the file exists; choose another path, or remove it first"))
            }
            Err(error) => Err(self.cannot_write(error)),
        }
    }

    /// Locks out other processes that edit the file, until the result is dropped.
    ///
    /// The lock can't be on the file itself, because every change replaces it. Any user who can
    /// read the directory can hold the lock, so there is a timeout.
    pub(crate) fn lock(&self) -> Result<File, Error> {
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let cannot = |problem: &dyn Display| self.wrong(format!("cannot lock the file: {problem}"));
        let lock = open_lock(&path).map_err(|error| cannot(&error))?;
        let deadline = sync::now() + LOCK_TIME;
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(lock),
                Err(TryLockError::Error(error)) => return Err(cannot(&error)),
                Err(TryLockError::WouldBlock) if sync::now() >= deadline => {
                    return Err(cannot(&"another program holds the lock; stop it, or try again"));
                }
                Err(TryLockError::WouldBlock) => sync::thread::sleep(LOCK_PAUSE),
            }
        }
    }

    /// Like [`KeyFile::save`], but returns the new file.
    pub(crate) fn replace(&self, keyring: &Keyring) -> Result<File, Error> {
        let cannot = |error| self.cannot_write(error);
        let path = match fs::canonicalize(&self.path) {
            Ok(path) => path,
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.path.clone(),
            Err(error) => return Err(cannot(error)),
        };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{:016x}", sync::unpredictable()));
        let temporary = path.with_file_name(name);
        let file = write_new(&temporary, keyring).map_err(cannot)?;
        // Without the right to do this, the file stays private to this user.
        #[cfg(unix)]
        let _ = copy_access(&path, &file);
        if let Err(error) = fs::rename(&temporary, &path) {
            let _ = fs::remove_file(&temporary);
            return Err(cannot(error));
        }
        // The rename must survive a power failure.
        if let Some(parent) = path.parent()
            && let Ok(directory) = File::open(parent)
        {
            let _ = directory.sync_all();
        }
        Ok(file)
    }

    fn text(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let cannot = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => match leftover_in_path(&self.path.to_string_lossy()) {
                Some(problem) => format!("the file does not exist, and its path {problem}"),
                None => "the file does not exist; create it with `grapevine keygen --output`, or \
                         save the output of `openssl rand -base64 32` with mode 600"
                    .to_owned(),
            },
            io::ErrorKind::PermissionDenied => {
                format!("cannot read the file: {error}; make the node's user its owner")
            }
            _ => format!("cannot read the file: {error}"),
        };
        // Check before opening, because opening a pipe blocks.
        check(&fs::metadata(&self.path).map_err(cannot)?)?;
        let mut file = File::open(&self.path).map_err(cannot)?;
        let metadata = file.metadata().map_err(cannot)?;
        check(&metadata)?;
        // The extra byte detects a file that has grown. The buffer must never reallocate, because
        // that would leave copies of the keys in memory.
        let mut text = Zeroizing::new(vec![0; metadata.len() as usize + 1]);
        let mut filled = 0;
        while filled < text.len() {
            match file.read(&mut text[filled..]) {
                Ok(0) => {
                    text.truncate(filled);
                    return Ok(text);
                }
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(cannot(error)),
            }
        }
        Err("the file changed while it was being read; try again".to_owned())
    }

    fn cannot_write(&self, error: io::Error) -> Error {
        let advice = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => {
                "; if it is a mounted secret, edit the secret instead"
            }
            io::ErrorKind::PermissionDenied => "; give this user write access to its directory",
            _ => "",
        };
        self.wrong(format!("cannot write the file: {error}{advice}"))
    }

    pub(crate) fn wrong(&self, problem: impl Into<String>) -> Error {
        let path = self.path.to_string_lossy();
        // Even a damaged key, or one for another program, ends with padding.
        let is_key = path.trim_end().ends_with('=');
        let path = if is_key { HIDDEN_KEY.into() } else { hide_keys(&path).into() };
        Error::KeyFile { path, problem: problem.into() }
    }
}

/// Opens the directory that contains the key file.
#[cfg(unix)]
fn open_lock(path: &Path) -> io::Result<File> {
    match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => File::open(directory),
        _ => File::open("."),
    }
}

/// Windows cannot lock a directory, so this opens `NAME.lock` next to the key file.
#[cfg(not(unix))]
fn open_lock(path: &Path) -> io::Result<File> {
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    OpenOptions::new().write(true).create(true).truncate(false).open(name)
}

/// Checks a file's type, permissions and size.
fn check(metadata: &Metadata) -> Result<(), String> {
    if !metadata.is_file() {
        return Err("not a regular file".to_owned());
    }
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;
        let mode = metadata.mode() & 0o7777;
        // Kubernetes and systemd provide secrets as root-owned, group-readable files.
        let permitted = if metadata.uid() == 0 { 0o740 } else { 0o700 };
        let excess = mode & 0o777 & !permitted;
        if excess != 0 {
            return Err(format!(
                "other users have access to the file (mode {mode:04o}); run `chmod 600` on it"
            ));
        }
    }
    if metadata.len() > MAX_FILE_BYTES {
        return Err(format!(
            "the file is {} bytes long (the limit is {MAX_FILE_BYTES}); check the path",
            metadata.len()
        ));
    }
    Ok(())
}

/// Keeps a valid key file readable for the other nodes that use it.
#[cfg(unix)]
fn copy_access(path: &Path, new: &File) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};
    let old = fs::metadata(path)?;
    check(&old).map_err(io::Error::other)?;
    fchown(new, Some(old.uid()), Some(old.gid()))?;
    #[cfg(target_os = "linux")]
    copy_acl(path, new)?;
    new.set_permissions(old.permissions())
}

/// The mode shows an ACL's mask in place of the group's rights, so alone it would let the group in.
#[cfg(target_os = "linux")]
fn copy_acl(path: &Path, new: &File) -> rustix::io::Result<()> {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
    use rustix::io::Errno;
    const NAME: &str = "system.posix_acl_access";
    let mut acl = [0; 4096];
    let removed = match getxattr(path, NAME, &mut acl) {
        Ok(length) => return fsetxattr(new, NAME, &acl[..length], XattrFlags::empty()),
        // The new file may have inherited one from its directory.
        Err(Errno::NODATA) => fremovexattr(new, NAME),
        Err(error) => Err(error),
    };
    if matches!(removed, Err(Errno::NODATA | Errno::NOTSUP)) { Ok(()) } else { removed }
}

/// Creates a file that only its owner can access, and removes it if the write fails.
fn write_new(path: &Path, keyring: &Keyring) -> io::Result<File> {
    crate::process::streams::reserve_standard_streams();
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    let written = file.write_all(format::write(keyring).as_bytes()).and_then(|()| file.sync_all());
    if let Err(error) = written {
        drop(file);
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(file)
}

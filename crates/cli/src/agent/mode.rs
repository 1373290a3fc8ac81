//! `--check` takes the same steps as a start, so that the two can't disagree.
//!
//! An agent with the same settings may be running, though. So wherever a start claims a port, a
//! socket or a lock, the check only finds out whether it could once that agent has stopped.

use std::io;
use std::path::Path;

use grapevine_cluster::support::LOCK_FILE;
use rustix::fs::{Access, access};

use crate::failure::Failure;

/// Whether the agent is really starting.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Start,
    Check,
}

/// Fails unless this user may create files in a directory.
pub fn check_writable(directory: &Path) -> io::Result<()> {
    // With a dot at the end, a path that isn't a directory is an error.
    Ok(access(directory.join("."), Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Fails if a start couldn't create the data directory, or the lock file in it.
pub fn check_data_dir(path: &Path) -> Result<(), Failure> {
    let lock = path.join(LOCK_FILE);
    if lock.exists() {
        return access(&lock, Access::READ_OK).map_err(|error| {
            Failure::Failed(format!(
                "cannot use the data directory {}: cannot open {}: {error}; give this user the \
                 directory and its files",
                path.display(),
                lock.display()
            ))
        });
    }
    let existing = path.ancestors().find(|part| part.symlink_metadata().is_ok());
    let existing = existing.unwrap_or(Path::new("."));
    check_writable(existing).map_err(|error| {
        Failure::Failed(format!(
            "cannot use the data directory {}: cannot create files in {}: {error}; give this user \
             a directory there, or set --data-dir to another path",
            path.display(),
            existing.display()
        ))
    })
}

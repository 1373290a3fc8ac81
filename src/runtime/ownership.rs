//! Detects files that another user of the host could have planted.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The most links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// Returns a part of the path, or of a link's target, that another user owns and that anyone could
/// have created. Neither is suspicious by itself: containers often get volumes that are open to
/// all, or have another owner.
///
/// `is_trusted` can make exceptions. It gets the part and its directory.
pub fn find_planted(
    path: &Path,
    is_trusted: fn(&Metadata, &Metadata) -> bool,
) -> io::Result<Option<PathBuf>> {
    let own_users = [0, rustix::process::geteuid().as_raw()];
    let mut paths = vec![path.to_owned()];
    for _ in 0..MAX_LINKS {
        let Some(path) = paths.pop() else { return Ok(None) };
        let mut directory = PathBuf::from(".");
        for name in &path {
            let part = directory.join(name);
            let found = fs::symlink_metadata(&part)?;
            if part.file_name() == Some(name) && !own_users.contains(&found.uid()) {
                let parent = fs::metadata(&directory)?;
                if parent.mode() & 0o002 != 0 && !is_trusted(&found, &parent) {
                    return Ok(Some(part));
                }
            }
            if found.is_symlink() {
                paths.push(directory.canonicalize()?.join(part.read_link()?));
            }
            directory = part;
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

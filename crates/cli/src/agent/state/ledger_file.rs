//! Writes the ledger's file on a dedicated thread, so that a disk that hangs can't hold up the
//! agent's keys.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use grapevine_service::log_limited;
use grapevine_service::logging::SLOW;
use log::Level;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// Callers wait for their writes until the thread has been busy for this long.
const PATIENCE: Duration = Duration::from_millis(250);

pub struct LedgerFile {
    path: PathBuf,
    queue: Arc<(Mutex<Queue>, Condvar)>,
    has_thread: bool,
}

#[derive(Default)]
struct Queue {
    /// What has yet to be written. Each compaction replaces it, so it stays bounded.
    text: String,
    replaces_file: bool,
    busy_since: Option<Instant>,
}

impl LedgerFile {
    pub fn new(path: PathBuf) -> LedgerFile {
        LedgerFile { path, queue: Arc::default(), has_thread: false }
    }

    /// Whether [`LedgerFile::replace`] has created the file. Most agents never need it.
    pub fn is_created(&self) -> bool {
        self.has_thread
    }

    pub fn replace(&mut self, text: String) {
        if !self.has_thread {
            let path = self.path.clone();
            let queue = self.queue.clone();
            let thread = thread::Builder::new().name("ledger".to_owned());
            self.has_thread = thread.spawn(move || write_queued(&path, &queue)).is_ok();
        }
        self.write(|queue| {
            queue.text = text;
            queue.replaces_file = true;
        });
    }

    pub fn append(&self, lines: &str) {
        self.write(|queue| queue.text += lines);
    }

    fn write(&self, change: impl FnOnce(&mut Queue)) {
        let (queue, changed) = &*self.queue;
        let mut queue = queue.lock();
        change(&mut queue);
        let deadline = *queue.busy_since.get_or_insert_with(Instant::now) + PATIENCE;
        changed.notify_all();
        changed.wait_while_until(&mut queue, |queue| queue.busy_since.is_some(), deadline);
    }
}

fn write_queued(path: &Path, (queue, changed): &(Mutex<Queue>, Condvar)) {
    let mut file = None;
    let mut queue = queue.lock();
    loop {
        changed.wait_while(&mut queue, |queue| queue.text.is_empty());
        let text = std::mem::take(&mut queue.text);
        let replaces_file = std::mem::take(&mut queue.replaces_file);
        MutexGuard::unlocked(&mut queue, || {
            let begun = Instant::now();
            let written = if replaces_file {
                replace(path, &text).map(|new| file = Some(new))
            } else {
                file.as_mut().map_or(Ok(()), |file| file.write_all(text.as_bytes()))
            };
            let took = begun.elapsed();
            if took >= SLOW {
                log_limited!(
                    target: module_path!(),
                    Level::Warn,
                    (),
                    "writing {} took {took:.1?}; check its disk",
                    path.display()
                );
            }
            let Err(error) = written else { return };
            // The file would vouch for an old value. The next compaction tries again.
            file = None;
            let _ = fs::remove_file(path);
            log_limited!(
                target: module_path!(),
                Level::Warn,
                (),
                "cannot write {}: {error}; fix this, or attached applications may lose their keys \
                 when the agent restarts",
                path.display()
            );
        });
        if queue.text.is_empty() {
            queue.busy_since = None;
            changed.notify_all();
        }
    }
}

/// Replaces a file atomically with one that only this user can read, and returns it for appending.
fn replace(path: &Path, text: &str) -> io::Result<File> {
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
    file.write_all(text.as_bytes())?;
    // The sticky bit keeps `systemd-tmpfiles` from removing the file. Not every system allows it.
    let _ = file.as_file().set_permissions(Permissions::from_mode(0o1600));
    Ok(file.persist(path)?)
}

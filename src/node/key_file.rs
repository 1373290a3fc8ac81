//! Watching a key file for changes.
//!
//! The file is polled, because that works on every platform, even when a symlink is replaced. A
//! change takes effect only after two checks agree, because a half-written file could make
//! encryption mandatory too early. Our own edits write the file first, and hold the same lock as
//! the reader.

use std::fmt;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::event::EventFilter;
use crate::keyring::Keyring;
use crate::keyring::file::KeyFile;
use crate::node::{Builder, Node, WeakNode};
use crate::process;
use crate::protocol::logging::Subject;
use crate::runtime::subscription::Subscription;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The time between two checks of the file that a builder was given.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two checks of the file.
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// Reading takes about 20 KiB; the rest is for loggers.
const STACK_BYTES: usize = 256 << 10;
const LOG_TARGET: &str = Subject::Transport.target();

impl KeyFile {
    /// Loads this file's keys into `node`, and reloads them whenever the file changes.
    ///
    /// A background thread checks the file every `interval` (10 ms at the shortest). To avoid
    /// reading a half-written file, it applies a change only after two checks in a row have seen
    /// it. If the file becomes invalid, the node keeps its current keys and logs a warning.
    ///
    /// # Errors
    /// - [`Error::KeyFile`] if the initial [`KeyFile::load`] fails.
    /// - [`Error::Thread`] if the thread can't be spawned.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    #[doc(hidden)]
    pub fn watch(&self, node: &Node, interval: Duration) -> Result<KeyFileWatch, Error> {
        KeyFileWatch::start(self.clone(), node, interval)
    }
}

impl Builder {
    /// Enables encryption with the keys in a [key file](KeyFile).
    ///
    /// The node checks the file every second and follows its changes, so you can rotate keys
    /// without a restart. If the file becomes invalid, the node keeps its current keys and logs a
    /// warning.
    #[must_use]
    pub fn key_file(self, path: impl Into<PathBuf>) -> Self {
        let file = absolute(KeyFile::new(path));
        let loaded = Stamp::of(&file);
        let mut builder = match file.load() {
            Ok(keyring) => self.keyring(keyring),
            Err(error) => return self.fail(error),
        };
        // The thread needs no guard, because it ends with the node.
        builder.follow_key_file =
            Some(Box::new(|node| Watcher::spawn(file, loaded, node, INTERVAL).map(drop)));
        builder
    }
}

/// A guard that keeps a node's keyring in sync with a key file, returned by [`KeyFile::watch`].
///
/// Dropping it stops the watch. It doesn't keep the node running.
#[must_use = "the watch stops when it is dropped"]
pub struct KeyFileWatch {
    node: WeakNode,
    watcher: Arc<Watcher>,
    thread: Option<JoinHandle<()>>,
    /// The process that the thread belongs to.
    process: u32,
}

struct Watcher {
    file: KeyFile,
    ended: AtomicBool,
    /// Delivers only `Event::Stopped`. Ending the subscription wakes the thread.
    stopped: Subscription,
    /// Held while reading or writing the file and passing its keys to the node.
    seen: Mutex<Seen>,
}

/// The last known state of the file.
struct Seen {
    /// The state at the last check.
    looked_at: Option<Stamp>,
    /// The state when the keys were last read or written. This is `None` after a failed read so
    /// that the next check retries, because the cause may go away without the file changing.
    taken: Option<Stamp>,
    /// Why the file is invalid, if it is.
    problem: Option<String>,
}

/// Identifies one state of a file. `None` if the file does not exist.
#[derive(Clone, Debug, Default, PartialEq)]
struct Stamp(Option<Changed>);

/// The metadata that reveals a change to the file.
#[cfg(unix)]
#[derive(Clone, Debug, PartialEq)]
struct Changed {
    device: u64,
    /// Detects a replaced file even if the timestamps match.
    inode: u64,
    len: u64,
    /// When the contents last changed, in seconds and nanoseconds.
    mtime: (i64, i64),
    /// When the metadata, including the permissions, last changed.
    ctime: (i64, i64),
}

#[cfg(not(unix))]
#[derive(Clone, Debug, PartialEq)]
struct Changed {
    len: u64,
    modified: Option<std::time::SystemTime>,
}

#[cfg(unix)]
fn changed(metadata: &fs::Metadata) -> Changed {
    use std::os::unix::fs::MetadataExt;
    Changed {
        device: metadata.dev(),
        inode: metadata.ino(),
        len: metadata.len(),
        mtime: (metadata.mtime(), metadata.mtime_nsec()),
        ctime: (metadata.ctime(), metadata.ctime_nsec()),
    }
}

#[cfg(not(unix))]
fn changed(metadata: &fs::Metadata) -> Changed {
    Changed { len: metadata.len(), modified: metadata.modified().ok() }
}

/// Pins the path, because a daemon may change its working directory later.
fn absolute(file: KeyFile) -> KeyFile {
    std::path::absolute(file.path()).map_or(file, KeyFile::new)
}

impl Stamp {
    fn of(file: &KeyFile) -> Stamp {
        Stamp(fs::metadata(file.path()).ok().as_ref().map(changed))
    }
}

impl KeyFileWatch {
    pub(super) fn start(
        file: KeyFile,
        node: &Node,
        interval: Duration,
    ) -> Result<KeyFileWatch, Error> {
        let file = absolute(file);
        let loaded = Stamp::of(&file);
        node.security().set_keyring(Some(file.load()?))?;
        let (watcher, thread) = Watcher::spawn(file, loaded, node, interval.max(MIN_INTERVAL))?;
        Ok(KeyFileWatch {
            node: node.downgrade(),
            watcher,
            thread: Some(thread),
            process: std::process::id(),
        })
    }

    /// Returns the key file.
    pub fn file(&self) -> &KeyFile {
        &self.watcher.file
    }

    /// Applies any change to the file immediately, without waiting for the next check.
    ///
    /// # Errors
    /// - [`Error::KeyFile`] if the file is invalid or still being written. The node keeps its
    ///   current keys.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn reload(&self) -> Result<(), Error> {
        let node = self.node.upgrade().ok_or(Error::Stopped)?;
        let mut seen = self.watcher.seen.lock();
        self.watcher.take_change(&node, &mut seen)?;
        match &seen.problem {
            Some(problem) => Err(self.watcher.file.wrong(problem)),
            None => Ok(()),
        }
    }

    /// Edits the keyring with `change`, saves the result to the file, and applies it to the node.
    ///
    /// If `change` sets the keyring to `None`, the node stops encrypting but the file is left
    /// untouched.
    ///
    /// # Errors
    /// The edit isn't applied if any of these errors occurs:
    ///
    /// - Any error returned by `change`.
    /// - [`Error::KeyFile`] if the file is invalid, can't be written, or is being modified by
    ///   another process.
    /// - [`Error::Stopped`] or [`Error::ThreadPanicked`] if the node has stopped.
    pub fn change<R>(
        &self,
        change: impl FnOnce(&mut Option<Keyring>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let node = self.node.upgrade().ok_or(Error::Stopped)?;
        node.ensure_running()?;
        let watcher = &*self.watcher;
        let mut seen = watcher.seen.lock();
        // Make other processes that edit the file wait until we're done.
        let _locked = watcher.file.lock()?;
        watcher.take_change(&node, &mut seen)?;
        if let Some(problem) = &seen.problem {
            let problem = format!("{problem}; repair the file before you change keys");
            return Err(watcher.file.wrong(problem));
        }
        let before = node.security().keyring();
        let mut keyring = before.clone();
        let result = change(&mut keyring)?;
        if keyring == before {
            return Ok(result);
        }
        if let Some(keyring) = &keyring {
            let written = watcher.file.replace(keyring)?;
            seen.taken = Some(Stamp(written.metadata().ok().as_ref().map(changed)));
        }
        node.security().set_keyring(keyring)?;
        Ok(result)
    }
}

impl Watcher {
    /// Starts the thread. `loaded` is the state of the file that the node's keys came from.
    fn spawn(
        file: KeyFile,
        loaded: Stamp,
        node: &Node,
        interval: Duration,
    ) -> Result<(Arc<Watcher>, JoinHandle<()>), Error> {
        let watcher = Arc::new(Watcher {
            file,
            ended: AtomicBool::new(false),
            stopped: node.subscribe(EventFilter::all().kinds([])),
            seen: Mutex::new(Seen { looked_at: None, taken: Some(loaded), problem: None }),
        });
        let thread_watcher = watcher.clone();
        let thread_node = node.downgrade();
        let body = move || thread_watcher.follow(&thread_node, interval);
        let thread = process::spawn("grapevine-keys", Some(STACK_BYTES), body);
        Ok((watcher, thread.map_err(Error::thread)?))
    }

    /// Checks the file once per `interval`, until the watch is dropped or the node stops.
    fn follow(&self, node: &WeakNode, interval: Duration) {
        loop {
            let is_due = self.stopped.recv_timeout(interval).is_err_and(|error| error.is_timeout());
            if !is_due || self.ended.load(Ordering::SeqCst) {
                return;
            }
            let Some(node) = node.upgrade() else { return };
            let update = || {
                node.ensure_running()?;
                self.update(&node)
            };
            // Keep watching even if a logger panics.
            let has_stopped = matches!(catch_unwind(AssertUnwindSafe(update)), Ok(Err(_)));
            if has_stopped {
                return;
            }
        }
    }

    /// Applies the changes that another program has written since the last check.
    fn take_change(&self, node: &Node, seen: &mut Seen) -> Result<(), Error> {
        let now = Stamp::of(&self.file);
        if seen.taken.as_ref() == Some(&now) {
            return Ok(());
        }
        // An editor, which does not wait for the lock, may still be writing.
        thread::sleep(MIN_INTERVAL);
        if now != Stamp::of(&self.file) {
            return Err(self.file.wrong("the file is being changed; try again in a moment"));
        }
        let loaded = self.file.load();
        seen.taken = loaded.is_ok().then_some(now);
        match loaded {
            Ok(keyring) => {
                seen.problem = None;
                node.security().set_keyring(Some(keyring))
            }
            Err(Error::KeyFile { problem, .. }) => {
                seen.problem = Some(problem);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Reloads the file once a change has been stable for two checks in a row.
    fn update(&self, node: &Node) -> Result<(), Error> {
        let mut seen = self.seen.lock();
        let now = Stamp::of(&self.file);
        if seen.taken.as_ref() == Some(&now) {
            return Ok(());
        }
        if seen.looked_at.as_ref() != Some(&now) {
            seen.looked_at = Some(now);
            return Ok(());
        }
        let loaded = self.file.load();
        seen.taken = loaded.is_ok().then_some(now);
        let mut result = Ok(());
        let mut problem = None;
        match loaded {
            Ok(keyring) => result = node.security().set_keyring(Some(keyring)),
            Err(Error::KeyFile { problem: text, .. }) => problem = Some(text),
            Err(error) => problem = Some(error.to_string()),
        }
        let has_news = seen.problem != problem;
        seen.problem = problem.clone();
        // A logger may run any code, so it must not run under the lock.
        drop(seen);
        if has_news {
            let path = self.file.path().display();
            match problem {
                Some(problem) => {
                    log::warn!(
                        target: LOG_TARGET,
                        "cannot use key file {path}, keeping the current keys: {problem}"
                    );
                }
                None => log::info!(target: LOG_TARGET, "key file {path} is valid again"),
            }
        }
        result
    }
}

impl fmt::Debug for KeyFileWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyFileWatch").field("file", &self.watcher.file).finish_non_exhaustive()
    }
}

impl Drop for KeyFileWatch {
    /// Joins the thread, so that the keys can't change after the drop.
    fn drop(&mut self) {
        if self.process != std::process::id() {
            // The thread doesn't exist in a forked child.
            return;
        }
        self.watcher.ended.store(true, Ordering::SeqCst);
        self.watcher.stopped.end();
        // A logger may drop the watch on this thread, which must not join itself.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            let _ = thread.join();
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::keyring::SecretKey;

    #[test]
    fn node_follows_the_key_file_of_its_builder() {
        let directory = tempfile::TempDir::new().unwrap();
        let file = KeyFile::new(directory.path().join("keys"));
        file.create(&Keyring::new(SecretKey::generate().unwrap())).unwrap();
        let node = Node::builder().key_file(file.path()).start().unwrap();
        let next = Keyring::new(SecretKey::generate().unwrap());
        file.replace(&next).unwrap();
        let has_it = |node: &Node| node.security().keyring().as_ref() == Some(&next);
        assert!(node.wait_until(Duration::from_secs(30), has_it));
    }

    #[test]
    fn dropping_a_watch_ends_its_thread() {
        let directory = tempfile::TempDir::new().unwrap();
        let file = KeyFile::new(directory.path().join("keys"));
        file.create(&Keyring::new(SecretKey::generate().unwrap())).unwrap();
        let node = Node::builder().start().unwrap();
        let watch = file.watch(&node, Duration::from_secs(3600)).unwrap();
        let of_thread = Arc::downgrade(&watch.watcher);
        drop(watch);
        assert!(of_thread.upgrade().is_none());
    }
}

//! Delivers log messages through a bounded queue, so that node threads never wait for the reader.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use grapevine_cluster::Subscription;
use grapevine_cluster::support::{Published, Subscribers, hide_keys};
use log::{Level, LevelFilter, Metadata, Record};
use parking_lot::Mutex;

use crate::host::Task;

/// The maximum number of unread messages.
const LINES: usize = 1_024;
/// How long a flush waits for standard error, and how often it checks.
const FLUSH_TIME: Duration = Duration::from_secs(1);
const FLUSH_STEP: Duration = Duration::from_millis(1);

static READERS: LazyLock<Arc<Mutex<Subscribers<LogLine>>>> = LazyLock::new(Arc::default);
/// The process that the reader belongs to. A forked child must not wake it, because the child may
/// have reused its descriptor.
static OWNER: AtomicU32 = AtomicU32::new(0);
/// Whether that reader is [`print_log`].
static IS_PRINTING: AtomicBool = AtomicBool::new(false);
/// The number of the latest message, and of the latest one that a flush needn't wait for.
static LOGGED: AtomicUsize = AtomicUsize::new(0);
static FLUSHED: AtomicUsize = AtomicUsize::new(0);

/// A log message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogLine {
    /// The severity.
    pub level: Level,
    /// The subject, such as `grapevine::detector`.
    pub target: String,
    /// The text, without control characters.
    pub text: String,
    number: usize,
}

impl Published for LogLine {
    type Filter = ();

    fn passes(&self, (): &()) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        false
    }

    fn missed(count: u64) -> Self {
        let text = format!("dropped {count} log messages, because they were not read");
        LogLine { level: Level::Warn, target: "grapevine".to_owned(), text, number: 0 }
    }

    fn bytes(&self) -> usize {
        self.text.len()
    }
}

/// Subscribes to the messages that this process logs from now on, up to `level`, and closes any
/// earlier subscription. Once 1,024 messages are queued, the oldest are dropped.
///
/// The subscription receives nothing if the process has already installed another logger for the
/// `log` crate.
pub fn take_log(level: LevelFilter) -> Subscription<LogLine> {
    let _ = log::set_logger(&Logger);
    log::set_max_level(level);
    IS_PRINTING.store(false, Ordering::SeqCst);
    let previous = std::mem::take(&mut *READERS.lock());
    if !is_owner() {
        std::mem::forget(previous);
    }
    OWNER.store(std::process::id(), Ordering::SeqCst);
    Subscribers::subscribe(&READERS, (), LINES)
}

/// [Takes the log](take_log), and writes its warnings to standard error on a new thread.
///
/// # Errors
/// Fails if the thread can't be started.
pub fn print_log() -> io::Result<()> {
    let lines = take_log(LevelFilter::Warn);
    FLUSHED.store(LOGGED.load(Ordering::SeqCst), Ordering::SeqCst);
    Task::start(move || {
        for line in lines.iter() {
            // Use a single write to avoid interleaving with the application's output.
            let _ = io::stderr().write_all(format!("grapevine: {}\n", line.text).as_bytes());
            FLUSHED.fetch_max(line.number, Ordering::SeqCst);
        }
    })?;
    IS_PRINTING.store(true, Ordering::SeqCst);
    Ok(())
}

/// Waits until [`print_log`] has written the messages so far, because the process may be about to
/// exit. If standard error is blocked, this gives up on them after a second.
pub fn flush_log() {
    if !is_owner() || !IS_PRINTING.load(Ordering::SeqCst) {
        return;
    }
    let latest = LOGGED.load(Ordering::SeqCst);
    let begun = Instant::now();
    while FLUSHED.load(Ordering::SeqCst) < latest && begun.elapsed() < FLUSH_TIME {
        std::thread::sleep(FLUSH_STEP);
    }
    FLUSHED.fetch_max(latest, Ordering::SeqCst);
}

fn is_owner() -> bool {
    OWNER.load(Ordering::SeqCst) == std::process::id()
}

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        if !is_owner() {
            return;
        }
        // Messages may contain text from other members.
        let text = hide_keys(&record.args().to_string()).replace(char::is_control, " ");
        let target = record.target().to_owned();
        let mut readers = READERS.lock();
        let number = LOGGED.fetch_add(1, Ordering::SeqCst).wrapping_add(1);
        readers.publish(&LogLine { level: record.level(), target, text, number });
    }

    fn flush(&self) {}
}

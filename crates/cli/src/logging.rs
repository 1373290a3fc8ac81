//! Standard error. In the agent and in commands that run as services, a dedicated thread writes it,
//! so that a stalled reader delays only the log.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use env_logger::{Builder, Target};
use grapevine_cluster::support::hide_keys;
use log::{Level, LevelFilter, Metadata, Record};

use crate::plain::printable;

/// How many log messages can be queued. Any more are dropped and counted.
const WAITING: usize = 1_024;

/// How long an exiting process waits for its log to be written.
const FLUSH_TIME: Duration = Duration::from_secs(1);

/// The queue of the thread that writes, if there is one.
static QUEUE: OnceLock<Lines> = OnceLock::new();

/// The agent's logger. Other commands do not set it.
static LOGGER: OnceLock<Logger> = OnceLock::new();

enum Message {
    Line(Vec<u8>),
    /// Dropped when everything before it is written.
    Flush(#[allow(dead_code)] Sender<()>),
}

/// Passes lines to the thread that writes them.
#[derive(Clone)]
struct Lines {
    waiting: Sender<Message>,
    dropped: Arc<AtomicU64>,
}

/// Formats and filters records. `set_filter` replaces the filter.
struct Logger {
    lines: Lines,
    current: RwLock<env_logger::Logger>,
}

/// Creates a logger configured by `RUST_LOG`.
pub fn of_environment(default_level: &str) -> Builder {
    let filters = std::env::var("RUST_LOG").ok().filter(|filters| !filters.trim().is_empty());
    let mut builder = Builder::new();
    // Filters that were meant for another program, such as `myapp=debug`, must not hide warnings.
    builder.filter_level(LevelFilter::Warn);
    builder.parse_filters(filters.as_deref().unwrap_or(default_level));
    builder
}

/// Sends the log to standard error through a thread.
pub fn start() -> io::Result<()> {
    let lines = start_thread()?.clone();
    let current = RwLock::new(lines.logger(None));
    log::set_logger(LOGGER.get_or_init(|| Logger { lines, current })).map_err(io::Error::other)?;
    set_filter(None);
    Ok(())
}

/// Keeps [`note`] from blocking from now on. Call [`flush`] before exiting.
pub fn queue_notes() -> io::Result<()> {
    start_thread().map(drop)
}

/// Prints a message on standard error. A command keeps working if that is closed.
pub fn note(text: &str) {
    let line = format!("grapevine: {}\n", printable(&hide_keys(text)));
    match QUEUE.get() {
        Some(lines) => lines.push(line),
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits briefly for all queued messages to be written, and returns whether they were.
pub fn flush() -> bool {
    let Some(lines) = QUEUE.get() else { return true };
    let (written, is_written) = bounded(0);
    lines.waiting.send_timeout(Message::Flush(written), FLUSH_TIME).is_ok()
        && is_written.recv_timeout(FLUSH_TIME).is_err_and(|error| error.is_disconnected())
}

/// Sets the log filter of a running agent. `None` returns to `RUST_LOG`, with the default `info`.
pub fn set_filter(filter: Option<&str>) {
    let Some(logger) = LOGGER.get() else { return };
    let current = logger.lines.logger(filter);
    log::set_max_level(current.filter());
    *logger.current.write().unwrap_or_else(PoisonError::into_inner) = current;
}

fn start_thread() -> io::Result<&'static Lines> {
    let (waiting, received) = bounded(WAITING);
    let lines = Lines { waiting, dropped: Arc::default() };
    let dropped = lines.dropped.clone();
    thread::Builder::new().name("log".to_owned()).spawn(move || write(&received, &dropped))?;
    Ok(QUEUE.get_or_init(|| lines))
}

fn write(lines: &Receiver<Message>, dropped: &AtomicU64) {
    // Errors are ignored, because this is where they would be reported.
    for message in lines {
        let Message::Line(line) = message else { continue };
        let _ = io::stderr().write_all(&line);
        match dropped.swap(0, Ordering::Relaxed) {
            0 => {}
            count => drop(writeln!(
                io::stderr(),
                "dropped {count} log messages, because standard error was not read"
            )),
        }
    }
}

/// Whether standard error goes to systemd's journal. The variable alone may have been inherited.
fn is_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|it| stream == format!("{}:{}", it.st_dev, it.st_ino))
}

fn priority(level: Level) -> u8 {
    match level {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    }
}

impl log::Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.current.read().unwrap_or_else(PoisonError::into_inner).enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        self.current.read().unwrap_or_else(PoisonError::into_inner).log(record);
    }

    fn flush(&self) {}
}

impl Lines {
    fn push(&self, line: String) {
        if self.waiting.try_send(Message::Line(line.into())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn logger(&self, filter: Option<&str>) -> env_logger::Logger {
        let mut builder = match filter {
            Some(filter) => {
                let mut builder = Builder::new();
                builder.filter_level(LevelFilter::Info).parse_filters(filter);
                builder
            }
            None => of_environment("info"),
        };
        // Most of what the log explains happens within a second.
        builder.format_timestamp_millis();
        if is_journal() {
            // The journal adds the time, and takes the priority from this prefix (sd-daemon(3)).
            builder.format(|out, record| {
                writeln!(out, "<{}>{}", priority(record.level()), record.args())
            });
        }
        builder.target(Target::Pipe(Box::new(self.clone()))).build()
    }
}

impl Write for Lines {
    /// Each call is one whole line. It may contain text from other members.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = printable(&hide_keys(String::from_utf8_lossy(line).trim_end())) + "\n";
        self.push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

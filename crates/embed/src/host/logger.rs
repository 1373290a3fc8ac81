//! Delivers log messages through a bounded queue, so that node threads never wait for the reader.

use std::sync::{Arc, LazyLock};

use grapevine::Subscription;
use grapevine::support::{Published, Subscribers, hide_keys};
use log::{Level, LevelFilter, Metadata, Record};
use parking_lot::Mutex;

/// The maximum number of unread messages.
const LINES: usize = 1_024;

static READERS: LazyLock<Arc<Mutex<Subscribers<LogLine>>>> = LazyLock::new(Arc::default);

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
        LogLine { level: Level::Warn, target: "grapevine".to_owned(), text }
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
    READERS.lock().end_all();
    Subscribers::subscribe(&READERS, (), LINES)
}

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        // Messages may contain text from other members.
        let text = hide_keys(&record.args().to_string()).replace(char::is_control, " ");
        let target = record.target().to_owned();
        READERS.lock().publish(&LogLine { level: record.level(), target, text });
    }

    fn flush(&self) {}
}

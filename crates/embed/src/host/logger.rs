//! The log as a bounded queue, so that no thread of a node waits for its reader.

use std::sync::{Arc, LazyLock};

use grapevine::Subscription;
use grapevine::support::{Published, Subscribers};
use log::{Level, LevelFilter, Metadata, Record};
use parking_lot::Mutex;

/// The maximum number of lines that wait to be read.
const LINES: usize = 1_024;

static READERS: LazyLock<Arc<Mutex<Subscribers<LogLine>>>> = LazyLock::new(Arc::default);

/// A line of the log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogLine {
    /// The level.
    pub level: Level,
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
        let text = format!("dropped {count} log lines, because they were not read");
        LogLine { level: Level::Warn, text }
    }
}

/// Returns the lines that this process logs from now on, up to `level`. The result of an earlier
/// call ends. Up to 1,024 lines wait, and then the oldest are dropped.
///
/// It gets no lines if the process has another logger for the crate `log`.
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
        // Lines may quote other members.
        let text = record.args().to_string().replace(char::is_control, " ");
        READERS.lock().publish(&LogLine { level: record.level(), text });
    }

    fn flush(&self) {}
}

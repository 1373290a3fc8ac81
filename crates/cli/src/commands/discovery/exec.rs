//! `watch --exec` and `shared watch --exec`, which run a command with the whole live view.
//!
//! One thread reads the view and runs the command in turn, so runs never overlap, and all changes
//! during a run are coalesced into one more run.

use std::io;
use std::process::ExitStatus;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::args::{ControlArgs, ExecLimit};
use crate::client::Client;
use crate::commands::discovery::{Control, Status, Stop, TICK, verdict};
use crate::commands::note;
use crate::failure::Failure;
use crate::shell::{self, FINISH_TIME, Groups, Started};

/// A burst of changes is over after this much silence.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How long a stream of changes can delay a run.
const MAX_BURST_TIME: Duration = Duration::from_secs(1);
/// The pause after a failed run. It doubles with each further failure, up to the maximum.
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The entries that the command receives: the members' keys, or the shared keys.
pub trait View {
    /// Requests the events about the entries on a new connection.
    fn subscribe(&mut self, events: &mut Client, prefix: &str) -> Result<(), Failure>;

    /// Records one of those events.
    fn observe(&mut self, event: &Value);

    /// Whether a refresh is due without any event.
    fn needs_refresh(&self, now: Instant) -> bool;

    /// Reads all entries again, unless the agent can't be trusted to have them.
    fn refresh(&mut self, requests: &mut Client, prefix: &str) -> Result<Refresh, Failure>;

    /// The entries as one line of JSON, or `None` before the first refresh. The command runs
    /// whenever this text changes.
    fn json(&self) -> Option<&str>;
}

/// The outcome of [`View::refresh`].
pub enum Refresh {
    Done,
    /// The view is unchanged, because the agent is in this state.
    Unready(String),
}

/// Runs until a signal arrives.
pub fn run(
    view: impl View,
    prefix: &str,
    command: &str,
    limit: &ExecLimit,
    agent: &ControlArgs,
) -> Result<(), Failure> {
    let limit = limit.exec_timeout;
    shell::check_time("--exec-timeout", limit)?;
    let stop = Stop::on_signal()?;
    let mut follower = Follower {
        prefix,
        control: Control(agent.control.clone()),
        connection: None,
        view,
        status: Status::default(),
    };
    let groups = Groups::default();
    let mut schedule = Schedule::default();
    loop {
        follower.advance();
        if stop.is_requested() {
            return Ok(());
        }
        let Some(input) = follower.view.json().filter(|input| schedule.is_due(input)) else {
            continue;
        };
        let input = &input.to_owned();
        let started = groups.start(shell::command(command, follower.control.path()), input);
        let ended = started.and_then(|started| wait(&started, limit, &stop, &mut follower));
        if stop.is_requested() {
            return Ok(());
        }
        match verdict(ended, limit) {
            Ok(()) => schedule.succeeded(input),
            Err(why) => {
                let backoff = schedule.failed(input);
                note(&format!("the command failed: {why}; retrying in {backoff:?}"));
            }
        }
    }
}

/// Waits for a command. After a signal it gets a little more time, because a configuration that is
/// half applied is worse than a late exit. Returns `None` if the time is up.
fn wait(
    started: &Started,
    limit: Duration,
    stop: &Stop,
    follower: &mut Follower<'_, impl View>,
) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if stop.is_requested() || left <= TICK {
            return started.wait(left.min(FINISH_TIME));
        }
        if let Some(status) = started.wait(TICK)? {
            return Ok(Some(status));
        }
        follower.keep_up();
    }
}

/// Keeps the view up to date, across restarts of the agent.
struct Follower<'a, V> {
    prefix: &'a str,
    control: Control,
    connection: Option<Connection>,
    view: V,
    status: Status,
}

struct Connection {
    requests: Client,
    /// A subscription. Its events only say when to read the view again and why an entry is gone,
    /// because a stream that is cut off halfway would leave a view that never existed.
    events: Client,
    is_outdated: bool,
}

impl<V: View> Follower<'_, V> {
    /// Waits about one tick for changes, and applies them.
    fn advance(&mut self) {
        if let Err(failure) = self.try_advance() {
            self.connection = None;
            self.status.report_retry(&failure);
            thread::sleep(TICK);
        }
    }

    /// Reads the events that have arrived during a run, so that the agent doesn't drop any.
    fn keep_up(&mut self) {
        self.connection.take_if(|connection| {
            connection.read_events(&mut self.view, Duration::ZERO, TICK).is_err()
        });
    }

    fn try_advance(&mut self) -> Result<(), Failure> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(Connection::open(&mut self.control, &mut self.view, self.prefix)?),
        };
        connection.read_events(&mut self.view, QUIET_TIME, MAX_BURST_TIME)?;
        if !connection.is_outdated && !self.view.needs_refresh(Instant::now()) {
            return Ok(());
        }
        match self.view.refresh(&mut connection.requests, self.prefix)? {
            Refresh::Done => {
                connection.is_outdated = false;
                self.status.report(&format!("watching all keys that start with `{}`", self.prefix));
            }
            Refresh::Unready(state) => {
                self.status.report(&format!("waiting for the agent, which is {state}"))
            }
        }
        Ok(())
    }
}

impl Connection {
    fn open(
        control: &mut Control,
        view: &mut impl View,
        prefix: &str,
    ) -> Result<Connection, Failure> {
        let requests = control.connect()?;
        let mut events = control.connect()?;
        view.subscribe(&mut events, prefix)?;
        Ok(Connection { requests, events, is_outdated: true })
    }

    /// Reads events until none has arrived for `quiet`, or until `limit` has passed.
    fn read_events(
        &mut self,
        view: &mut impl View,
        quiet: Duration,
        limit: Duration,
    ) -> Result<(), Failure> {
        let start = Instant::now();
        while start.elapsed() < limit
            && let Some(event) = self.events.line_within(quiet)?
        {
            view.observe(&Value::Object(event));
            self.is_outdated = true;
        }
        Ok(())
    }
}

/// Decides when the command runs.
#[derive(Default)]
struct Schedule {
    /// The input of the latest run.
    input: String,
    /// When to repeat that run, if it has failed.
    retry_at: Option<Instant>,
    backoff: Duration,
}

impl Schedule {
    /// A failed run may have applied a part of its input, so the view from before it is a change
    /// like any other.
    fn is_due(&self, input: &str) -> bool {
        input != self.input || self.retry_at.is_some_and(|time| time <= Instant::now())
    }

    fn succeeded(&mut self, input: &str) {
        *self = Schedule { input: input.to_owned(), ..Schedule::default() };
    }

    /// Returns the time until the retry.
    fn failed(&mut self, input: &str) -> Duration {
        self.input = input.to_owned();
        self.backoff = (self.backoff * 2).clamp(FIRST_BACKOFF, MAX_BACKOFF);
        self.retry_at = Some(Instant::now() + self.backoff);
        self.backoff
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_limit_and_ends_with_a_success() {
        let mut schedule = Schedule::default();
        let backoffs: Vec<Duration> = (0..10).map(|_| schedule.failed("a")).collect();
        assert_eq!(backoffs[..2], [FIRST_BACKOFF, FIRST_BACKOFF * 2]);
        assert_eq!(backoffs[9], MAX_BACKOFF);
        assert!(!schedule.is_due("a"));
        assert!(schedule.is_due("b"), "a new view doesn't wait for the backoff");
        schedule.succeeded("b");
        assert!(!schedule.is_due("b"));
        assert_eq!(schedule.failed("c"), FIRST_BACKOFF);
        assert!(schedule.is_due("b"), "the failed run may have undone the successful one");
    }
}

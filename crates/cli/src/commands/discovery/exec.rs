//! `watch --exec` and `shared watch --exec`, which run a command with the whole live view.
//!
//! Runs never overlap, and all changes during a run are coalesced into one more run.

use std::time::{Duration, Instant};

use crate::args::WatchArgs;
use crate::client::Client;
use crate::commands::discovery::{Run, Stop, verdict};
use crate::commands::link::{Link, RETRY_PAUSE, earliest};
use crate::commands::note;
use crate::commands::scope::Scope;
use crate::failure::Failure;
use crate::json_text::Object;
use crate::shell::{self, FINISH_TIME};

/// A burst of changes is over after this much silence.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How long a stream of changes can delay a run.
const MAX_BURST_TIME: Duration = Duration::from_secs(1);
/// The pause after a failed run. It doubles with each further failure, up to the maximum.
const FIRST_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The entries that the command receives: the members' keys, or the shared keys.
pub trait View {
    const SCOPE: Scope;

    /// Requests the events about the entries on a new connection.
    fn subscribe(&mut self, events: &mut Client, prefix: &str) -> Result<(), Failure>;

    /// Records one of those events, and says whether it may have changed the view.
    fn observe(&mut self, event: &Object) -> Effect;

    /// When to refresh again even if no event arrives.
    fn next_refresh(&self, now: Instant) -> Option<Instant>;

    /// Reads all entries again, unless the agent can't be trusted to have them.
    fn refresh(&mut self, requests: &mut Client, prefix: &str) -> Result<Refresh, Failure>;

    /// The entries as one line of JSON, or `None` before the first refresh. The command runs
    /// whenever this text changes.
    fn json(&self) -> Option<&str>;
}

/// The outcome of [`View::observe`].
#[derive(Debug, PartialEq)]
pub enum Effect {
    None,
    MayHaveChanged,
}

/// The outcome of [`View::refresh`].
pub enum Refresh {
    Done,
    /// The view is unchanged, because the agent is in this state.
    Unready(String),
}

/// Runs until a signal arrives.
pub fn run(view: impl View, command: &str, args: &WatchArgs) -> Result<(), Failure> {
    let timeout = args.exec_timeout;
    shell::check_time("--exec-timeout", timeout)?;
    let link = Link::new(args.client.agent.control.clone())?;
    let stop = Stop::on_signal(&link)?;
    let mut follower = Follower {
        prefix: &args.prefix,
        link,
        requests: None,
        view,
        burst: None,
        refresh_at: None,
    };
    let mut schedule = Schedule::default();
    while !stop.is_requested() {
        follower.refresh_if_due();
        let Some(input) = follower.view.json().filter(|input| schedule.is_due(input)) else {
            let deadline = earliest([follower.next_refresh(), schedule.retry_at]);
            follower.wait(deadline)?;
            continue;
        };
        let input = input.to_owned();
        let run = start(command, input.clone(), timeout, &follower.link);
        match finish(&run, &stop, &mut follower)? {
            Some(Ok(())) => schedule.succeeded(&input),
            Some(Err(why)) => {
                let backoff = schedule.failed(&input);
                note(&format!("the command failed: {why}; retrying in {backoff:?}"));
            }
            None => break,
        }
    }
    Ok(())
}

fn start(command: &str, input: String, timeout: Duration, link: &Link) -> Run {
    let command = shell::command(command, link.control());
    Run::start(link, move |groups| {
        verdict(groups.start(command, &input).and_then(|started| started.wait(timeout)), timeout)
    })
}

/// Waits for a run, and keeps reading events so that the agent doesn't drop any. Returns `None`
/// after a signal.
fn finish(
    run: &Run,
    stop: &Stop,
    follower: &mut Follower<'_, impl View>,
) -> Result<Option<Result<(), String>>, Failure> {
    while !stop.is_requested() {
        if let Some(result) = run.result(Duration::ZERO) {
            return Ok(Some(result));
        }
        follower.wait(None)?;
    }
    // A configuration that is half applied is worse than a late exit.
    run.result(FINISH_TIME);
    Ok(None)
}

/// Keeps the view up to date, across restarts of the agent.
struct Follower<'a, V> {
    prefix: &'a str,
    /// A subscription. Its events only say when to read the view again and why an entry is gone,
    /// because a stream that is cut off halfway would leave a view that never existed.
    link: Link,
    /// The connection for reading the view, which is replaced along with the link's.
    requests: Option<Client>,
    view: V,
    /// When the first event since the last refresh arrived.
    burst: Option<Instant>,
    refresh_at: Option<Instant>,
}

impl<V: View> Follower<'_, V> {
    /// Reconnects, or waits for one event.
    fn wait(&mut self, deadline: Option<Instant>) -> Result<(), Failure> {
        let is_new = self.link.connect(|events| {
            self.requests = Some(Client::connect(Some(events.path()))?);
            self.view.subscribe(events, self.prefix)
        })?;
        if !is_new {
            let Some(event) = self.link.wait(deadline) else { return Ok(()) };
            if self.view.observe(&event) == Effect::None {
                return Ok(());
            }
        }
        let now = Instant::now();
        let burst_end = *self.burst.get_or_insert(now) + MAX_BURST_TIME;
        self.refresh_at = Some(burst_end.min(now + QUIET_TIME));
        Ok(())
    }

    /// The view is frozen while there is no agent.
    fn next_refresh(&mut self) -> Option<Instant> {
        self.link.client().and(self.refresh_at)
    }

    fn refresh_if_due(&mut self) {
        let is_due = self.next_refresh().is_some_and(|time| time <= Instant::now());
        let Some(requests) = self.requests.as_mut().filter(|_| is_due) else { return };
        self.burst = None;
        let is_first = self.view.json().is_none();
        match self.view.refresh(requests, self.prefix) {
            Ok(Refresh::Done) => {
                self.refresh_at = self.view.next_refresh(Instant::now());
                self.link.report(&match self.prefix {
                    "" => "watching all keys".to_owned(),
                    prefix => format!("watching all keys that start with `{prefix}`"),
                });
                if is_first {
                    V::SCOPE.explain_empty_watch(requests, self.prefix);
                }
            }
            Ok(Refresh::Unready(state)) => {
                self.refresh_at = Some(Instant::now() + RETRY_PAUSE);
                self.link.report(&format!("waiting for the agent, which is {state}"));
            }
            Err(failure) => self.link.retry_after(&failure),
        }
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

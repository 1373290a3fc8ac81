//! `announce` and `watch --exec`: commands that run as services, and outlive their agent.

pub mod announce;
pub mod exec;
pub mod shared_view;
pub mod view;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::client::Client;
use crate::commands::note;
use crate::failure::Failure;
use crate::shell::{FINISH_TIME, is_ignored};

/// How often to retry the agent and check for signals.
const TICK: Duration = Duration::from_millis(100);
/// How long after a signal the process exits, even if the agent doesn't respond.
const STOP_TIME: Duration = FINISH_TIME.saturating_add(Duration::from_secs(1));

/// Whether SIGINT, SIGTERM or SIGHUP has arrived.
struct Stop(Arc<AtomicBool>);

impl Stop {
    fn on_signal() -> Result<Stop, Failure> {
        let failed = |error| Failure::Failed(format!("cannot handle signals: {error}"));
        // `nohup` makes a process ignore SIGHUP.
        let hangup = (!is_ignored(SIGHUP)).then_some(SIGHUP);
        let mut signals =
            Signals::new([SIGINT, SIGTERM].into_iter().chain(hangup)).map_err(failed)?;
        let flag = Arc::new(AtomicBool::new(false));
        let stop = Stop(flag.clone());
        let wait = move || {
            signals.forever().next();
            flag.store(true, Ordering::SeqCst);
            thread::sleep(STOP_TIME);
            note("stopping without an answer from the agent; check whether it is suspended");
            std::process::exit(0);
        };
        thread::Builder::new().name("signals".to_owned()).spawn(wait).map_err(failed)?;
        Ok(stop)
    }

    fn is_requested(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// The control socket of an agent that may not be running.
struct Control(Option<PathBuf>);

impl Control {
    /// Connects to the agent. After the first success it always uses the same socket, because
    /// another default socket may belong to another cluster.
    fn connect(&mut self) -> Result<Client, Failure> {
        let client = Client::connect(self.path())?;
        self.0 = Some(client.path().to_owned());
        Ok(client)
    }

    fn path(&self) -> Option<&Path> {
        self.0.as_deref()
    }
}

/// Reports a state on standard error whenever it changes.
#[derive(Default)]
struct Status(String);

impl Status {
    fn report(&mut self, text: &str) {
        if self.0 != text {
            note(text);
            self.0 = text.to_owned();
        }
    }

    fn report_retry(&mut self, failure: &Failure) {
        if let Failure::Failed(problem) | Failure::Usage(problem) = failure {
            self.report(&format!("waiting for the agent: {problem}"));
        }
    }
}

/// Explains why a shell command failed, given the result of waiting for it.
fn verdict(ended: io::Result<Option<ExitStatus>>, limit: Duration) -> Result<(), String> {
    match ended {
        Ok(Some(status)) if status.success() => Ok(()),
        Ok(Some(status)) => Err(format!("it ended with {status}")),
        Ok(None) => Err(format!("it took longer than {limit:?} and was killed")),
        Err(error) => Err(format!("it could not be run: {error}")),
    }
}

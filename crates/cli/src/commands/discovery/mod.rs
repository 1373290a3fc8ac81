//! `announce` and `watch --exec`: commands that run as services, and outlive their agent.

pub mod announce;
mod check;
pub mod exec;
pub mod shared_view;
pub mod view;

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::commands::link::Link;
use crate::commands::note;
use crate::failure::Failure;
use crate::logging;
use crate::shell::{FINISH_TIME, Groups, is_ignored};

/// How long after a signal the process exits, even if the agent doesn't respond.
const STOP_TIME: Duration = FINISH_TIME.saturating_add(Duration::from_secs(1));

/// Whether SIGINT, SIGTERM or SIGHUP has arrived.
struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Handles the signals, and wakes the link when one arrives.
    fn on_signal(link: &Link) -> Result<Stop, Failure> {
        let failed = |error| Failure::Failed(format!("cannot handle signals: {error}"));
        // A signal no longer ends a process that is stuck writing to standard error.
        logging::queue_notes().map_err(failed)?;
        // `nohup` makes a process ignore SIGHUP.
        let hangup = (!is_ignored(SIGHUP)).then_some(SIGHUP);
        let mut signals =
            Signals::new([SIGINT, SIGTERM].into_iter().chain(hangup)).map_err(failed)?;
        let flag = Arc::new(AtomicBool::new(false));
        let stop = Stop(flag.clone());
        let waker = link.waker();
        let wait = move || {
            signals.forever().next();
            flag.store(true, Ordering::SeqCst);
            waker.wake();
            thread::sleep(STOP_TIME);
            note("stopping without an answer from the agent; check whether it is suspended");
            logging::flush();
            std::process::exit(0);
        };
        thread::Builder::new().name("signals".to_owned()).spawn(wait).map_err(failed)?;
        Ok(stop)
    }

    fn is_requested(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// A shell command that another thread waits for, so that the link stays attended. Dropping this
/// kills the command if it is still running.
struct Run {
    groups: Groups,
    result: Receiver<Result<(), String>>,
}

impl Run {
    /// Calls `run` on a new thread, and wakes the link when it returns.
    fn start(link: &Link, run: impl FnOnce(&Groups) -> Result<(), String> + Send + 'static) -> Run {
        let (sender, result) = bounded(1);
        let waker = link.waker();
        let finish = move |result| {
            let _ = sender.send(result);
            waker.wake();
        };
        let groups = Groups::default();
        let spawned = thread::Builder::new().name("command".to_owned()).spawn({
            let groups = groups.clone();
            let finish = finish.clone();
            move || finish(run(&groups))
        });
        if let Err(error) = spawned {
            finish(Err(format!("it could not be run: {error}")));
        }
        Run { groups, result }
    }

    /// Returns `None` if the command doesn't end within the timeout.
    fn result(&self, timeout: Duration) -> Option<Result<(), String>> {
        self.result.recv_timeout(timeout).ok()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.groups.kill_all();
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

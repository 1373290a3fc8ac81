//! The health check of `grapevine announce`.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::args::AnnounceArgs;
use crate::commands::discovery::{Run, verdict};
use crate::commands::link::Link;
use crate::commands::note;
use crate::failure::Failure;
use crate::output::{Output, Stopped};
use crate::shell::{self, Groups};

/// The `--check` command. Dropping this kills any run in progress.
pub struct Check {
    command: String,
    interval: Duration,
    timeout: Duration,
    max_failures: u32,
    /// The number of runs in a row that have failed.
    failures: u32,
    running: Option<Run>,
    next_start: Instant,
    health: Health,
}

#[derive(PartialEq)]
pub enum Health {
    /// The first run hasn't finished.
    Unknown,
    Passing,
    Failing(String),
}

impl Check {
    /// Returns `None` if no check was requested.
    pub fn new(args: &AnnounceArgs) -> Result<Option<Check>, Failure> {
        shell::check_time("--check-interval", args.check_interval)?;
        shell::check_time("--check-timeout", args.check_timeout)?;
        Ok(args.check.clone().map(|command| Check {
            command,
            interval: args.check_interval,
            timeout: args.check_timeout,
            max_failures: args.check_failures,
            failures: 0,
            running: None,
            next_start: Instant::now(),
            health: Health::Unknown,
        }))
    }

    /// Collects the result of a run that has ended, and starts the next run if it is due.
    pub fn advance(&mut self, link: &Link) -> &Health {
        if let Some(result) = self.running.as_ref().and_then(|run| run.result(Duration::ZERO)) {
            self.running = None;
            self.next_start = Instant::now() + self.interval;
            self.record(result);
        }
        if self.deadline().is_some_and(|time| time <= Instant::now()) {
            let command = shell::command(&self.command, link.control());
            let timeout = self.timeout;
            self.running = Some(Run::start(link, move |groups| run(groups, command, timeout)));
        }
        &self.health
    }

    /// When the next run starts. A run in progress wakes the link when it ends.
    pub fn deadline(&self) -> Option<Instant> {
        self.running.is_none().then_some(self.next_start)
    }

    fn record(&mut self, result: Result<(), String>) {
        let Err(why) = result else {
            self.failures = 0;
            self.health = Health::Passing;
            return;
        };
        self.failures = self.failures.saturating_add(1);
        if self.health == Health::Passing && self.failures < self.max_failures {
            note(&format!("the check failed ({} of {}): {why}", self.failures, self.max_failures));
        } else {
            self.health = Health::Failing(why);
        }
    }
}

/// Runs the check once. An error includes what it printed.
fn run(groups: &Groups, mut command: Command, timeout: Duration) -> Result<(), String> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut output = Output::for_log();
    let deadline = Instant::now() + timeout;
    let ended =
        groups.start(command, "").and_then(|started| match output.collect(&started, deadline)? {
            Stopped::Ended(status) => {
                // Its background processes would pile up.
                started.kill();
                Ok(Some(status))
            }
            Stopped::TooLate | Stopped::TooMuch => started.ended(),
        });
    verdict(ended, timeout).map_err(|why| why + &output.summary())
}

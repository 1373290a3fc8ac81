//! `--serve`: commands that answer calls.

mod jobs;

use std::collections::{BTreeSet, HashMap};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::Error;
use grapevine_service::log_limited;
use grapevine_service::logging::SLOW;
use grapevine_service::{self as service, Context, Pattern, PendingCall, Service};
use log::Level;
use parking_lot::Mutex;
use serde_json::json;
use serde_json::value::RawValue;

use crate::agent::serve::jobs::{Job, JobHandle, Jobs};
use crate::args::AgentArgs;
use crate::failure::Failure;
use crate::output::{self, Output, Stopped};
use crate::shell::{self, Groups};

/// The commands, with the patterns that they answer.
#[derive(Clone)]
pub struct Commands {
    commands: Vec<(Pattern, String)>,
    /// How many commands may run concurrently for each pattern.
    jobs: usize,
    runner: Arc<Runner>,
}

/// A command that is answering a call.
#[derive(Clone)]
pub struct Running {
    pub context: Context,
    pub job: JobHandle,
}

/// The state that all commands share.
struct Runner {
    control: Option<PathBuf>,
    limit: Duration,
    /// Keyed by call ID, which a command passes as `for_call` when it makes nested calls.
    running: Mutex<HashMap<u64, Running>>,
    groups: Groups,
}

impl Commands {
    pub fn new(
        args: &AgentArgs,
        control: Option<PathBuf>,
        groups: Groups,
    ) -> Result<Commands, Failure> {
        shell::check("--serve-jobs", args.serve_jobs, "--serve-timeout", args.serve_timeout)?;
        let mut commands: Vec<(Pattern, String)> = Vec::new();
        let mut patterns = BTreeSet::new();
        for text in args.serve.iter().filter(|text| !text.trim().is_empty()) {
            let (pattern, command) = split(text)?;
            if !patterns.insert(pattern.clone()) {
                return Err(Failure::Usage(format!(
                    "--serve {pattern}=…: the pattern is repeated; remove one of them"
                )));
            }
            commands.push((pattern, command.to_owned()));
        }
        let runner =
            Runner { control, limit: args.serve_timeout, running: Mutex::default(), groups };
        Ok(Commands { commands, jobs: args.serve_jobs, runner: Arc::new(runner) })
    }

    pub fn offer(&self, service: &Service) -> Result<(), Error> {
        for (pattern, command) in &self.commands {
            let runner = self.runner.clone();
            let command = command.clone();
            // Each pattern has its own jobs, so that a hanging command doesn't block other
            // patterns.
            let jobs = Jobs::new(self.jobs);
            service.add_gated(
                pattern,
                grapevine_service::Stance::Ordinary,
                move |call| wait_for_job(&jobs, call),
                move |job, message: Box<RawValue>| runner.answer(&job, &command, &message),
            )?;
        }
        Ok(())
    }

    /// Returns the command that is answering the call with this ID.
    pub fn running(&self, id: u64) -> Option<Running> {
        self.runner.running.lock().get(&id).cloned()
    }

    /// Kills the running commands and prevents new ones. Returns how many were killed.
    pub fn kill(&self) -> usize {
        self.runner.groups.kill_all()
    }
}

/// Splits `PATTERN=COMMAND` at the first `=` that has a valid pattern before it.
pub fn split(text: &str) -> Result<(Pattern, &str), Failure> {
    let mut problem = None;
    for (at, _) in text.match_indices('=') {
        match Pattern::from_typed(&text[..at]) {
            Ok(pattern) if !text[at + 1..].trim().is_empty() => {
                return Ok((pattern, &text[at + 1..]));
            }
            Ok(_) => {
                return Err(Failure::Usage(format!(
                    "--serve {text}: there is no command after the `=`"
                )));
            }
            Err(error) => drop(problem.get_or_insert(error)),
        }
    }
    Err(Failure::Usage(match problem {
        Some(problem) => format!("--serve {text}: {problem}"),
        None => format!(
            "--serve {text}: missing `=`; write PATTERN=COMMAND, like --serve \
             'role:api,cmd:add=./add'"
        ),
    }))
}

impl Runner {
    /// Runs a command for a call. The result is what the command printed.
    fn answer(
        &self,
        job: &Job,
        command: &str,
        message: &RawValue,
    ) -> Result<Box<RawValue>, service::Failure> {
        let context = Context::current()
            .ok_or_else(|| service::Failure::new("act_execute", "there is no call"))?;
        let running = Running { context: context.clone(), job: job.handle() };
        self.running.lock().insert(context.id(), running);
        let result = self.run(context.pattern(), command, message, context.id());
        self.running.lock().remove(&context.id());
        result
    }

    fn run(
        &self,
        pattern: &Pattern,
        command: &str,
        message: &RawValue,
        number: u64,
    ) -> Result<Box<RawValue>, service::Failure> {
        let mut command = shell::command_of_agent(command, self.control.as_deref());
        command
            .env("GRAPEVINE_PATTERN", pattern.to_string())
            .env("GRAPEVINE_CALL", number.to_string());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let not_run = |error: std::io::Error| {
            let text = format!("the command for {pattern} was not run: {error}");
            // Without a system error, the reason is that the agent is stopping.
            if error.raw_os_error().is_some() {
                log_limited!(Level::Warn, pattern, "{text}");
            }
            service::Failure::new("command_not_run", text).not_run()
        };
        let begun = Instant::now();
        let started = self.groups.start(command, &format!("{message}\n")).map_err(not_run)?;
        let mut output = Output::keeping(output::MAX_RESULT_BYTES);
        let stopped = output.collect(&started, begun + self.limit);
        if !matches!(stopped, Ok(Stopped::Ended(_))) {
            started.kill();
        }
        let stderr = output.stderr_text();
        log::trace!("the command for {pattern} ran for {:?}", begun.elapsed());
        let was_killed = !matches!(stopped, Ok(Stopped::Ended(_)));
        if let Ok(Stopped::TooLate) = stopped {
            log_limited!(
                Level::Warn,
                pattern,
                "killed the command for {pattern} after {:?} (--serve-timeout)",
                self.limit
            );
        } else if was_killed {
            log_limited!(
                Level::Warn,
                pattern,
                "killed the command for {pattern}, because its output was unreadable or longer \
                 than {} bytes",
                output::MAX_RESULT_BYTES
            );
        }
        let failure = |code, what: String| {
            // `what` may quote the result.
            log_limited!(
                Level::Debug,
                pattern,
                "the command for {pattern} failed with {code} after {:.1?}{stderr}",
                begun.elapsed()
            );
            service::Failure::new(code, format!("the command for {pattern} {what}{stderr}"))
        };
        let stopped = stopped.map_err(|error| {
            let what = format!("was killed, because its output could not be read: {error}");
            failure("result_not_read", what)
        });
        match stopped? {
            Stopped::Ended(status) if status.success() => output.result().map_err(|problem| {
                failure("bad_result", format!("did not print a result: {problem}"))
            }),
            Stopped::Ended(status) => {
                if matches!(status.code(), Some(126 | 127)) {
                    log_limited!(
                        Level::Warn,
                        pattern,
                        "the shell cannot find or run the command for {pattern} ({status})"
                    );
                }
                Err(failure("command_failed", format!("ended with {status}"))
                    .with_details(details(status)))
            }
            Stopped::TooLate => Err(failure(
                "command_timed_out",
                format!("took longer than {:?} and was killed", self.limit),
            )),
            Stopped::TooMuch => {
                let what =
                    format!("printed more than {} bytes and was killed", output::MAX_RESULT_BYTES);
                Err(failure("result_too_large", what))
            }
        }
    }
}

/// Spends up to half of the call's remaining time waiting for a job, which leaves the other
/// half for the command or for another provider.
fn wait_for_job(jobs: &Arc<Jobs>, call: &PendingCall<'_>) -> Result<Job, service::Failure> {
    let context = call.context;
    let begun = Instant::now();
    let patience = call.deadline.saturating_duration_since(begun) / 2;
    let job = jobs.take(patience, call);
    let waited = begun.elapsed();
    if waited >= (patience / 4).min(SLOW) {
        let pattern = context.pattern();
        log_limited!(
            Level::Debug,
            pattern,
            "a call for {pattern} waited {waited:.1?} for one of {} --serve-jobs, which counts \
                 as its handler's time",
            jobs.limit()
        );
    }
    if call.should_fail_over() {
        let text = "the agent is stopping, so the command was not run";
        return Err(service::Failure::new("withdrawn", text).not_run());
    }
    let Some(job) = job else {
        let text = format!(
            "{} commands are already running, and none finished within {patience:.0?} (half of \
                 the call's remaining time)",
            jobs.limit()
        );
        let pattern = context.pattern();
        let kind = if context.is_one_way() { "message" } else { "call" };
        log_limited!(
            Level::Warn,
            pattern,
            "refusing a {kind} for {pattern} at the limit of --serve-jobs: {text}"
        );
        return Err(service::Failure::new("overloaded", text).not_run());
    };
    if Instant::now() >= call.deadline {
        let text = "the call timed out before a command could be run";
        return Err(service::Failure::new("action_timeout", text).not_run());
    }
    Ok(job)
}

fn details(status: ExitStatus) -> serde_json::Value {
    match status.signal() {
        Some(signal) => json!({"signal": signal}),
        None => json!({"status": status.code()}),
    }
}

//! `grapevine announce`: holds a key while the process runs and its check passes.
//!
//! The key lasts as long as the connection that announced it, so this command keeps a connection
//! open while the check passes, and closes it otherwise.

use std::path::Path;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::args::AnnounceArgs;
use crate::client::{Client, refused};
use crate::commands::discovery::{Control, Status, Stop, TICK, verdict};
use crate::commands::values;
use crate::failure::Failure;
use crate::shell::{self, Groups, Started};

/// The `announce` errors that may go away by themselves.
const TEMPORARY: [&str; 4] = ["stopped", "overloaded", "too_many_connections", "map_full"];
/// How often to check whether the agent is a duplicate.
const NAME_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Runs until a signal arrives, or until the agent refuses the key for good.
pub fn run(args: AnnounceArgs) -> Result<(), Failure> {
    shell::check_time("--check-interval", args.check_interval)?;
    shell::check_time("--check-timeout", args.check_timeout)?;
    let mut check = args.check.as_ref().map(|command| Check::new(command, &args));
    let mut announcer = Announcer {
        value: values::read(args.value)?,
        key: args.key,
        control: Control(args.agent.control),
        client: None,
        name_check: None,
        status: Status::default(),
    };
    let stop = Stop::on_signal()?;
    while !stop.is_requested() {
        match check.as_ref().map_or(Some(&Ok(())), |check| check.result.as_ref()) {
            Some(Ok(())) => announcer.hold()?,
            Some(Err(why)) => announcer.withdraw(&format!("the check failed: {why}")),
            None => {}
        }
        match &mut check {
            Some(check) => check.advance(announcer.control.path()),
            None => thread::sleep(TICK),
        }
    }
    announcer.withdraw("this process is stopping");
    Ok(())
}

struct Announcer {
    key: String,
    value: Value,
    control: Control,
    /// The connection that holds the key.
    client: Option<Client>,
    /// When to ask whether the agent is a duplicate. `None` once it has joined under its own name.
    name_check: Option<Instant>,
    status: Status,
}

impl Announcer {
    /// Announces the key unless the agent has it already. Fails only if a retry would not help.
    fn hold(&mut self) -> Result<(), Failure> {
        self.client.take_if(|client| client.has_ended());
        if self.client.is_some() {
            self.check_name();
            return Ok(());
        }
        let fields = [("key", self.key.as_str().into()), ("value", self.value.clone())];
        let asked = self.control.connect().and_then(|mut client| {
            let reply = client.exchange("announce", &fields)?;
            Ok((client, reply))
        });
        match asked {
            Ok((client, reply)) => match reply.get("error") {
                None => {
                    self.client = Some(client);
                    self.name_check = Some(Instant::now());
                    self.status.report(&format!("`{}` is announced", self.key));
                }
                Some(error) if TEMPORARY.iter().any(|code| error["code"] == *code) => {
                    self.status.report_retry(&refused(error));
                }
                Some(error) => return Err(refused(error)),
            },
            Err(failure) => self.status.report_retry(&failure),
        }
        Ok(())
    }

    /// Warns while another member has the agent's name, because nobody sees the key then.
    fn check_name(&mut self) {
        let is_due = self.name_check.is_some_and(|time| time <= Instant::now());
        let Some(client) = self.client.as_mut().filter(|_| is_due) else { return };
        self.name_check = Some(Instant::now() + NAME_CHECK_PERIOD);
        match is_duplicate(client) {
            Some(true) => self.status.report(&format!(
                "`{}` is hidden, because another member is using this agent's name; stop that \
                 member, or give the agent another --name",
                self.key
            )),
            Some(false) => {
                self.name_check = None;
                self.status.report(&format!("`{}` is announced", self.key));
            }
            None => {}
        }
    }

    fn withdraw(&mut self, reason: &str) {
        if let Some(client) = self.client.take() {
            client.close();
        }
        self.status.report(&format!("`{}` is not announced, because {reason}", self.key));
    }
}

/// Returns `None` if the agent can't tell yet.
fn is_duplicate(client: &mut Client) -> Option<bool> {
    if client.request("health", &[]).ok()?.get("health")? == "joining" {
        return None;
    }
    let reply = client.request("members", &[]).ok()?;
    let own = reply.get("members")?.as_array()?.iter().find(|member| member["self"] == true)?;
    Some(own["duplicate"] == true)
}

/// The `--check` command. Dropping this kills any run in progress.
struct Check {
    command: String,
    interval: Duration,
    limit: Duration,
    groups: Groups,
    running: Option<Started>,
    /// When the running command is killed, or else when the next one starts.
    deadline: Instant,
    /// The result of the latest run. `None` until the first one finishes.
    result: Option<Result<(), String>>,
}

impl Check {
    fn new(command: &str, args: &AnnounceArgs) -> Check {
        Check {
            command: command.to_owned(),
            interval: args.check_interval,
            limit: args.check_timeout,
            groups: Groups::default(),
            running: None,
            deadline: Instant::now(),
            result: None,
        }
    }

    /// Starts the command, or waits for it or for its next start. Returns within one tick.
    fn advance(&mut self, control: Option<&Path>) {
        let left = self.deadline.saturating_duration_since(Instant::now());
        match &self.running {
            Some(running) => match running.wait(left.min(TICK)) {
                Ok(None) if left > TICK => {}
                ended => self.finish(verdict(ended, self.limit)),
            },
            None if left.is_zero() => self.start(control),
            None => thread::sleep(left.min(TICK)),
        }
    }

    fn start(&mut self, control: Option<&Path>) {
        let mut command = shell::command(&self.command, control);
        command.stdout(Stdio::null());
        match self.groups.start(command, "") {
            Ok(started) => {
                self.running = Some(started);
                self.deadline = Instant::now() + self.limit;
            }
            Err(error) => self.finish(verdict(Err(error), self.limit)),
        }
    }

    fn finish(&mut self, result: Result<(), String>) {
        self.running = None;
        self.deadline = Instant::now() + self.interval;
        self.result = Some(result);
    }
}

//! Runs user-supplied shell commands, each with its own input, process group and time limit.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Seek, Write};
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpgid};
use shared_child::SharedChild;

use crate::failure::Failure;

const JOBS: RangeInclusive<usize> = 1..=64;
const LIMIT: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(3_600);
/// How long commands may continue after the node has stopped.
pub const FINISH_TIME: Duration = Duration::from_secs(3);
/// Every pipe can hold this much before anything is read.
const PIPE_BYTES: usize = 4_096;
/// How long to wait for a killed command's processes to exit.
const REAP_TIME: Duration = Duration::from_secs(1);

/// Checks the options that limit the number of concurrent commands and their running time.
pub fn check(
    jobs_option: &str,
    jobs: usize,
    limit_option: &str,
    limit: Duration,
) -> Result<(), Failure> {
    if !JOBS.contains(&jobs) {
        return Err(Failure::Usage(format!("{jobs_option} {jobs}: the range is 1 to 64")));
    }
    check_time(limit_option, limit)
}

/// Checks an option with a time limit or an interval.
pub fn check_time(option: &str, time: Duration) -> Result<(), Failure> {
    if !LIMIT.contains(&time) {
        return Err(Failure::Usage(format!("{option} {time:?}: the range is 1 ms to 1 h")));
    }
    Ok(())
}

/// Prepares `/bin/sh -c COMMAND`, with the agent's control socket in its environment.
pub fn command(command: &str, control: Option<&Path>) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.arg("-c").arg(command);
    if let Some(control) = control {
        shell.env("GRAPEVINE_CONTROL", control);
    }
    shell
}

/// Like [`command`], for the commands that an agent runs. They don't inherit its data directory,
/// which only the agent can use, because a node inside them would refuse to start without one.
pub fn command_of_agent(text: &str, control: Option<&Path>) -> Command {
    let mut shell = command(text, control);
    shell.env_remove("GRAPEVINE_DATA_DIR");
    shell
}

/// Whether this process was started with a signal ignored. `false` if the system does not report
/// it.
pub fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask >> (signal - 1) & 1 == 1
}

/// The process groups of running commands.
#[derive(Clone, Default)]
pub struct Groups(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    groups: Vec<Group>,
    /// Whether new commands are refused.
    closed: bool,
    /// The guards' standard input. Nothing is written to it, and it closes when this process exits.
    lifeline: Option<(PipeReader, PipeWriter)>,
}

impl Groups {
    /// Starts a command with this text on its standard input.
    pub fn start(&self, mut command: Command, input: &str) -> io::Result<Started> {
        // The guard starts first, so there is no moment at which the command runs without one.
        let lifeline = self.lock().lifeline()?;
        let guard = Guard::start(lifeline)?;
        let guarded = Pid::from_child(&guard.0);
        command.stdin(stdin(input)?).process_group(guarded.as_raw_nonzero().get());
        // Hold the lock until the command is in the list, so that `kill_all` does not miss it.
        let mut inner = self.lock();
        if inner.closed {
            return Err(io::Error::other("the agent is shutting down"));
        }
        let child = SharedChild::spawn(&mut command)?;
        let own = i32::try_from(child.id()).ok().and_then(Pid::from_raw).unwrap_or(guarded);
        let group = Group { guarded, own };
        inner.groups.push(group);
        let guard = Some(guard);
        Ok(Started { child, group, guard, was_killed: Cell::new(false), groups: self.clone() })
    }

    /// Kills the commands along with everything they started, and prevents new ones. Returns how
    /// many were killed, or 0 on later calls.
    pub fn kill_all(&self) -> usize {
        let mut inner = self.lock();
        let was_closed = std::mem::replace(&mut inner.closed, true);
        for group in &inner.groups {
            group.kill();
        }
        if was_closed { 0 } else { inner.groups.len() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn lifeline(&mut self) -> io::Result<PipeReader> {
        let (reader, _) = match &mut self.lifeline {
            Some(pipe) => pipe,
            none => none.insert(io::pipe()?),
        };
        reader.try_clone()
    }
}

/// A running command. Dropping this kills it, and so does the death of this process.
pub struct Started {
    child: SharedChild,
    group: Group,
    guard: Option<Guard>,
    was_killed: Cell<bool>,
    groups: Groups,
}

impl Started {
    /// Takes the command's standard output and standard error, if they are piped.
    pub fn take_outputs(&self) -> (Option<ChildStdout>, Option<ChildStderr>) {
        (self.child.take_stdout(), self.child.take_stderr())
    }

    /// Returns the exit status if the command has exited. Its background processes keep running.
    pub fn ended(&self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the command exits. Returns `None` if that takes longer than `limit`.
    pub fn wait(&self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        self.child.wait_timeout(limit)
    }

    /// Kills the command with everything that it started, including background processes.
    pub fn kill(&self) {
        self.was_killed.set(true);
        self.group.kill();
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(Some(_))) {
            self.kill();
            let _ = self.child.wait();
        }
        self.groups.lock().groups.retain(|other| *other != self.group);
        drop(self.guard.take());
        if self.was_killed.get() {
            reap(self.group.guarded);
            reap(self.group.own);
        }
    }
}

/// Where to find the processes of a command.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Group {
    /// The guard's process group, in which the command starts.
    guarded: Pid,
    /// The process group that the command may create for itself, as `timeout` and `setsid` do.
    own: Pid,
}

impl Group {
    fn kill(self) {
        let _ = kill_process_group(self.guarded, Signal::KILL);
        let _ = kill_process_group(self.own, Signal::KILL);
    }
}

/// A shell that leads a process group, and kills it when its input closes. After a `kill -9` of this
/// process, nothing else would enforce the command's time limit, and a late result could overwrite
/// the result of a successor.
struct Guard(Child);

impl Guard {
    fn start(lifeline: PipeReader) -> io::Result<Guard> {
        let mut shell = command("read -r line; kill -s KILL 0", None);
        shell.stdin(lifeline).stdout(Stdio::null()).stderr(Stdio::null());
        shell.process_group(0).spawn().map(Guard)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reaps the remaining processes of a killed group. This only matters if this process inherits
/// orphans, as PID 1 in a container does.
fn reap(group: Pid) {
    let deadline = Instant::now() + REAP_TIME;
    while Instant::now() < deadline {
        match waitpgid(group, WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => thread::sleep(Duration::from_millis(1)),
            Err(_) => return,
        }
    }
}

/// Prepares standard input up front, so that no thread has to write while the command reads.
fn stdin(text: &str) -> io::Result<Stdio> {
    if text.len() <= PIPE_BYTES {
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(text.as_bytes())?;
        return Ok(Stdio::from(reader));
    }
    let mut file = unnamed_file()?;
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(Stdio::from(file))
}

/// Prefers a file in memory, because a container may have no writable directory.
fn unnamed_file() -> io::Result<File> {
    #[cfg(target_os = "linux")]
    if let Ok(file) = rustix::fs::memfd_create("input", rustix::fs::MemfdFlags::CLOEXEC) {
        return Ok(file.into());
    }
    tempfile::tempfile()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Read;

    use rustix::process::{getpid, set_child_subreaper, test_kill_process_group};

    use super::*;

    #[test]
    fn killed_pipeline_leaves_no_zombies_in_a_process_that_inherits_orphans() {
        set_child_subreaper(Some(getpid())).unwrap();
        let mut pipeline = command("sleep 60 | { echo; sleep 60; }", None);
        pipeline.stdout(Stdio::piped());
        let started = Groups::default().start(pipeline, "").unwrap();
        started.take_outputs().0.unwrap().read_exact(&mut [0]).unwrap();
        let group = started.group.guarded;
        drop(started);
        assert!(test_kill_process_group(group).is_err());
    }

    #[test]
    fn command_that_moves_to_its_own_process_group_can_still_be_killed() {
        let mut timeout = command("exec timeout 120 sh -c 'echo; sleep 120'", None);
        timeout.stdout(Stdio::piped());
        let started = Groups::default().start(timeout, "").unwrap();
        started.take_outputs().0.unwrap().read_exact(&mut [0]).unwrap();
        started.kill();
        assert!(started.wait(Duration::from_secs(60)).unwrap().is_some());
    }
}

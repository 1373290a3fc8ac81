//! A running agent.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::closing::free_port;
use super::process::program_within;
use super::{Conversation, Ended, Process, program, run, skip, until};

/// The default options. They tolerate an additional second of silence, so that no agent fails
/// because of a busy machine.
const DEFAULTS: [(&str, &str); 3] =
    [("--bind", "127.0.0.1:0"), ("--interval", "50ms"), ("--detector-tolerance", "20")];

/// An agent process, with a directory for its control socket.
pub struct Agent {
    pub process: Process,
    /// Its standard input and output: the line protocol with `--stdio`, otherwise only events.
    pub stdio: Conversation,
    pub peer: String,
    pub ready: Value,
    pub control: PathBuf,
    /// The directory for its control socket, unless the test sets another path.
    pub folder: TempDir,
    _commands: Commands,
}

/// Everything that an agent has started, directly or indirectly. Dropping this kills these
/// processes on systems with `/proc`.
struct Commands {
    mark: String,
}

impl Commands {
    const MARK: &str = "GRAPEVINE_TEST_MARK";

    /// Tags an agent's processes with an environment variable.
    fn of(agent: &mut Command) -> Commands {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let mark = format!("{}-{}", std::process::id(), LAST.fetch_add(1, Ordering::Relaxed));
        agent.env(Commands::MARK, &mark);
        Commands { mark: format!("{}={mark}", Commands::MARK) }
    }

    fn running(&self) -> Vec<Pid> {
        let is_marked = |process: &Path| {
            let environment = fs::read(process.join("environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == self.mark.as_bytes())
        };
        let all = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
        let marked = all.filter(|process| is_marked(process));
        let ids = marked.filter_map(|process| process.file_name()?.to_str()?.parse().ok());
        ids.filter_map(Pid::from_raw).collect()
    }
}

impl Drop for Commands {
    fn drop(&mut self) {
        // Repeat, because a process may have started another one in the meantime.
        loop {
            let running = self.running();
            if running.is_empty() {
                return;
            }
            for process in running {
                let _ = kill_process(process, Signal::KILL);
            }
        }
    }
}

impl Agent {
    /// Starts an agent that prints JSON, and waits until it is ready.
    pub fn start(args: &[&str]) -> Agent {
        Agent::start_after(args, |_| ())
    }

    /// Starts an agent with another one as its seed.
    pub fn join(seed: &Agent, args: &[&str]) -> Agent {
        Agent::start(&[&["--seed", &*seed.peer], args].concat())
    }

    /// Starts an agent after `prepare` has changed its command.
    pub fn start_after(args: &[&str], prepare: impl FnOnce(&mut Command)) -> Agent {
        Agent::start_within(&[], args, prepare)
    }

    /// Starts an agent through another command, such as `nohup`.
    pub fn start_within(
        outer: &[&str],
        args: &[&str],
        prepare: impl FnOnce(&mut Command),
    ) -> Agent {
        let folder = TempDir::new().unwrap();
        let mut control = folder.path().join("control");
        let mut command = agent_command_within(outer, args);
        match args.iter().position(|arg| *arg == "--control") {
            Some(at) => control = PathBuf::from(args[at + 1]),
            None => drop(command.arg("--control").arg(&control)),
        }
        if !args.contains(&"--stdio") {
            command.arg("--json");
        }
        prepare(&mut command);
        let commands = Commands::of(&mut command);
        let mut process = Process::start(&mut command);
        let mut stdio = Conversation::over_stdio(&mut process);
        let ready =
            stdio.next_event().unwrap_or_else(|| panic!("it does not start: {}", process.errors()));
        assert_eq!(ready["event"], "started", "{ready}");
        let peer = ready["peer"].as_str().unwrap().to_owned();
        Agent { process, stdio, peer, ready, control, folder, _commands: commands }
    }

    pub fn connect(&self) -> Conversation {
        Conversation::over_socket(&self.control)
    }

    /// Runs a command that talks to this agent.
    pub fn run(&self, args: &[&str]) -> Ended {
        run(&[args, &self.control_option()].concat())
    }

    /// Starts a command that talks to this agent, and leaves it running.
    pub fn start_command(&self, args: &[&str]) -> Process {
        Process::start(&mut program(&[args, &self.control_option()].concat()))
    }

    fn control_option(&self) -> [&str; 2] {
        ["--control", self.control.to_str().unwrap()]
    }

    pub fn generation(&self) -> u64 {
        self.ready["generation"].as_u64().unwrap()
    }

    /// Waits until the agent has logged this text.
    pub fn logs(&self, text: &str) {
        until(text, || self.process.errors().contains(text));
    }

    /// Makes the agent leave, and checks that it logs this text before it exits.
    pub fn logs_after_leaving(self, text: &str) {
        let ended = self.terminate();
        assert!(ended.err.contains(text), "{ended:?}");
    }

    /// Kills the agent.
    pub fn crash(self) {
        self.process.signal(Signal::KILL);
        assert_eq!(self.process.end().signal, Some(Signal::KILL.as_raw()));
    }

    /// Signals the agent to leave, and returns its output.
    pub fn terminate(self) -> Ended {
        self.process.signal(Signal::TERM);
        self.process.end()
    }

    /// Waits until the agent lists a peer with these fields, and returns the peer.
    pub fn sees(&self, peer: &str, wanted: Value) -> Value {
        let mut talk = self.connect();
        let mut seen = Value::Null;
        until(&format!("{peer} is {wanted}"), || {
            let member = talk.members().into_iter().find(|member| member["peer"] == peer);
            seen = member.unwrap_or_default();
            super::has(&seen, &wanted)
        });
        seen
    }

    /// Waits until the agent sees this value for a peer's key.
    pub fn reads(&self, peer: &str, key: &str, value: &Value) {
        let mut talk = self.connect();
        until(&format!("{key} of {peer} is read"), || {
            talk.ask(json!({"do": "get", "peer": peer, "key": key})).get("value") == Some(value)
        });
    }
}

/// `grapevine agent` with these arguments and the default options.
pub fn agent_command(args: &[&str]) -> Command {
    agent_command_within(&[], args)
}

pub fn agent_command_within(outer: &[&str], args: &[&str]) -> Command {
    let mut command = program_within(outer, &["agent"]);
    command.args(args);
    for (option, value) in DEFAULTS {
        if !args.contains(&option) {
            command.args([option, value]);
        }
    }
    command
}

/// An address that stays free, for an agent that starts later or restarts.
///
/// If the system assigned it to another test's agent, the two clusters would merge. So this keeps
/// the port on 127.0.0.1, and returns it on 127.0.0.2. On macOS, which lacks that address, the port
/// is only free at the moment.
pub fn free_address() -> String {
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    if TcpListener::bind("127.0.0.2:0").is_err() {
        return format!("127.0.0.1:{}", free_port());
    }
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    RESERVED.lock().push(socket);
    format!("127.0.0.2:{port}")
}

/// The number of threads in a process. Without `/proc`, it reports a skip and returns `None`.
pub fn threads(process: &Process) -> Option<usize> {
    if skip::without_proc() {
        return None;
    }
    let folder = Path::new("/proc").join(process.id().to_string()).join("task");
    Some(folder.read_dir().ok()?.count())
}

/// Reads a number from a file in the agent's directory under `/proc`.
pub fn figure(agent: &Agent, file: &str, name: &str) -> usize {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", agent.process.id())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

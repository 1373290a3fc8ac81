//! Node.js processes that run `server.js` or `client.js` with one of two versions of the real
//! Seneca.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// The versions of Seneca, as the scripts name them.
pub const VERSIONS: [&str; 2] = ["0.9", "3"];

/// The timeout for every wait. A busy machine takes seconds to start two Node.js processes.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether Seneca is installed, and prints a message if it is not.
pub fn installed() -> bool {
    let found = folder().join("node_modules").is_dir();
    if !found {
        let _ = writeln!(
            io::stderr(),
            "SKIPPED: Seneca is not installed; run `npm ci` in tests/seneca"
        );
    }
    found
}

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/seneca")
}

/// A real Seneca server.
pub struct Server {
    pub port: u16,
    process: Process,
}

impl Server {
    pub fn start(version: &str) -> Self {
        Self::start_at(version, 0, &json!({}))
    }

    /// Starts `server.js` with these options. `port` is either 0 or an earlier server's port.
    pub fn start_at(version: &str, port: u16, options: &Value) -> Self {
        let mut process = Process::start("server.js", version, port, options);
        let ready = process.line();
        let port = ready.strip_prefix("ready ").and_then(|port| port.parse().ok());
        Self { port: port.unwrap_or_else(|| panic!("the server did not start: {ready}")), process }
    }

    /// Kills the process. Its connections break as in a crash.
    pub fn kill(mut self) {
        self.process.kill();
    }
}

/// A real Seneca client.
pub struct Client {
    process: Process,
    last_id: u64,
    /// Answers that arrived before the test waited for them.
    answers: HashMap<u64, Value>,
    /// Calls that were answered a second time.
    again: Vec<u64>,
}

impl Client {
    pub fn start(version: &str, port: u16, options: &Value) -> Self {
        let mut process = Process::start("client.js", version, port, options);
        assert_eq!(process.line(), r#"{"ready":true}"#);
        Self { process, last_id: 0, answers: HashMap::new(), again: Vec::new() }
    }

    /// Returns `{"ok":…}` or `{"error":…}`, without the ID.
    pub fn call(&mut self, act: &str, message: Value) -> Value {
        let id = self.send(json!({ "act": act, "message": message }));
        self.answer(id)
    }

    /// Makes a call that expects no answer.
    pub fn tell(&mut self, act: &str, message: Value) {
        let id = self.send(json!({ "act": act, "message": message, "reply": false }));
        assert_eq!(self.answer(id), json!({ "sent": true }));
    }

    /// Sets the timeout for later calls. The first call opens the connection, which can be slow on
    /// a busy machine.
    pub fn set_timeout(&mut self, milliseconds: u64) {
        let id = self.send(json!({ "timeout": milliseconds }));
        assert_eq!(self.answer(id), json!({ "timeout": milliseconds }));
    }

    /// Sends a line to the script with a new ID, which is returned.
    pub fn send(&mut self, mut line: Value) -> u64 {
        self.last_id += 1;
        line["id"] = json!(self.last_id);
        self.process.write(&line);
        self.last_id
    }

    pub fn answer(&mut self, id: u64) -> Value {
        loop {
            if let Some(answer) = self.answers.remove(&id) {
                return answer;
            }
            let line = self.process.line();
            let mut answer: Value = serde_json::from_str(&line).expect("a line of JSON");
            let fields = answer.as_object_mut().expect("an object");
            let id = fields
                .remove("id")
                .and_then(|id| id.as_u64())
                .unwrap_or_else(|| panic!("the client printed {line}"));
            if fields.contains_key("again") {
                self.again.push(id);
            } else {
                self.answers.insert(id, answer);
            }
        }
    }

    /// Returns the calls that were answered again since this was last called.
    pub fn answered_again(&mut self) -> Vec<u64> {
        mem::take(&mut self.again)
    }

    /// Stops the client, which must exit without an error, further output or repeated answers.
    pub fn end(mut self) {
        assert_eq!(self.again, Vec::<u64>::new(), "calls were answered again");
        self.process.close_input();
        let left = self.process.rest();
        assert_eq!(left, Vec::<String>::new(), "the client printed more");
        assert!(self.process.child.wait().expect("its status").success());
    }
}

/// A Node.js process. It exits when its input closes, so it never outlives the test.
struct Process {
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl Process {
    fn start(script: &str, version: &str, port: u16, options: &Value) -> Self {
        let mut child = Command::new("node")
            .arg(folder().join(script))
            .args([version, &port.to_string(), &options.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("Node.js");
        let (sender, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().expect("its output"));
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { input: child.stdin.take(), child, lines }
    }

    fn write(&mut self, line: &Value) {
        let input = self.input.as_mut().expect("its input");
        writeln!(input, "{line}").expect("a process that reads");
    }

    fn line(&mut self) -> String {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(RecvTimeoutError::Timeout) => panic!("no line in {TIMEOUT:?}"),
            Err(RecvTimeoutError::Disconnected) => {
                panic!("the process ended: {:?}", self.child.wait())
            }
        }
    }

    /// Returns the lines that the process prints before it exits.
    fn rest(&mut self) -> Vec<String> {
        let deadline = Instant::now() + TIMEOUT;
        let mut rest = Vec::new();
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => rest.push(line),
                Err(RecvTimeoutError::Disconnected) => return rest,
                Err(RecvTimeoutError::Timeout) => panic!("it did not end in {TIMEOUT:?}"),
            }
        }
    }

    fn close_input(&mut self) {
        self.input = None;
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

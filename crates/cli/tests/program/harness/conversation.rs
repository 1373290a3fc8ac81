//! A conversation in the line protocol, over the control socket or over standard input and output.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ChildStdin;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use grapevine_cluster::support::hang_up;
use serde_json::{Value, json};

use super::{LONG, Process, has};

/// A thread reads each line immediately, so the agent never waits for the test.
pub struct Conversation {
    lines: Receiver<Vec<u8>>,
    input: Option<ChildStdin>,
    /// Events that arrived before a reply.
    waiting: VecDeque<Value>,
    /// Shared with the thread, because some systems allow only 256 descriptors.
    stream: Option<Arc<UnixStream>>,
    asked: u64,
}

impl Conversation {
    pub fn over_socket(path: &Path) -> Conversation {
        let stream = Arc::new(UnixStream::connect(path).unwrap());
        let (sender, lines) = unbounded();
        let shared = stream.clone();
        thread::spawn(move || {
            let mut reader = BufReader::new(&*shared);
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line).is_ok_and(|len| len > 0) {
                let _ = sender.send(std::mem::take(&mut line));
            }
        });
        Conversation {
            lines,
            input: None,
            waiting: VecDeque::new(),
            stream: Some(stream),
            asked: 0,
        }
    }

    pub fn over_stdio(process: &mut Process) -> Conversation {
        Conversation {
            lines: process.lines.clone(),
            input: process.input.take(),
            waiting: VecDeque::new(),
            stream: None,
            asked: 0,
        }
    }

    /// Sends bytes unchanged.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        match self.stream.as_deref() {
            Some(mut stream) => stream.write_all(bytes.as_ref()).unwrap(),
            None => self.input.as_mut().unwrap().write_all(bytes.as_ref()).unwrap(),
        }
    }

    /// Closes the sending side.
    pub fn close(&mut self) {
        self.input = None;
        if let Some(stream) = &self.stream {
            stream.shutdown(Shutdown::Write).unwrap();
        }
    }

    /// Closes the receiving side.
    pub fn read_no_more(&mut self) {
        self.stream.as_ref().unwrap().shutdown(Shutdown::Read).unwrap();
    }

    /// Sends a request, and returns its reply. Adds an ID if the request has none.
    pub fn ask(&mut self, mut request: Value) -> Value {
        self.asked += 1;
        let fields = request.as_object_mut().unwrap();
        let id = fields.entry("id").or_insert(self.asked.into()).clone();
        self.send(request.to_string() + "\n");
        let reply = self.reply();
        assert_eq!(reply["id"], id, "{reply}");
        reply
    }

    /// Sends a request that is expected to succeed. Returns the fields of the reply without its ID.
    pub fn done(&mut self, request: Value) -> Value {
        let mut reply = self.ask(request);
        assert_eq!(reply["ok"], true, "{reply}");
        assert_eq!(reply.get("error"), None, "{reply}");
        let fields = reply.as_object_mut().unwrap();
        fields.remove("id");
        fields.remove("ok");
        reply
    }

    /// Returns the entries of a live member, by key.
    pub fn entries(&mut self, peer: &str) -> serde_json::Map<String, Value> {
        let reply = self.done(json!({"do": "find", "prefix": ""}));
        let own = reply["found"].as_array().unwrap().iter().filter(|entry| entry["peer"] == peer);
        own.map(|entry| (entry["key"].as_str().unwrap().to_owned(), entry.clone())).collect()
    }

    /// Sends a request that is expected to fail with this code. Returns the error message.
    pub fn refused(&mut self, code: &str, request: Value) -> String {
        let reply = self.ask(request);
        refusal(code, &reply)
    }

    pub fn members(&mut self) -> Vec<Value> {
        self.done(json!({"do": "members"}))["members"].as_array().unwrap().clone()
    }

    /// The next line that is not an event.
    pub fn reply(&mut self) -> Value {
        loop {
            let line = self.line().expect("a reply, not the end");
            if line.get("event").is_none() {
                return line;
            }
            self.waiting.push_back(line);
        }
    }

    /// Returns the next event with these fields, skipping any that don't match.
    pub fn event(&mut self, wanted: Value) -> Value {
        let mut others = Vec::new();
        let deadline = Instant::now() + LONG;
        loop {
            match self.next_before(deadline) {
                Ok(event) if has(&event, &wanted) => return event,
                Ok(event) => others.push(event),
                Err(why) => panic!("no {wanted}: {why}; there were {others:#?}"),
            }
        }
    }

    /// The next event, or `None` at the end.
    pub fn next_event(&mut self) -> Option<Value> {
        match self.next_before(Instant::now() + LONG) {
            Ok(event) => {
                assert!(event.get("event").is_some(), "no event: {event}");
                Some(event)
            }
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => panic!("no event comes"),
        }
    }

    /// An event that has already arrived.
    pub fn waiting_event(&mut self) -> Option<Value> {
        self.waiting.pop_front().or_else(|| self.lines.try_recv().ok().map(|line| parse(&line)))
    }

    /// Drops the events that arrived before the last reply.
    pub fn forget_waiting(&mut self) {
        self.waiting.clear();
    }

    /// All remaining events, until the connection closes.
    pub fn rest(&mut self) -> Vec<Value> {
        std::iter::from_fn(|| self.next_event()).collect()
    }

    /// The next line, unchanged.
    pub fn raw_line(&mut self) -> String {
        String::from_utf8(self.lines.recv_timeout(LONG).unwrap()).unwrap()
    }

    fn next_before(&mut self, deadline: Instant) -> Result<Value, RecvTimeoutError> {
        match self.waiting.pop_front() {
            Some(event) => Ok(event),
            None => self.lines.recv_deadline(deadline).map(|line| parse(&line)),
        }
    }

    fn line(&mut self) -> Option<Value> {
        match self.lines.recv_timeout(LONG) {
            Ok(line) => Some(parse(&line)),
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => panic!("nothing comes"),
        }
    }
}

impl Drop for Conversation {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            hang_up(stream);
        }
    }
}

/// Checks that a reply is an error with this code, and returns its message.
pub fn refusal(code: &str, reply: &Value) -> String {
    assert_eq!(reply["error"]["code"], code, "{reply}");
    assert_eq!(reply.get("ok"), None, "{reply}");
    let message = reply["error"]["message"].as_str().unwrap();
    assert!(!message.is_empty() && !message.contains('\n'), "{reply}");
    message.to_owned()
}

/// Checks that a line is a JSON object, and parses it.
fn parse(line: &[u8]) -> Value {
    let shown = String::from_utf8_lossy(line);
    assert!(line.ends_with(b"\n"), "no whole line: {shown}");
    let value: Value =
        serde_json::from_slice(line).unwrap_or_else(|error| panic!("no JSON ({error}): {shown}"));
    assert!(value.is_object(), "no object: {shown}");
    value
}

//! A client for an agent's control socket.

use std::io::{self, ErrorKind, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use grapevine_cluster::support::unless_closed;
use grapevine_service::json;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::json_text::{self, Object};
use crate::lines::{Line, Lines, has_hung_up};
use crate::place;
use crate::protocol::{ROUTES, ReplyError};

/// How long to wait for a reply. An agent usually replies within milliseconds, but while it is
/// joining, it holds a request for up to 10 s.
const TIMEOUT: Duration = Duration::from_secs(15);

/// How long the agent gets to report the timeout of a call or a message by itself.
const REPLY_TIME: Duration = Duration::from_secs(2);

/// The maximum reply size. Any single value fits, even at 16 MiB and eight times that as JSON, so
/// no value can end a stream. A `find` in a large cluster can exceed the limit.
const MAX_REPLY_BYTES: usize = 256 << 20;

/// The errors that may go away by themselves.
const TEMPORARY: [&str; 3] = ["stopped", "overloaded", "map_full"];

/// The requests that don't wait for the version check, because an old agent can do no harm with
/// them.
const READS: [&str; 12] = [
    "find",
    "get",
    "keys",
    "members",
    "owners",
    "route",
    "services",
    "shared_export",
    "shared_get",
    "shared_history",
    "shared_list",
    "stats",
];

pub const HEALTH: &str = "{\"do\":\"health\"}\n";

/// A connection to an agent. Its first request also checks that the agent is recent enough.
pub struct Client {
    path: PathBuf,
    stream: UnixStream,
    lines: Lines<UnixStream>,
    check: Check,
}

enum Check {
    Due,
    Passed,
    /// Every request gets this reply.
    Failed(Object),
}

/// A field of a request, as JSON on one line.
#[derive(Clone)]
pub struct Field(pub String);

impl Field {
    pub fn of(value: &impl Serialize) -> Field {
        Field(serde_json::to_string(value).unwrap_or_default())
    }

    /// A list of these pieces of JSON.
    pub fn list(items: &[String]) -> Field {
        Field(format!("[{}]", items.join(",")))
    }
}

impl<T: Into<Value>> From<T> for Field {
    fn from(value: T) -> Field {
        Field(value.into().to_string())
    }
}

impl Client {
    /// Connects to the agent with this control socket, or with the default one.
    pub fn connect(control: Option<&Path>) -> Result<Client, Failure> {
        let path = match control {
            Some(path) => path.to_owned(),
            None => place::find_control_socket().map_err(Failure::Usage)?,
        };
        let stream = place::connect(&path).map_err(|error| cannot_connect(&path, &error))?;
        let failed = |error: io::Error| {
            let text = format!("cannot talk to the agent at {}: {error}", path.display());
            failure_for(&unsent_error(&text))
        };
        let lines = Lines::new(stream.try_clone().map_err(failed)?, MAX_REPLY_BYTES);
        let mut client = Client { path, stream, lines, check: Check::Due };
        client.set_timeout(Some(TIMEOUT))?;
        Ok(client)
    }

    /// Connects to an agent of any version, for the commands that an upgrade needs.
    pub fn connect_unchecked(control: Option<&Path>) -> Result<Client, Failure> {
        Ok(Client { check: Check::Passed, ..Client::connect(control)? })
    }

    /// Sends a request, and returns the reply's fields without the ID. An error reply becomes a
    /// `Failure`.
    pub fn request(&mut self, name: &str, fields: &[(&str, Field)]) -> Result<Object, Failure> {
        accepted(self.exchange(name, fields)?)
    }

    /// Sends a request, and returns the reply, which may contain an error.
    pub fn exchange(&mut self, name: &str, fields: &[(&str, Field)]) -> Result<Object, Failure> {
        // The name comes first, because the agent reads only the start of a line that is too long.
        let mut request = format!(r#"{{"do":"{name}""#);
        for (field, Field(json)) in fields {
            if json != "null" || *field == "value" {
                request.extend([",\"", field, "\":", json]);
            }
        }
        request.push_str("}\n");
        match self.check {
            Check::Due if name == "health" => self.check_version(""),
            Check::Due if READS.contains(&name) => {
                let health = self.check_version(&request)?;
                if health.has("error") { Ok(health) } else { self.reply() }
            }
            _ => self.exchange_text(&request),
        }
    }

    /// Like `exchange`, for a call or a message, which may take effect even without a reply. If
    /// the agent is silent for `wait`, the reply is an error with the code `overdue`.
    pub fn exchange_once(
        &mut self,
        name: &str,
        fields: &[(&str, Field)],
        wait: Duration,
        overdue: &'static str,
    ) -> Result<Object, Failure> {
        self.set_timeout(Some(wait.saturating_add(REPLY_TIME)))?;
        let start = Instant::now();
        self.exchange(name, fields).or_else(|failure| {
            let is_sent = matches!(self.check, Check::Passed);
            let code = if self.has_ended() {
                if is_sent { "connection_lost" } else { "no_agent" }
            } else if start.elapsed() > wait {
                overdue
            } else {
                return Err(failure);
            };
            let problem = failure.text().unwrap_or_default();
            if !is_sent {
                let error = ReplyError::new(code, problem);
                return Ok(error_reply(&ReplyError { not_run: true, ..error }));
            }
            let text = format!("the request may have taken effect: {problem}");
            Ok(error_reply(&ReplyError::new(code, text)))
        })
    }

    /// Like `exchange`, for a request that is already a line.
    pub fn exchange_text(&mut self, text: &str) -> Result<Object, Failure> {
        if matches!(self.check, Check::Due) {
            self.check_version("")?;
        }
        if let Check::Failed(refusal) = &self.check {
            return Ok(refusal.clone());
        }
        self.send(text)?;
        self.reply()
    }

    /// Returns the agent's health, or an error reply if the agent is too old. `read` is sent along,
    /// which saves a round trip.
    fn check_version(&mut self, read: &str) -> Result<Object, Failure> {
        self.send(&[HEALTH, read].concat())?;
        let mut health = self.reply()?;
        if health.items("features").filter_map(json_text::string).any(|it| it == ROUTES) {
            self.check = Check::Passed;
            return Ok(health);
        }
        if !health.has("error") {
            let path = self.path.display();
            let text = format!("the agent at {path} is too old for this CLI; upgrade the agent");
            health = error_reply(&unsent_error(&text));
        }
        self.check = Check::Failed(health.clone());
        Ok(health)
    }

    fn reply(&mut self) -> Result<Object, Failure> {
        loop {
            let mut reply = self.line()?.ok_or_else(|| self.gone())?;
            // A later agent may send events that nobody has asked for.
            if !reply.has("event") {
                reply.remove("id");
                return Ok(reply);
            }
        }
    }

    /// Sends a line without waiting for the reply.
    pub fn send(&mut self, text: &str) -> Result<(), Failure> {
        match self.stream.write_all(text.as_bytes()) {
            // The agent may have replied before it closed the connection.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(self.broken(&error)),
            _ => Ok(()),
        }
    }

    /// Waits for the agent to close the connection, discarding anything it sends.
    pub fn wait_for_end(&mut self) -> Result<(), Failure> {
        while self.line()?.is_some() {}
        Ok(())
    }

    /// Closes the connection, and waits until the agent has cleaned up after it.
    pub fn close(mut self) {
        // After an error, the connection is closed anyway.
        if self.stream.shutdown(Shutdown::Write).is_ok() {
            let _ = self.wait_for_end();
        }
    }

    /// Whether the agent has closed the connection.
    pub fn has_ended(&self) -> bool {
        has_hung_up(&self.stream)
    }

    /// The control socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether part of the next line has already been read from the socket.
    pub fn has_buffered_input(&self) -> bool {
        self.lines.has_buffered_input()
    }

    /// Whether [`Client::line`] would return without waiting.
    pub fn has_buffered_line(&self) -> bool {
        self.lines.has_buffered_line()
    }

    /// Waits for the agent however long it takes.
    pub fn remove_timeout(&mut self) -> Result<(), Failure> {
        self.set_timeout(None)
    }

    /// Extends the timeout.
    pub fn allow(&mut self, time: Duration) -> Result<(), Failure> {
        self.set_timeout(TIMEOUT.checked_add(time))
    }

    fn set_timeout(&mut self, time: Option<Duration>) -> Result<(), Failure> {
        unless_closed(self.stream.set_read_timeout(time))
            .and_then(|()| unless_closed(self.stream.set_write_timeout(time)))
            .map_err(|error| self.broken(&error))
    }

    /// Returns the next line, or `None` if the agent has closed the connection.
    pub fn line(&mut self) -> Result<Option<Object>, Failure> {
        let path = self.path.display();
        let foreign = |why: String| {
            let text = format!(
                "{path} does not speak the line protocol ({why}); is it another program's socket?"
            );
            failure_for(&ReplyError::new("no_agent", text))
        };
        match self.lines.next() {
            Ok(Some(Line::Bytes(bytes))) => {
                let starts_as_object = bytes.starts_with(b"{");
                match valid_json(bytes) {
                    Ok(line) if line.starts_with('{') => {
                        let line = Object::of(line);
                        self.lines.release();
                        with_compact_outcome(line).map(Some)
                    }
                    Ok(_) => Err(foreign("a line is not an object".to_owned())),
                    // The agent has ended in the middle of a line.
                    Err(_) if starts_as_object && has_hung_up(&self.stream) => Ok(None),
                    Err(error) => Err(foreign(error.to_string())),
                }
            }
            Ok(Some(Line::TooLong { .. })) => Err(Failure::Failed(format!(
                "the reply from the agent at {path} is larger than 256 MiB; select fewer keys with \
                 a longer prefix"
            ))),
            Ok(None) => Ok(None),
            Err(error) => Err(self.broken(&error)),
        }
    }

    /// The failure to report when the agent has closed the connection.
    pub fn gone(&self) -> Failure {
        self.unanswered(format!("the agent at {} has stopped", self.path.display()))
    }

    /// Like [`Client::gone`], for a stream. An agent closes it without a word if it isn't read.
    pub fn stream_ended(&self) -> Failure {
        let path = self.path.display();
        self.unanswered(format!(
            "the agent at {path} has stopped, or has dropped this client for reading too slowly"
        ))
    }

    fn broken(&self, error: &io::Error) -> Failure {
        let path = self.path.display();
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => self.unanswered(format!(
                "the agent at {path} is not responding; check whether its process is suspended"
            )),
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => self.gone(),
            _ => self.unanswered(format!("cannot talk to the agent at {path}: {error}")),
        }
    }

    fn unanswered(&self, text: String) -> Failure {
        // Until the check has passed, only reads are sent.
        let not_run = !matches!(self.check, Check::Passed);
        failure_for(&ReplyError { not_run, ..ReplyError::new("no_agent", text) })
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Turns an error reply into a `Failure`.
pub fn accepted(reply: Object) -> Result<Object, Failure> {
    match reply.object("error") {
        Some(error) => Err(refused(&error)),
        None => Ok(reply),
    }
}

/// The reply that an agent would send for this error.
pub fn error_reply(error: &ReplyError) -> Object {
    json!({"error": error}).into()
}

/// The reply for a call or a message that never reached an agent.
pub fn unsent_reply(failure: &Failure) -> Object {
    error_reply(&unsent_error(failure.text().unwrap_or_default()))
}

fn unsent_error(text: &str) -> ReplyError {
    ReplyError { not_run: true, ..ReplyError::new("no_agent", text) }
}

/// The failure for an error that the CLI has found itself.
pub fn failure_for(error: &ReplyError) -> Failure {
    Failure::Request { text: error.message.clone(), error: Field::of(error).0, is_final: false }
}

/// Reads one field of a reply.
pub fn field_of<T: DeserializeOwned>(reply: Object, field: &str) -> Result<T, Failure> {
    serde_json::from_str(reply.json(field).unwrap_or("null")).map_err(|error| {
        Failure::Failed(format!(
            "cannot read `{field}` in the agent's reply ({error}); check that the agent and the \
             CLI are the same version"
        ))
    })
}

/// Converts the error in a reply.
pub fn refused(error: &Object) -> Failure {
    let text = error.text("message").unwrap_or_default();
    let is_temporary = TEMPORARY.iter().any(|code| error.get("code") == *code);
    Failure::Request { text, error: error.to_string(), is_final: !is_temporary }
}

/// Returns a line without the white space around it. A `RawValue` would refuse some stored values.
fn valid_json(line: &mut [u8]) -> serde_json::Result<&str> {
    json::from_slice::<IgnoredAny>(line)?;
    str::from_utf8(line.trim_ascii()).map_err(serde::de::Error::custom)
}

/// Gives the outcome of a call the form of other output, because the agent passes it on as it is.
fn with_compact_outcome(mut line: Object) -> Result<Object, Failure> {
    if line.json("result").is_some_and(json::is_rounded) {
        return Err(unprintable("a number would be rounded"));
    }
    for field in ["result", "answers", "error"] {
        if let Some(compact) = line.json(field).map(json_text::compact) {
            line.insert(field, compact.map_err(|error| unprintable(&error.to_string()))?);
        }
    }
    Ok(line)
}

fn unprintable(why: &str) -> Failure {
    Failure::Failed(format!(
        "the result cannot be printed ({why}); have the action return very long numbers and deeply \
         nested data as strings"
    ))
}

fn cannot_connect(path: &Path, error: &io::Error) -> Failure {
    let is_other_file = std::fs::metadata(path).is_ok_and(|is| !is.file_type().is_socket());
    let example = place::other_control(path)
        .map_or(String::new(), |other| format!(", such as {}", other.display()));
    let path = path.display();
    let text = match error.kind() {
        ErrorKind::NotFound => {
            format!(
                "there is no control socket {path}; start an agent with `grapevine agent`, or set \
                 --control to the socket of a running one{example}"
            )
        }
        ErrorKind::ConnectionRefused if is_other_file => {
            format!("{path} is not a socket; set --control to the socket of an agent")
        }
        // A starting agent also refuses connections, between `bind` and `listen`.
        ErrorKind::ConnectionRefused => format!(
            "no agent is listening at {path}; if it has crashed, start it again with `grapevine \
             agent`"
        ),
        ErrorKind::PermissionDenied => format!(
            "no access to {path}: the agent belongs to another user, who can give your group \
             access with --control-group"
        ),
        _ => format!("cannot connect to {path}: {error}"),
    };
    let is_final = error.kind() == ErrorKind::PermissionDenied;
    Failure::Request { error: Field::of(&unsent_error(&text)).0, text, is_final }
}

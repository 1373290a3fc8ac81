//! Sends a write of shared keys within `--timeout`, and says what has become of it.

use std::path::Path;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant, SystemTime};
use std::{env, thread};

use grapevine_cluster::support::MAX_NOTE_BYTES;
use grapevine_embed::{unix_milliseconds, whole_milliseconds};
use nix::unistd::{Uid, User};
use serde_json::json;

use crate::args::SharedWriteArgs;
use crate::client::{Client, Field, has_feature, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::protocol::{ReplyError, SHARED_EDITS};

/// No agent waits longer.
const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long the command outlasts its timeout, so that the agent's own error can arrive. The agent
/// may still start the write in the first half of this, which lets a timeout of zero work.
const REPLY_TIME: Duration = Duration::from_secs(1);
/// A longer user name is shortened, to leave room for the note.
const MAX_NAME_BYTES: usize = 32;

/// These errors mean that the write was made.
const UNCONFIRMED: [&str; 3] = ["not_replicated", "not_saved", "overwritten"];
/// These mean that it wasn't, even from an agent that doesn't add `not_run`.
const REFUSALS: [&str; 6] =
    ["not_joined", "key_too_long", "value_too_large", "map_full", "encode", "bad_request"];

const HANGS: &str = "the agent is not responding; check whether its process is suspended, or allow \
                     more time with --timeout";
const TOO_OLD: &str = "the agent is too old for conditions and notes; upgrade it";

/// What a write requires of its key.
pub enum Condition {
    Version(String),
    Absent,
}

/// A connection to an agent that is about to get a write.
pub struct Writer {
    pub client: Client,
    pub has_shared_edits: bool,
    /// The agent's `limits.value_bytes`. One that doesn't say applies it to imports by itself.
    pub value_limit: usize,
    terms: Terms,
}

struct Terms {
    condition: Option<Condition>,
    note: Option<String>,
    awaits_copy: bool,
    timeout_at: Instant,
    deadline_ms: u64,
    fate: Arc<OnceLock<Fate>>,
}

/// Whichever happens first rules out the other.
#[derive(PartialEq)]
enum Fate {
    Sent,
    Abandoned,
}

/// Connects, and lets `send` make the write. Returns the agent's reply, or an error in that form.
///
/// The work runs on a thread that the command can abandon, because even connecting blocks once a
/// hanging agent's backlog is full.
pub fn run(
    args: &SharedWriteArgs,
    condition: Option<Condition>,
    send: impl FnOnce(&mut Writer) -> Result<Object, Failure> + Send + 'static,
) -> Object {
    let timeout = args.timeout.min(MAX_TIMEOUT);
    let fate = Arc::new(OnceLock::new());
    let terms = Terms {
        condition,
        note: args.note.clone().filter(|note| !note.is_empty()),
        awaits_copy: !args.no_wait,
        timeout_at: Instant::now() + timeout,
        deadline_ms: unix_milliseconds(SystemTime::now() + timeout + REPLY_TIME / 2),
        fate: fate.clone(),
    };
    let control = args.client.agent.control.clone();
    let (sender, replies) = mpsc::channel();
    let started = thread::Builder::new().name("write".to_owned()).spawn(move || {
        let _ = sender.send(converse(control.as_deref(), terms, send));
    });
    let reply = match started.map(|_| replies.recv_timeout(timeout + REPLY_TIME)) {
        Ok(Ok(Ok(reply))) => reply,
        Ok(Ok(Err(failure))) => new_error("no_agent", failure.text().unwrap_or_default()),
        Ok(Err(_)) => new_error("timed_out", HANGS),
        Err(error) => new_error("overloaded", &format!("cannot start a thread: {error}")),
    };
    with_outcome(reply, fate.get_or_init(|| Fate::Abandoned))
}

/// Converts the error of a write.
pub fn failure_of(error: &Object) -> Failure {
    if error.get("code") == "conflict" {
        return Failure::Conflict(error.text("message").unwrap_or_default());
    }
    refused(error)
}

/// The reply that an agent would send for this error.
pub fn error_reply(error: &ReplyError) -> Object {
    json!({"error": error}).into()
}

impl Writer {
    /// Tells the agent how much of the timeout is left.
    pub fn timeout_field(&self) -> (&'static str, Field) {
        ("timeout_ms", whole_milliseconds(self.terms.time_left()).into())
    }

    /// Sends the request that makes the write.
    pub fn write(&mut self, name: &str, mut fields: Vec<(&str, Field)>) -> Result<Object, Failure> {
        let terms = &self.terms;
        fields.extend([("wait", terms.awaits_copy.into()), self.timeout_field()]);
        fields.extend(terms.condition.as_ref().map(|condition| match condition {
            Condition::Version(version) => ("if_version", version.as_str().into()),
            Condition::Absent => ("if_absent", true.into()),
        }));
        if self.has_shared_edits {
            fields.push(("note", terms.note.clone().into()));
            fields.push(("deadline_ms", terms.deadline_ms.into()));
        }
        if *terms.fate.get_or_init(|| Fate::Sent) == Fate::Abandoned {
            return Err(Failure::failed(HANGS));
        }
        self.client.exchange(name, &fields)
    }
}

impl Terms {
    fn time_left(&self) -> Duration {
        self.timeout_at.saturating_duration_since(Instant::now())
    }
}

fn converse(
    control: Option<&Path>,
    mut terms: Terms,
    send: impl FnOnce(&mut Writer) -> Result<Object, Failure>,
) -> Result<Object, Failure> {
    let needs_shared_edits = terms.condition.is_some() || terms.note.is_some();
    match signed(&user_name(), terms.note.as_deref()) {
        Ok(note) => terms.note = Some(note),
        Err(error) => return Ok(error_reply(&error)),
    }
    let mut client = Client::connect(control)?;
    client.allow(terms.time_left())?;
    // This also keeps the write away from an agent that already hangs.
    let health = client.exchange("health", &[])?;
    if health.has("error") {
        return Ok(health);
    }
    let has_shared_edits = has_feature(&health, SHARED_EDITS);
    if needs_shared_edits && !has_shared_edits {
        return Ok(new_error("bad_request", TOO_OLD));
    }
    let value_limit = health.get("value_bytes").as_u64().map_or(usize::MAX, |limit| limit as usize);
    send(&mut Writer { client, has_shared_edits, value_limit, terms })
}

fn new_error(code: &'static str, text: &str) -> Object {
    error_reply(&ReplyError::new(code, text))
}

/// Makes an error say whether the write was made.
fn with_outcome(mut reply: Object, fate: &Fate) -> Object {
    let Some(error) = reply.object("error") else { return reply };
    let code = error.text("code").unwrap_or_default();
    if UNCONFIRMED.contains(&&*code) {
        return reply;
    }
    let is_unwritten =
        *fate == Fate::Abandoned || error.get("not_run") == true || REFUSALS.contains(&&*code);
    let message = error.text("message").unwrap_or_default();
    let mut error = ReplyError { code: code.into(), message, details: None, not_run: false };
    if is_unwritten {
        error = error.unwritten();
    } else {
        error.message.insert_str(0, "the write may have been made, so check before you retry: ");
    }
    reply.insert("error", Field::of(&error).0);
    reply
}

/// Puts the user's name before the note.
pub fn signed(name: &str, note: Option<&str>) -> Result<String, ReplyError> {
    let fits = |(at, c): &(usize, char)| at + c.len_utf8() <= MAX_NAME_BYTES;
    let name: String = name.char_indices().take_while(fits).map(|(_, c)| c).collect();
    let Some(note) = note else { return Ok(name) };
    let signature = format!("{name}: ");
    let room = MAX_NOTE_BYTES - signature.len();
    if note.len() > room {
        let text = format!(
            "the note is {} bytes long, and only {room} fit after your user name; shorten it",
            note.len()
        );
        return Err(ReplyError::new("note_too_long", text));
    }
    Ok(signature + note)
}

/// Under `sudo`, this is the user who ran it. A container's user may have only a number.
pub fn user_name() -> String {
    let id = Uid::current();
    let sudo_user = env::var("SUDO_USER").ok().filter(|name| !name.is_empty());
    let name = sudo_user.or_else(|| Some(User::from_uid(id).ok()??.name));
    name.unwrap_or_else(|| format!("user {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_is_shortened_but_a_note_never_is() {
        let name = format!("a{}", "ü".repeat(40));
        assert_eq!(signed(&name, None).unwrap(), name[..31]);
        assert_eq!(signed(&name, Some(&"x".repeat(95))).unwrap().len(), MAX_NOTE_BYTES);
        assert_eq!(signed(&name, Some(&"x".repeat(96))).unwrap_err().code, "note_too_long");
    }
}

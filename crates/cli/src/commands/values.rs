//! Reads a value from the command line or standard input, and prints one.

use std::io::{self, ErrorKind, Write};
use std::path::Path;

use grapevine_cluster::support::{BYTES_KEY, decode_text};
use grapevine_cluster::{Error, Value};
use grapevine_embed::value_from_text;

use super::scope::Scope;
use super::{json_of, note, plain_text, print, shown};
use crate::args::{GetArgs, ValueArgs};
use crate::client::{Client, Field, failure_for};
use crate::failure::Failure;
use crate::input;
use crate::json_text::{self, Object};
use crate::protocol::ReplyError;

/// The most to read from standard input. No setting allows a larger value.
const MAX_INPUT_MIB: u64 = 16;

const KEPT_AS_TEXT: &str = "the value is a string, because as a number it wouldn't print the way \
                            you typed it; write a number like 0.5 or 1000, or add --raw to confirm \
                            the string";
const NOT_A_BOOLEAN: &str = "the value is a string; write true or false in lowercase for a boolean, \
                             or add --raw to confirm the string";
const NAMES_A_FILE: &str = "storing the name of the file; for its contents, use `- < FILE`";
const TRIMMED: &str = "the white space around the text was removed; to keep it, add --raw";
const NOT_ONLY_JSON: &str = "the value is a string, because the input as a whole is not JSON; remove \
                             any comments around the JSON, or add --raw to confirm the string";
const READ_AS_JSON: &str = "the input was read as JSON, without its formatting; to store the file \
                            exactly, add --raw";

/// Why the user's value is refused.
pub enum Refusal {
    /// The agent would refuse it with this error.
    TooLarge(ReplyError),
    Other(Failure),
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        Refusal::Other(failure)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        match error {
            Error::ValueTooLarge { .. } => Refusal::TooLarge(error.into()),
            error => Refusal::Other(error.into()),
        }
    }
}

/// Returns the value that the user has given, as JSON for a request. With `--json`, a value that is
/// too large for any agent gets the error reply that a slightly smaller one would.
pub fn read(args: ValueArgs) -> Result<Field, Failure> {
    match given(&args) {
        Ok(value) => Ok(Field::of(&value)),
        Err(Refusal::Other(failure)) => Err(failure),
        Err(Refusal::TooLarge(error)) => Err(failure_for(&error)),
    }
}

/// Reads the value for a key.
pub fn read_for(key: &str, args: ValueArgs) -> Result<Field, Failure> {
    check_is_one_entry(key, &args)?;
    read(args)
}

/// Fails if the two arguments look like `a=1 b=2`.
pub fn check_is_one_entry(key: &str, args: &ValueArgs) -> Result<(), Failure> {
    // Base64 ends with `=`.
    let is_entry = |text: &str| {
        text.starts_with(char::is_alphanumeric) && text.trim_end_matches('=').contains('=')
    };
    if is_entry(key) && is_entry(&args.value) && !args.raw {
        return Err(Failure::Usage(
            "this looks like two keys; write KEY VALUE, use `grapevine update` for several of the \
             agent's keys, or add --raw if the key does contain `=`"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Prints the value of a key.
pub fn get(args: &GetArgs, scope: Scope, key: &str, peer: Option<&str>) -> Result<(), Failure> {
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let fields = [("key", key.into()), ("peer", peer.into())];
    let reply = client.exchange(scope.get_request(), &fields)?;
    if !args.raw || reply.has("error") {
        let failure = |error: &Object| scope.explain_get(&mut client, key, error);
        return print(&args.client, reply, failure, lines);
    }
    let json = json_of(&reply, "value");
    let may_be_bytes = json.starts_with('"') || json.starts_with(&format!(r#"{{"{BYTES_KEY}""#));
    let value = may_be_bytes.then(|| serde_json::from_str::<Value>(json).ok()).flatten();
    let bytes = value.and_then(|value| value.decode::<Vec<u8>>().ok());
    let bytes = bytes.unwrap_or_else(|| plain_text(json).into_bytes());
    let mut out = io::stdout().lock();
    out.write_all(&bytes)?;
    Ok(out.flush()?)
}

/// Returns the value that the user has given.
pub fn given(args: &ValueArgs) -> Result<Value, Refusal> {
    match (args.value.as_str(), args.raw) {
        ("-", true) => exact(&standard_input()?),
        ("-", false) => piped(&standard_input()?),
        (text, true) => {
            if Path::new(text).is_file() {
                note(NAMES_A_FILE);
            }
            Ok(Value::encode(text)?)
        }
        (text, false) => typed(text),
    }
}

fn exact(bytes: &[u8]) -> Result<Value, Refusal> {
    Ok(str::from_utf8(bytes).map_or_else(|_| Value::encode(bytes), Value::encode)?)
}

/// A single line loses the white space around it, such as the newline that `echo` and `get` add. A
/// longer text keeps it.
fn piped(bytes: &[u8]) -> Result<Value, Refusal> {
    let text = decode_text(bytes).map_err(|_| {
        Failure::failed("standard input is not UTF-8 text; add --raw to store it as bytes")
    })?;
    if text.is_empty() {
        // The command that feeds the pipe has probably failed.
        let problem = "standard input is empty; add --raw to store an empty value";
        return Err(Failure::failed(problem).into());
    }
    let line = text.trim();
    if !line.contains('\n') {
        let value = typed(line)?;
        if value.as_str() == Some(line) && line != text.trim_end_matches(['\r', '\n']) {
            note(TRIMMED);
        }
        return Ok(value);
    }
    let value = value_from_text(&text)?;
    if value.as_str() != Some(&text) {
        note(READ_AS_JSON);
    } else if text.lines().any(|line| line.starts_with(['{', '['])) {
        note(NOT_ONLY_JSON);
    }
    Ok(value)
}

fn typed(text: &str) -> Result<Value, Refusal> {
    let value = value_from_text(text)?;
    if value.as_str().is_some() && text.parse::<serde_json::Number>().is_ok() {
        note(KEPT_AS_TEXT);
    }
    if value.as_str().is_some() && text.to_ascii_lowercase().parse::<bool>().is_ok() {
        note(NOT_A_BOOLEAN);
    }
    Ok(value)
}

fn standard_input() -> Result<Vec<u8>, Refusal> {
    input::bytes(io::stdin(), MAX_INPUT_MIB).map_err(|error| {
        let text = format!("cannot read standard input: {error}");
        match error.kind() {
            ErrorKind::FileTooLarge => Refusal::TooLarge(ReplyError::new("value_too_large", text)),
            _ => Refusal::Other(Failure::Failed(text)),
        }
    })
}

fn lines(reply: &Object) -> Vec<String> {
    let Some(json) = reply.json("value") else { return Vec::new() };
    let Some(text) = json_text::string(json) else { return vec![plain_text(json)] };
    // Scripts need the string without quotes, and a text file without a second newline.
    let text = shown(&text);
    vec![text.strip_suffix('\n').unwrap_or(&text).to_owned()]
}

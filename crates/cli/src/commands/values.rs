//! Reads a value from the command line or standard input, and prints one.

use std::io::{self, Write};
use std::path::Path;

use grapevine_cluster::support::decode_text;
use grapevine_embed::value_from_text;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::scope::Scope;
use super::{note, plain_text, print, shown};
use crate::args::{GetArgs, ValueArgs};
use crate::client::Client;
use crate::failure::Failure;
use crate::input;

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

/// Returns the value that the user has given, as JSON for a request.
pub fn read(args: ValueArgs) -> Result<Value, Failure> {
    match (args.value.as_str(), args.raw) {
        ("-", true) => exact(standard_input()?),
        ("-", false) => piped(&standard_input()?),
        (text, true) => {
            if Path::new(text).is_file() {
                note(NAMES_A_FILE);
            }
            Ok(text.into())
        }
        (text, false) => typed(text),
    }
}

/// Reads the value for a key, unless the two arguments look like `a=1 b=2`.
pub fn read_for(key: &str, args: ValueArgs) -> Result<Value, Failure> {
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
    read(args)
}

/// Prints the value of a key.
pub fn get(args: &GetArgs, scope: Scope, key: &str, peer: Option<&str>) -> Result<(), Failure> {
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let fields = [("key", key.into()), ("peer", peer.into())];
    let mut reply = client.exchange(scope.get_request(), &fields)?;
    if !args.raw || reply.contains_key("error") {
        let failure = |error: &Value| scope.explain_get(&mut client, key, error);
        return print(&args.client, reply, failure, lines);
    }
    let json = reply.remove("value").unwrap_or_default();
    let value = grapevine_cluster::Value::deserialize(&json).map_err(Failure::failed)?;
    let bytes = match value.decode::<Vec<u8>>() {
        Ok(bytes) if !json.is_array() => bytes,
        _ => plain_text(&json).into_bytes(),
    };
    let mut out = io::stdout().lock();
    out.write_all(&bytes)?;
    Ok(out.flush()?)
}

pub fn to_json(value: grapevine_cluster::Value) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

fn exact(bytes: Vec<u8>) -> Result<Value, Failure> {
    match String::from_utf8(bytes) {
        Ok(text) => Ok(text.into()),
        Err(binary) => Ok(to_json(grapevine_cluster::Value::encode(binary.as_bytes())?)),
    }
}

/// A single line loses the white space around it, such as the newline that `echo` and `get` add. A
/// longer text keeps it.
fn piped(bytes: &[u8]) -> Result<Value, Failure> {
    let text = decode_text(bytes).map_err(|_| {
        Failure::failed("standard input is not UTF-8 text; add --raw to store it as bytes")
    })?;
    if text.is_empty() {
        // The command that feeds the pipe has probably failed.
        return Err(Failure::failed("standard input is empty; add --raw to store an empty value"));
    }
    let line = text.trim();
    if !line.contains('\n') {
        let value = typed(line)?;
        if value == line && line != text.trim_end_matches(['\r', '\n']) {
            note(TRIMMED);
        }
        return Ok(value);
    }
    let value = to_json(value_from_text(&text)?);
    if value != *text {
        note(READ_AS_JSON);
    } else if text.lines().any(|line| line.starts_with(['{', '['])) {
        note(NOT_ONLY_JSON);
    }
    Ok(value)
}

fn typed(text: &str) -> Result<Value, Failure> {
    let value = to_json(value_from_text(text)?);
    if value.is_string() && text.parse::<serde_json::Number>().is_ok() {
        note(KEPT_AS_TEXT);
    }
    if value.is_string() && text.to_ascii_lowercase().parse::<bool>().is_ok() {
        note(NOT_A_BOOLEAN);
    }
    Ok(value)
}

fn standard_input() -> Result<Vec<u8>, Failure> {
    input::bytes(io::stdin(), MAX_INPUT_MIB)
        .map_err(|error| Failure::Failed(format!("cannot read standard input: {error}")))
}

fn lines(reply: &Map<String, Value>) -> Vec<String> {
    match reply.get("value") {
        // Scripts need the string without quotes, and a text file without a second newline.
        Some(Value::String(text)) => {
            let text = shown(text);
            vec![text.strip_suffix('\n').unwrap_or(&text).to_owned()]
        }
        value => value.map(plain_text).into_iter().collect(),
    }
}

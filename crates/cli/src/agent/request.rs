//! Splits a request line into its ID, name and fields.

use std::fmt::{self, Display};

use grapevine_service::json;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::lines::Line;
use crate::protocol::{Fields, Problem};

/// The names of all requests.
pub const NAMES: &str = "set, update, delete, get, find, keys, state, members, owners, ping, join, \
                         wait_joined, services, stats, health, metrics, events, watch, act, \
                         act_all, tell_all, wait_for, serve, withdraw, reply, \
                         announce, resume, restore, known, \
                         shared_set, shared_delete, shared_get, shared_list, shared_watch, \
                         shared_export, shared_import, publish, subscribe, \
                         forget, keyring, keyring_add, keyring_use, keyring_remove, \
                         keyring_encryption, keyring_off and leave";

/// A request, or as much as is known about one that can't be read.
pub struct Request<'a> {
    pub id: Box<RawValue>,
    /// Empty if it is unknown.
    pub name: String,
    /// The call that a `reply` is for.
    pub replies_to: Option<u64>,
    /// Borrowed rather than copied, because they may contain encryption keys.
    pub fields: Result<Fields<'a>, Problem>,
}

impl<'a> Request<'a> {
    /// Parses a line. If it was cut off, `too_long` gets the request's name and explains why.
    pub fn parse(line: Line<'a>, too_long: impl FnOnce(&str) -> Problem) -> Request<'a> {
        let bytes = match line {
            Line::Bytes(bytes) => bytes,
            Line::TooLong { start } => return Request::unreadable(start, too_long),
        };
        let bytes: &[u8] = json::repair(bytes);
        match object(bytes) {
            Ok(fields) => Request::of(fields),
            Err(problem) => Request::unreadable(bytes, |_| problem),
        }
    }

    fn of(mut fields: Fields<'a>) -> Request<'a> {
        let id = fields.remove("id").map(RawValue::to_owned).unwrap_or_default();
        let name: Result<String, _> = match fields.remove("do") {
            Some(name) => serde_json::from_str(name.get()).map_err(|_| bad("`do` is not a string")),
            None => Err(bad(format!("missing field `do`; the requests are {NAMES}"))),
        };
        let may_be_reply = name.as_ref().ok().is_none_or(|name| name == "reply");
        let call = fields.get("call").filter(|_| may_be_reply);
        let replies_to = call.and_then(|call| call.get().parse().ok());
        match name {
            Ok(name) => Request { id, name, replies_to, fields: Ok(fields) },
            Err(problem) => Request { id, name: String::new(), replies_to, fields: Err(problem) },
        }
    }

    /// Salvages the first fields, so that neither the client nor the caller of the call that it
    /// replies to is left waiting.
    fn unreadable(start: &'a [u8], problem: impl FnOnce(&str) -> Problem) -> Request<'a> {
        let mut fields = Fields::new();
        // The error for any other value would contain a copy of it, and it may be an encryption
        // key.
        if start.trim_ascii_start().starts_with(b"{") {
            let mut reader = serde_json::Deserializer::from_slice(start);
            // This fails where the line is cut off or invalid.
            let _ = reader.deserialize_map(FirstFields(&mut fields));
        }
        let request = Request::of(fields);
        Request { fields: Err(problem(&request.name)), ..request }
    }
}

fn object(bytes: &[u8]) -> Result<Fields<'_>, Problem> {
    let no_object = |why: &dyn Display| bad(format!("the line is not a JSON object: {why}"));
    // For valid JSON of another type, the error would show the value. A string may be an encryption
    // key.
    if bytes.trim_ascii_start().starts_with(b"\"") {
        return Err(no_object(&"it is a string"));
    }
    serde_json::from_slice(bytes)
        .map_err(|error| no_object(if error.is_data() { &"it is another type" } else { &error }))
}

fn bad(text: impl Into<String>) -> Problem {
    Problem::new("bad_request", text)
}

/// Collects the fields of an object up to the first error.
struct FirstFields<'a, 'f>(&'f mut Fields<'a>);

impl<'a> Visitor<'a> for FirstFields<'a, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut map: M) -> Result<(), M::Error> {
        let mut next = map.next_key()?;
        while let Some(name) = next {
            let value = map.next_value()?;
            // A number may have been cut off, unless something follows it.
            next = map.next_key()?;
            self.0.insert(name, value);
        }
        Ok(())
    }
}

//! The note and the options of a write to shared keys.

use std::env;

use grapevine_cluster::support::MAX_NOTE_BYTES;
use nix::unistd::{Uid, User};

use super::write::{self, Writer};
use crate::args::SharedWriteArgs;
use crate::client::{Field, error_reply, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::protocol::ReplyError;

/// A longer user name is shortened, to leave room for the note.
const MAX_NAME_BYTES: usize = 32;

/// Like [`write::run`], but `send` also gets the fields for `--note` and `--no-wait`.
pub fn run(
    args: &SharedWriteArgs,
    send: impl FnOnce(&mut Writer, Vec<(&str, Field)>) -> Result<Object, Failure> + Send + 'static,
) -> Object {
    let note = args.note.clone().filter(|note| !note.is_empty());
    let awaits_copy = !args.no_wait;
    write::run(&args.client.agent, args.timeout, move |writer| {
        // Looking up the user's name can be slow, so the timeout has to cover it.
        match signed(&user_name(), note.as_deref()) {
            Ok(note) => send(writer, vec![("note", note.into()), ("wait", awaits_copy.into())]),
            Err(error) => Ok(error_reply(&error)),
        }
    })
}

/// Converts the error of a write.
pub fn failure_of(error: &Object) -> Failure {
    if error.get("code") == "conflict" {
        return Failure::Conflict(error.text("message").unwrap_or_default());
    }
    refused(error)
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

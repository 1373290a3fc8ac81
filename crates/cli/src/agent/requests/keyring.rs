//! Requests that manage encryption keys. Errors never echo an invalid value, because it may be a
//! key.

use grapevine_cluster::keyring::{Encryption, KeyId, Keyring, SecretKey};
use grapevine_cluster::{Error, Node};
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::agent::requests::joining::{Query, WhileJoining};
use crate::agent::running::Agent;
use crate::agent::state::key_file::{Change, Edit};
use crate::protocol::Fields;
use crate::protocol::{Reply, ReplyError};

/// The `keyring` request.
pub struct List;

impl List {
    pub fn parse(name: &str, fields: Fields<'_>) -> Result<List, ReplyError> {
        only_force(name, fields).map(|_| List)
    }
}

impl Query for List {
    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        Ok(Reply::keyring(&agent.node, agent.keys.file(), None))
    }
}

impl Change {
    pub fn add_keys(name: &str, mut fields: Fields<'_>) -> Result<Change, ReplyError> {
        let added = secret_keys(name, take(name, &mut fields, "secret_keys")?)?;
        let change = Change::new(name, fields, Box::new(|held| add(held, added)))?;
        // Adding a key can't cut anyone off.
        Ok(Change { is_forced: true, ..change })
    }

    pub fn use_key(name: &str, mut fields: Fields<'_>) -> Result<Change, ReplyError> {
        let id = key_id(name, take(name, &mut fields, "key_id")?)?;
        Change::new(name, fields, Box::new(move |held| of_node(held)?.use_key(id).map(drop)))
    }

    pub fn remove_key(name: &str, mut fields: Fields<'_>) -> Result<Change, ReplyError> {
        let id = key_id(name, take(name, &mut fields, "key_id")?)?;
        Change::new(name, fields, Box::new(move |held| of_node(held)?.remove(id)))
    }

    pub fn encryption(name: &str, mut fields: Fields<'_>) -> Result<Change, ReplyError> {
        let step = text(take(name, &mut fields, "encryption")?).and_then(|step| step.parse().ok());
        let step = step.ok_or_else(|| bad(name, "`encryption` must be accept, send or require"))?;
        let edit: Edit = Box::new(move |held| {
            let keyring = of_node(held)?;
            *keyring = keyring.clone().with_encryption(step);
            Ok(())
        });
        Change::new(name, fields, edit)
    }

    pub fn off(name: &str, fields: Fields<'_>) -> Result<Change, ReplyError> {
        Change::new(name, fields, Box::new(off))
    }

    fn new(name: &str, other_fields: Fields<'_>, edit: Edit) -> Result<Change, ReplyError> {
        Ok(Change { edit, is_forced: only_force(name, other_fields)? })
    }
}

impl Query for Change {
    /// Safety checks need the full member list. Forced changes can't wait, because the agent may
    /// need them in order to join.
    fn while_joining(&self, _: &Node) -> WhileJoining {
        if self.is_forced { WhileJoining::AnswerInPart } else { WhileJoining::Wait }
    }

    fn answer(self, agent: &Agent) -> Result<Reply, ReplyError> {
        agent.keys.change(&agent.node, self)
    }
}

fn bad(name: &str, problem: &str) -> ReplyError {
    ReplyError::new("bad_request", format!("{name}: {problem}"))
}

fn take<'a>(name: &str, fields: &mut Fields<'a>, field: &str) -> Result<&'a str, ReplyError> {
    fields.remove(field).ok_or_else(|| bad(name, &format!("missing field `{field}`")))
}

/// Reads `force`, and rejects any other field.
fn only_force(name: &str, mut fields: Fields<'_>) -> Result<bool, ReplyError> {
    let force = fields.remove("force").map_or(Some(false), other_than_text);
    if !fields.is_empty() {
        return Err(bad(name, "the request contains an unknown field"));
    }
    force.ok_or_else(|| bad(name, "`force` must be true or false"))
}

/// Reads a string, which may contain a misplaced encryption key.
fn text(value: &str) -> Option<Zeroizing<String>> {
    serde_json::from_str(value).ok()
}

/// Reads a non-string value. Strings are rejected up front, because the parser would copy them into
/// its error without erasing the copy.
fn other_than_text<T: DeserializeOwned>(value: &str) -> Option<T> {
    serde_json::from_str(Some(value).filter(|json| !json.starts_with('"'))?).ok()
}

fn key_id(name: &str, value: &str) -> Result<KeyId, ReplyError> {
    let id = text(value).and_then(|id| id.parse().ok());
    id.ok_or_else(|| bad(name, "`key_id` must be eight hexadecimal digits, like 0a1b2c3d"))
}

fn secret_keys(name: &str, value: &str) -> Result<Vec<SecretKey>, ReplyError> {
    let texts: Option<Vec<Zeroizing<String>>> = other_than_text(value);
    let texts = texts
        .filter(|texts| !texts.is_empty())
        .ok_or_else(|| bad(name, "`secret_keys` is not an array of keys in base64"))?;
    let keys = texts.iter().zip(1..).map(|(text, n): (_, usize)| {
        text.trim().parse().map_err(|_| {
            bad(
                name,
                &format!(
                    "key {n} of `secret_keys` is invalid; a key is 32 random bytes in base64, \
                     which is 44 characters long"
                ),
            )
        })
    });
    keys.collect()
}

/// Adds keys. A node without keys starts at the `accept` step: it still sends unencrypted
/// datagrams, but also accepts encrypted ones.
fn add(held: &mut Option<Keyring>, added: Vec<SecretKey>) -> Result<(), Error> {
    for key in added {
        match held {
            Some(keyring) => drop(keyring.add(key)?),
            None => *held = Some(Keyring::new(key).with_encryption(Encryption::Accept)),
        }
    }
    Ok(())
}

fn off(held: &mut Option<Keyring>) -> Result<(), Error> {
    match held.as_ref().map(Keyring::encryption) {
        None | Some(Encryption::Accept) => {
            *held = None;
            Ok(())
        }
        Some(step) => {
            let first = if step == Encryption::Require {
                "to `send` and then to `accept`"
            } else {
                "to `accept`"
            };
            let problem = format!(
                "encryption is `{step}`, so other nodes may still encrypt; change it {first} on \
                 all nodes before `off`"
            );
            Err(Error::keyring(problem))
        }
    }
}

fn of_node(held: &mut Option<Keyring>) -> Result<&mut Keyring, Error> {
    held.as_mut().ok_or_else(|| Error::keyring("this node has no keys; add one first".to_owned()))
}

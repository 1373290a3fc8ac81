//! The `keygen` and `keyring` commands.

use std::io::{self, Read, Write};
use std::path::Path;

use grapevine_cluster::Error;
use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::keyring::{KeyId, Keyring, SecretKey};
use zeroize::Zeroizing;

use super::{aligned, heading, print, show};
use crate::args::{ClientArgs, KeyringArgs, KeyringCommand, StepArgs};
use crate::client::{Client, Field, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::printable;
use crate::table::Cell;

/// The maximum number of bytes to read from standard input.
const MAX_INPUT_BYTES: usize = 64 << 10;

/// Generates an encryption key, and prints it or writes it to a file.
pub fn generate(output: Option<&Path>) -> Result<(), Failure> {
    let key = SecretKey::generate()?;
    match output {
        Some(path) => KeyFile::new(path).create(&Keyring::new(key.clone()))?,
        None => {
            let mut out = io::stdout().lock();
            writeln!(out, "{}", key.to_base64().as_str())?;
            out.flush()?;
        }
    }
    // Standard output contains only the key.
    let _ = writeln!(io::stderr(), "key id {}", key.id());
    Ok(())
}

pub fn run(args: &KeyringArgs) -> Result<(), Failure> {
    let Some(change) = &args.change else {
        return show(&args.client, "keyring", &[("partial", args.partial.into())], list);
    };
    match change {
        KeyringCommand::Add { file, client } => add(file, client),
        KeyringCommand::Use { id, args } => take_step("keyring_use", Some(key_id(id)?), args),
        KeyringCommand::Remove { id, args } => take_step("keyring_remove", Some(key_id(id)?), args),
        KeyringCommand::Encryption { step, args } => {
            take_step("keyring_encryption", Some(("encryption", step.as_str().into())), args)
        }
        KeyringCommand::Off(args) => take_step("keyring_off", None, args),
    }
}

fn key_id(id: &str) -> Result<(&'static str, Field), Failure> {
    let id: KeyId = id.parse().map_err(|error: Error| Failure::Usage(error.to_string()))?;
    Ok(("key_id", id.to_string().into()))
}

fn take_step(name: &str, field: Option<(&str, Field)>, args: &StepArgs) -> Result<(), Failure> {
    let fields: Vec<_> = field.into_iter().chain([("force", args.force.into())]).collect();
    show(&args.client, name, &fields, changed)
}

fn add(file: &Path, client: &ClientArgs) -> Result<(), Failure> {
    let keyring = if file == Path::new("-") { from_input()? } else { KeyFile::new(file).load()? };
    // Large enough for all keys, because a string that grows leaves copies in memory.
    let mut request = Zeroizing::new(String::with_capacity(128 + keyring.keys().count() * 64));
    request.push_str("{\"do\":\"keyring_add\",\"secret_keys\":[");
    for (n, key) in keyring.keys().enumerate() {
        for part in [if n == 0 { "\"" } else { ",\"" }, key.to_base64().as_str(), "\""] {
            request.push_str(part);
        }
    }
    request.push_str("]}\n");
    let reply = Client::connect(client.agent.control.as_deref())?.exchange_text(&request)?;
    print(client, reply, refused, changed)
}

/// Reads keys from standard input.
fn from_input() -> Result<Keyring, Failure> {
    let mut text = Zeroizing::new(vec![0; MAX_INPUT_BYTES + 1]);
    let mut filled = 0;
    // Reads of this size bypass the standard input buffer, which would keep a copy.
    let mut input = io::stdin().lock();
    while filled <= MAX_INPUT_BYTES {
        match input.read(&mut text[filled..]) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error.into()),
        }
    }
    if filled > MAX_INPUT_BYTES {
        return Err(Failure::failed(
            "standard input is larger than 64 KiB; check that it is the right file",
        ));
    }
    grapevine_cluster::keyring::parse(&text[..filled]).map_err(|error| match error {
        Error::Keyring { problem, .. } => Failure::Failed(format!("standard input: {problem}")),
        error => error.into(),
    })
}

/// The keys, the encryption step and the key file.
fn list(reply: &Object) -> Vec<String> {
    let text = |field: &str| reply.text(field).as_deref().map(printable);
    let keys = |field| reply.objects(field);
    let alive = reply.get("alive");
    let row = |key: &Object, usage: &str| {
        let id = printable(&key.text("key_id").unwrap_or_default());
        let numbers = [
            key.get("decrypted").to_string(),
            format!("{} of {alive}", key.get("members")),
            format!("{} of {alive}", key.get("encrypting")),
        ];
        [Cell::left(id), Cell::left(usage)].into_iter().chain(numbers.map(Cell::right)).collect()
    };
    let mut rows = vec![heading(&["KEY ID", "USE"], &["DECRYPTED", "HAVE IT", "ENCRYPT WITH IT"])];
    let usage = |key: &Object| if key.get("encrypts") == true { "encrypts" } else { "decrypts" };
    rows.extend(keys("keyring").map(|key| row(&key, usage(&key))));
    rows.extend(keys("missing").map(|key| row(&key, "missing")));
    let mut lines = if rows.len() > 1 { aligned(&rows) } else { Vec::new() };
    lines.push(match text("encryption") {
        Some(step) => format!("encryption {step}"),
        None => "no keys: datagrams and calls are not encrypted".to_owned(),
    });
    lines.extend(text("key_file").map(|file| format!("key file {file}")));
    lines
}

/// The changed keys, and how long the change lasts.
fn changed(reply: &Object) -> Vec<String> {
    let mut lines = list(reply);
    let has_file = reply.has("key_file");
    if reply.get("saved") != true {
        let lasts = if has_file {
            "the key file is unchanged: remove --key-file before the agent starts again"
        } else {
            "the change lasts until the agent exits, because it has no key file"
        };
        lines.push(lasts.to_owned());
    }
    lines
}

//! The commands for shared keys.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use grapevine_embed::{unix_milliseconds, whole_milliseconds};

use super::discovery::shared_view::SharedView;
use super::scope::{Scope, is_missing};
use super::{
    PART_BYTES, aligned, backup, escaped, note, nothing, print, table_text, values, watch,
};
use crate::args::{ClientArgs, ControlArgs, SharedCommand, SharedWriteArgs};
use crate::client::{Client, Field, field_of, refused};
use crate::failure::Failure;
use crate::input;
use crate::json_text::Object;
use crate::plain;
use crate::protocol::shared::ExportedEntry;
use crate::table::Cell;

/// The limit for an imported file. The largest backup that `shared export` writes is half of this.
const MAX_BACKUP_MIB: u64 = 1_024;

pub fn run(command: SharedCommand) -> Result<(), Failure> {
    match command {
        SharedCommand::Set { key, value, ttl, args } => {
            let ttl_ms = ttl.map(whole_milliseconds);
            let fields = vec![
                ("key", key.as_str().into()),
                ("value", values::read_for(&key, value, args.client.json)?),
                ("ttl_ms", ttl_ms.into()),
            ];
            write("shared_set", fields, &args)
        }
        SharedCommand::Get { key, args } => values::get(&args, Scope::Shared, &key, None),
        SharedCommand::Delete { key, args } => delete(&key, args),
        SharedCommand::Import { file, args } => import(&file, &args),
        SharedCommand::Export { prefix, allow_stale, agent } => {
            export(&prefix.unwrap_or_default(), allow_stale, &agent)
        }
        SharedCommand::List { prefix, client } => list(&prefix.unwrap_or_default(), &client),
        SharedCommand::Watch(args) => watch(SharedView::default(), &args),
    }
}

fn delete(key: &str, mut args: SharedWriteArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let start = Instant::now();
    client.allow(args.timeout)?;
    let fields = [("key", key.into()), ("timeout_ms", whole_milliseconds(args.timeout).into())];
    if is_missing(&client.exchange("shared_get", &fields)?)
        && let Some(error) = Scope::Shared.explain_delete(&mut client, key)
    {
        return print(&args.client, error, refused, nothing);
    }
    // Delete even a missing key, because an earlier write may still be on its way.
    args.timeout = args.timeout.saturating_sub(start.elapsed());
    let reply = write_and_wait(client, "shared_delete", vec![("key", key.into())], &args)?;
    print(&args.client, reply, refused, nothing)
}

fn write(name: &str, fields: Vec<(&str, Field)>, args: &SharedWriteArgs) -> Result<(), Failure> {
    let client = Client::connect(args.client.agent.control.as_deref())?;
    print(&args.client, write_and_wait(client, name, fields, args)?, refused, nothing)
}

fn write_and_wait(
    mut client: Client,
    name: &str,
    mut fields: Vec<(&str, Field)>,
    args: &SharedWriteArgs,
) -> Result<Object, Failure> {
    fields.push(("wait", (!args.no_wait).into()));
    fields.push(("timeout_ms", whole_milliseconds(args.timeout).into()));
    client.allow(args.timeout)?;
    client.exchange(name, &fields)
}

fn import(file: &Path, args: &SharedWriteArgs) -> Result<(), Failure> {
    let backup::Contents { entries, expired, unknown_fields } = read_backup(file)?;
    for field in unknown_fields {
        note(&format!("ignoring the field `{field}`, which is misspelled or from a later version"));
    }
    let mut client = Client::connect(args.client.agent.control.as_deref())?;
    let mut offset = 0;
    let mut part = Vec::new();
    let mut part_bytes = 0;
    for (index, entry) in entries.iter().enumerate() {
        let entry = serde_json::to_string(entry).map_err(Failure::failed)?;
        let bytes = entry.len();
        if part_bytes + bytes > PART_BYTES {
            let full = std::mem::take(&mut part);
            let fields =
                [("entries", Field::list(&full)), ("offset", offset.into()), ("more", true.into())];
            let reply = client.exchange("shared_import", &fields)?;
            if reply.has("error") {
                return print(&args.client, reply, refused, nothing);
            }
            offset = index;
            part_bytes = 0;
        }
        part.push(entry);
        part_bytes += bytes;
    }
    let fields = vec![("entries", Field::list(&part)), ("offset", offset.into())];
    let mut reply = write_and_wait(client, "shared_import", fields, args)?;
    if !reply.has("error") {
        reply.insert("imported", entries.len().to_string());
        reply.insert("skipped", expired.to_string());
    }
    let noun = if entries.len() == 1 { "key" } else { "keys" };
    let mut summary = format!("imported {} {noun}", entries.len());
    if expired > 0 {
        summary += &format!(", and skipped {expired} that expired after the backup");
    }
    let failure = |error: &Object| match error.get("code").as_str() {
        // The agent's message names only one of the keys.
        Some("not_replicated") => Failure::failed(
            "the keys were imported, but no other member has all of them yet; check that another \
             member is reachable, or allow more time with --timeout",
        ),
        _ => refused(error),
    };
    print(&args.client, reply, failure, |_| vec![summary])
}

fn read_backup(file: &Path) -> Result<backup::Contents, Failure> {
    let (name, text) = if file == Path::new("-") {
        ("standard input".to_owned(), input::text(io::stdin(), MAX_BACKUP_MIB))
    } else {
        (
            file.display().to_string(),
            File::open(file).and_then(|file| input::text(file, MAX_BACKUP_MIB)),
        )
    };
    let now_ms = unix_milliseconds(SystemTime::now());
    text.map_err(|error| error.to_string())
        .and_then(|text| backup::parse(text.as_bytes(), now_ms))
        .map_err(|problem| Failure::Failed(format!("nothing was imported from {name}: {problem}")))
}

fn export(prefix: &str, allow_stale: bool, agent: &ControlArgs) -> Result<(), Failure> {
    let mut client = Client::connect(agent.control.as_deref())?;
    let fields = [("prefix", prefix.into()), ("backup", (!allow_stale).into())];
    let reply = client.exchange("shared_export", &fields)?;
    if let Some(error) = reply.object("error") {
        return Err(refused(&error));
    }
    let entries: Vec<ExportedEntry> = field_of(reply, "entries")?;
    if entries.is_empty() && !prefix.is_empty() {
        return Err(Failure::Failed(format!(
            "no shared key starts with {prefix:?}; to write a file, use `shared export > FILE`"
        )));
    }
    let out = BufWriter::new(io::stdout().lock());
    Ok(backup::write(entries, unix_milliseconds(SystemTime::now()), out)?)
}

fn list(prefix: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let fields = [("prefix", prefix.into()), ("backup", false.into())];
    let reply = client.exchange("shared_export", &fields)?;
    if reply.has("error") {
        return print(args, reply, refused, nothing);
    }
    let entries: Vec<ExportedEntry> = field_of(reply, "entries")?;
    if entries.is_empty() {
        Scope::Shared.explain_empty_list(&mut client, prefix);
    }
    let mut out = BufWriter::new(io::stdout().lock());
    if args.json {
        return Ok(backup::write(entries, unix_milliseconds(SystemTime::now()), out)?);
    }
    let rows: Vec<Vec<Cell>> = entries.into_iter().map(row).collect();
    for line in aligned(&rows) {
        writeln!(out, "{line}")?;
    }
    Ok(out.flush()?)
}

/// A key with its value, its origin, and what is left of its TTL.
fn row(entry: ExportedEntry) -> Vec<Cell> {
    let key = escaped(&entry.key);
    let value = table_text(&entry.msgpack.to_json());
    let origin = plain::origin(&entry.writer, entry.written_ms);
    let ttl = entry.ttl_ms.map(|ms| format!("for {}", plain::duration(Duration::from_millis(ms))));
    [key, value, origin, ttl.unwrap_or_default()].map(Cell::left).to_vec()
}

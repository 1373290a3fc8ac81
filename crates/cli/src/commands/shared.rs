//! The commands for shared keys.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use grapevine_cluster::Value;
use grapevine_cluster::support::{ROUTES_PREFIX, is_route, value_too_large};
use grapevine_embed::{unix_milliseconds, whole_milliseconds};
use grapevine_service::Record;

use super::discovery::shared_view::SharedView;
use super::scope::{Scope, is_missing};
use super::shared_write::{self, failure_of};
use super::values::Refusal;
use super::withheld::is_withheld;
use super::write::Writer;
use super::{
    PART_BYTES, aligned, backup, backup_records, escaped, history, note, nothing, print,
    table_text, values, watch, withheld,
};
use crate::args::{ClientArgs, ControlArgs, SharedCommand, SharedWriteArgs, ValueArgs};
use crate::client::{Client, Field, error_reply, field_of, refused};
use crate::failure::Failure;
use crate::input;
use crate::json_text::Object;
use crate::plain;
use crate::protocol::ReplyError;
use crate::protocol::shared::{Encoded, ExportedEntry, ImportedEntry};
use crate::table::Cell;

/// The limit for an imported file. A backup only exceeds it if the shared keys' limit was raised.
const MAX_BACKUP_MIB: u64 = 1_024;
/// In Base64, this much of a value fits on a line of any agent.
const PIECE_BYTES: usize = 512 << 10;

pub fn run(command: SharedCommand) -> Result<(), Failure> {
    match command {
        SharedCommand::Set { key, value, ttl, if_version, if_absent, args } => {
            let condition = if if_absent {
                ("if_absent", true.into())
            } else {
                ("if_version", if_version.into())
            };
            set(key, &value, ttl, condition, &args)
        }
        SharedCommand::Get { key, args } => values::get(&args, Scope::Shared, &key, None),
        SharedCommand::Delete { key, if_version, args } => delete(key, if_version, &args),
        SharedCommand::History { key, client } => history::run(&key, &client),
        SharedCommand::Lost { prefix, client } => {
            history::lost(&prefix.unwrap_or_default(), &client)
        }
        SharedCommand::Import { file, args } => import(&file, &args),
        SharedCommand::Export { prefix, allow_stale, agent } => {
            export(&prefix.unwrap_or_default(), allow_stale, &agent)
        }
        SharedCommand::List { prefix, client } => list(&prefix.unwrap_or_default(), &client),
        SharedCommand::Watch(args) => watch(SharedView::default(), &args),
        SharedCommand::Withheld(args) => withheld::run(&args),
    }
}

fn set(
    key: String,
    value: &ValueArgs,
    ttl: Option<Duration>,
    condition: (&'static str, Field),
    args: &SharedWriteArgs,
) -> Result<(), Failure> {
    values::check_is_one_entry(&key, value)?;
    let value = match values::given(value) {
        Ok(value) => Field::of(&value),
        Err(Refusal::TooLarge(error)) => return refuse(args, error),
        Err(Refusal::Other(failure)) => return refuse_input(args, failure),
    };
    let reply = shared_write::run(args, move |writer, mut fields| {
        let ttl = ("ttl_ms", ttl.map(whole_milliseconds).into());
        fields.extend([("key", key.into()), ("value", value), ttl, condition]);
        writer.write("shared_set", fields)
    });
    print(&args.client, reply, failure_of, nothing)
}

fn delete(key: String, if_version: Option<String>, args: &SharedWriteArgs) -> Result<(), Failure> {
    let reply = shared_write::run(args, move |writer, mut fields| {
        let timeout_ms = whole_milliseconds(writer.time_left());
        let read = [("key", key.as_str().into()), ("timeout_ms", timeout_ms.into())];
        // With a condition, a missing key is a conflict.
        if if_version.is_none()
            && is_missing(&writer.client.exchange("shared_get", &read)?)
            && !is_withheld(&mut writer.client, &key)
            && let Some(refusal) = Scope::Shared.explain_delete(&mut writer.client, &key)
        {
            return Ok(refusal);
        }
        // Delete even a missing key, because an earlier write may still be on its way.
        fields.extend([("key", key.into()), ("if_version", if_version.into())]);
        writer.write("shared_delete", fields)
    });
    print(&args.client, reply, failure_of, nothing)
}

fn import(file: &Path, args: &SharedWriteArgs) -> Result<(), Failure> {
    let backup::Contents { entries, records, expired, routes, unknown_fields, largest_by_hand } =
        match read_backup(file) {
            Ok(contents) => contents,
            Err(failure) => return refuse_input(args, failure),
        };
    for field in unknown_fields {
        note(&format!("ignoring the field `{field}`, which is misspelled or from a later version"));
    }
    if routes > 0 {
        note(&format!("ignoring the keys under {ROUTES_PREFIX}, which could undo a retirement"));
    }
    let count = entries.len();
    let mut reply = shared_write::run(args, move |writer, fields| {
        let limit = writer.health.get("value_bytes").as_u64().map_or(usize::MAX, |it| it as usize);
        if let Some((len, place)) = largest_by_hand.filter(|(len, _)| *len > limit) {
            let error = value_too_large(len, limit);
            let text = format!("nothing was imported: {place}{error}");
            return Ok(error_reply(&ReplyError::new(error.code(), text)));
        }
        let reply = send_entries(writer, entries, fields.clone())?;
        backup_records::import(writer, &records, fields, reply)
    });
    if !reply.has("error") {
        reply.insert("imported", count.to_string());
        reply.insert("skipped", expired.to_string());
    }
    let noun = if count == 1 { "key" } else { "keys" };
    let mut summary = format!("imported {count} {noun}");
    if expired > 0 {
        summary += &format!(", and skipped {expired} that expired after the backup");
    }
    let failure = |error: &Object| match error.get("code").as_str() {
        // The agent's message names only one of the keys.
        Some("not_replicated") => Failure::failed(
            "the keys were imported, but no other member has all of them yet; check that another \
             member is reachable, or allow more time with --timeout",
        ),
        _ => failure_of(error),
    };
    let about_records = backup_records::describe(&reply);
    if reply.has("error") && !args.client.json {
        // These records are in force, although the command fails.
        for line in &about_records {
            note(line);
        }
    }
    print(&args.client, reply, failure, |_| [vec![summary], about_records].concat())
}

/// Sends an import in parts, and returns the last reply. `fields` go into the last part.
fn send_entries(
    writer: &mut Writer,
    entries: Vec<ImportedEntry>,
    mut fields: Vec<(&str, Field)>,
) -> Result<Object, Failure> {
    let mut offset = 0;
    let mut part = Vec::new();
    let mut part_bytes = 0;
    for entry in entries.into_iter().flat_map(pieces) {
        let entry = serde_json::to_string(&entry).map_err(Failure::failed)?;
        if part_bytes + entry.len() > PART_BYTES {
            let fields =
                [("entries", Field::list(&part)), ("offset", offset.into()), ("more", true.into())];
            let reply = writer.client.exchange("shared_import", &fields)?;
            if reply.has("error") {
                return Ok(reply);
            }
            offset += part.len();
            part.clear();
            part_bytes = 0;
        }
        part_bytes += entry.len();
        part.push(entry);
    }
    fields.extend([("entries", Field::list(&part)), ("offset", offset.into())]);
    writer.write("shared_import", fields)
}

/// Splits an entry if its value is too long for a line.
fn pieces(entry: ImportedEntry) -> Vec<ImportedEntry> {
    let bytes = entry.msgpack.0.as_msgpack();
    if bytes.len() <= PIECE_BYTES {
        return vec![entry];
    }
    let count = bytes.len().div_ceil(PIECE_BYTES);
    let piece = |(index, piece): (usize, &[u8])| ImportedEntry {
        key: entry.key.clone(),
        msgpack: Encoded(Value::from_msgpack(piece)),
        ttl_ms: entry.ttl_ms,
        continued: index + 1 < count,
    };
    bytes.chunks(PIECE_BYTES).enumerate().map(piece).collect()
}

/// Reports a value or a file that cannot be read.
fn refuse_input(args: &SharedWriteArgs, failure: Failure) -> Result<(), Failure> {
    match failure {
        Failure::Failed(text) => refuse(args, ReplyError::new("bad_request", text)),
        other => Err(other),
    }
}

fn refuse(args: &SharedWriteArgs, error: ReplyError) -> Result<(), Failure> {
    print(&args.client, error_reply(&error.unwritten()), failure_of, nothing)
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
    if is_route(prefix) {
        return Err(Failure::Failed(format!(
            "backups leave out the keys under {ROUTES_PREFIX}; to see them, use `shared list`, and \
             to save the records among them, export without a prefix"
        )));
    }
    let mut client = Client::connect_unchecked(agent.control.as_deref())?;
    let fields = [("prefix", prefix.into()), ("backup", (!allow_stale).into())];
    let reply = client.exchange("shared_export", &fields)?;
    if let Some(error) = reply.object("error") {
        return Err(refused(&error));
    }
    let mut entries: Vec<ExportedEntry> = field_of(reply, "entries")?;
    // With --allow-stale, the request is the same as for `shared list`, which includes them.
    entries.retain(|entry| !is_route(&entry.key));
    if entries.is_empty() && !prefix.is_empty() {
        return Err(Failure::Failed(format!(
            "no shared key starts with {prefix:?}; to write a file, use `shared export > FILE`"
        )));
    }
    let records = if prefix.is_empty() { backup_records::export(&mut client)? } else { Vec::new() };
    let out = BufWriter::new(io::stdout().lock());
    Ok(backup::write(entries, &records, unix_milliseconds(SystemTime::now()), out)?)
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
    print_entries(entries, args)
}

/// Prints entries as a table or, with `--json`, as a backup.
pub fn print_entries(entries: Vec<ExportedEntry>, args: &ClientArgs) -> Result<(), Failure> {
    let mut out = BufWriter::new(io::stdout().lock());
    if args.json {
        // The list is a backup, and an import only takes records from their own field.
        let records = Record::for_backup(entries.iter().map(|it| (&*it.key, &it.msgpack.0)));
        return Ok(backup::write(entries, &records, unix_milliseconds(SystemTime::now()), out)?);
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

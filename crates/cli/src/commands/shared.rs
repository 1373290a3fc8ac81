//! The commands for shared keys.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use grapevine_cluster::Value;
use grapevine_cluster::support::{ROUTES_PREFIX, is_route, value_too_large};
use grapevine_embed::{unix_milliseconds, whole_milliseconds};

use super::discovery::shared_view::SharedView;
use super::scope::{Scope, is_missing};
use super::shared_write::{self, Condition, Writer, error_reply, failure_of};
use super::values::Refusal;
use super::{
    PART_BYTES, aligned, backup, escaped, history, note, nothing, print, table_text, values, watch,
    withheld,
};
use crate::args::{ClientArgs, ControlArgs, SharedCommand, SharedWriteArgs, ValueArgs};
use crate::client::{Client, Field, field_of, refused};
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
                Some(Condition::Absent)
            } else {
                if_version.map(Condition::Version)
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
    condition: Option<Condition>,
    args: &SharedWriteArgs,
) -> Result<(), Failure> {
    values::check_is_one_entry(&key, value)?;
    let value = match values::given(value) {
        Ok(value) => Field::of(&value),
        Err(Refusal::TooLarge(error)) => return refuse(args, error),
        Err(Refusal::Other(failure)) => return refuse_input(args, failure),
    };
    let fields =
        vec![("key", key.into()), ("value", value), ("ttl_ms", ttl.map(whole_milliseconds).into())];
    let reply = shared_write::run(args, condition, |writer| writer.write("shared_set", fields));
    print(&args.client, reply, failure_of, nothing)
}

fn delete(key: String, if_version: Option<String>, args: &SharedWriteArgs) -> Result<(), Failure> {
    // With a condition, a missing key is a conflict.
    let explains_missing_key = if_version.is_none();
    let reply = shared_write::run(args, if_version.map(Condition::Version), move |writer| {
        let fields = [("key", key.as_str().into()), writer.timeout_field()];
        if explains_missing_key
            && is_missing(&writer.client.exchange("shared_get", &fields)?)
            && let Some(refusal) = Scope::Shared.explain_delete(&mut writer.client, &key)
        {
            return Ok(refusal);
        }
        // Delete even a missing key, because an earlier write may still be on its way.
        writer.write("shared_delete", vec![("key", key.into())])
    });
    print(&args.client, reply, failure_of, nothing)
}

fn import(file: &Path, args: &SharedWriteArgs) -> Result<(), Failure> {
    let backup::Contents { entries, expired, routes, unknown_fields, largest_by_hand } =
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
    let mut reply = shared_write::run(args, None, |writer| {
        if let Some((len, place)) = largest_by_hand.filter(|(len, _)| *len > writer.value_limit) {
            let error = value_too_large(len, writer.value_limit);
            let text = format!("nothing was imported: {place}{error}");
            return Ok(shared_write::error_reply(&ReplyError::new(error.code(), text)));
        }
        send_entries(writer, entries)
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
    print(&args.client, reply, failure, |_| vec![summary])
}

/// Sends an import in parts, and returns the last reply.
fn send_entries(writer: &mut Writer, entries: Vec<ImportedEntry>) -> Result<Object, Failure> {
    let piece_bytes = if writer.has_shared_edits { PIECE_BYTES } else { usize::MAX };
    let mut offset = 0;
    let mut part = Vec::new();
    let mut part_bytes = 0;
    for entry in entries.into_iter().flat_map(|entry| pieces(entry, piece_bytes)) {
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
    writer.write("shared_import", vec![("entries", Field::list(&part)), ("offset", offset.into())])
}

/// Splits an entry if its value is longer than this.
fn pieces(entry: ImportedEntry, max_bytes: usize) -> Vec<ImportedEntry> {
    let bytes = entry.msgpack.0.as_msgpack();
    if bytes.len() <= max_bytes {
        return vec![entry];
    }
    let count = bytes.len().div_ceil(max_bytes);
    let piece = |(index, piece): (usize, &[u8])| ImportedEntry {
        key: entry.key.clone(),
        msgpack: Encoded(Value::from_msgpack(piece)),
        ttl_ms: entry.ttl_ms,
        continued: index + 1 < count,
    };
    bytes.chunks(max_bytes).enumerate().map(piece).collect()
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
            "backups leave out the keys under {ROUTES_PREFIX}; to see them, use `shared list`"
        )));
    }
    let mut client = Client::connect(agent.control.as_deref())?;
    let fields = [("prefix", prefix.into()), ("backup", (!allow_stale).into())];
    let reply = client.exchange("shared_export", &fields)?;
    if let Some(error) = reply.object("error") {
        return Err(refused(&error));
    }
    let mut entries: Vec<ExportedEntry> = field_of(reply, "entries")?;
    // An older agent lists them like any other key.
    entries.retain(|entry| !is_route(&entry.key));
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
    print_entries(entries, args)
}

/// Prints entries as a table or, with `--json`, as a backup.
pub fn print_entries(entries: Vec<ExportedEntry>, args: &ClientArgs) -> Result<(), Failure> {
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

//! Saves and restores the records of patterns, which a backup carries apart from its keys.

use std::collections::BTreeMap;

use grapevine_cluster::support::{ROUTES_PREFIX, acts};
use grapevine_service::{ImportedRecords, Pattern, Record};

use super::write::{Writer, is_unconfirmed};
use super::{PART_BYTES, note};
use crate::client::{Client, Field, error_reply, field_of};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::printable_json;
use crate::protocol::ReplyError;
use crate::protocol::shared::ExportedEntry;

/// Returns the records for a backup.
pub fn export(client: &mut Client) -> Result<Vec<Record>, Failure> {
    let fields = [("prefix", ROUTES_PREFIX.into()), ("backup", false.into())];
    let entries: Vec<ExportedEntry> =
        field_of(client.request("shared_export", &fields)?, "entries")?;
    Ok(Record::for_backup(entries.iter().map(|it| (it.key.as_str(), &it.msgpack.0))))
}

/// Sends the records after the keys, and adds the outcome to the keys' reply.
///
/// They have a request of their own, so that nothing about them can keep the keys out.
pub fn import(
    writer: &mut Writer,
    records: &[Record],
    mut fields: Vec<(&str, Field)>,
    mut reply: Object,
) -> Result<Object, Failure> {
    if records.is_empty() {
        return Ok(reply);
    }
    if let Some(error) = reply.object("error") {
        if !is_unconfirmed(&error) {
            return Ok(reply);
        }
        // Waiting for another confirmation would be in vain.
        fields.retain(|(name, _)| *name != "wait");
    }
    let mut total = ImportedRecords::default();
    for part in parts(records) {
        let request = [fields.clone(), vec![("records", Field::list(&part))]].concat();
        let answer = writer.write("shared_import_records", request)?;
        if let Some(error) = answer.object("error") {
            report(&error, &mut reply);
            break;
        }
        if let Some(error) = answer.object("unconfirmed") {
            report(&error, &mut reply);
            fields.retain(|(name, _)| *name != "wait");
        }
        let ImportedRecords { added, skipped, no_room } = field_of(answer, "records")?;
        total.added.extend(added);
        total.skipped += skipped;
        total.no_room += no_room;
    }
    reply.insert("records", Field::of(&total).0);
    Ok(reply)
}

/// Returns the lines about the records in the reply to an import, and warns if some didn't fit.
pub fn describe(reply: &Object) -> Vec<String> {
    let Ok(ImportedRecords { mut added, skipped, no_room }) = field_of(reply.clone(), "records")
    else {
        return Vec::new();
    };
    if no_room > 0 {
        note(&format!(
            "there is no room for {no_room} of the records, so their patterns may be unprotected; \
             retire the patterns whose calls a general action may run, and repeat the import"
        ));
    }
    added.sort();
    added.dedup();
    let mut lines = Vec::from_iter(added.iter().map(how_to_retire));
    if skipped > 0 {
        let noun = if skipped == 1 { "record" } else { "records" };
        lines.push(format!("skipped {skipped} {noun} that the cluster has or has removed"));
    }
    lines
}

fn parts(records: &[Record]) -> Vec<Vec<String>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for record in records {
        if bytes >= PART_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        let json = Field::of(record).0;
        bytes += json.len();
        part.push(json);
    }
    parts.push(part);
    parts
}

/// Makes the import fail because of its records.
fn report(error: &Object, reply: &mut Object) {
    if !reply.has("error") {
        let code = error.text("code").unwrap_or_default();
        let cause = error.text("message").unwrap_or_default();
        let message = format!("the keys were imported, but some records may be missing: {cause}");
        let error = ReplyError { code: code.into(), message, details: None, not_run: false };
        *reply = error_reply(&error);
    }
}

fn how_to_retire(pattern: &Pattern) -> String {
    let mut text = pattern.to_string();
    // Only JSON can escape the characters that mustn't reach a terminal.
    if text.contains(acts) {
        text = printable_json(Field::of(&BTreeMap::from_iter(pattern.pairs())).0);
    }
    let separator = if text.starts_with('-') { "-- " } else { "" };
    let quoted = text.replace('\'', r"'\''");
    format!(
        "added a record; to let the general action run its pattern's calls, run: grapevine retire \
         {separator}'{quoted}'"
    )
}

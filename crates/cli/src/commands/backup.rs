//! The file that `shared export` writes and `shared import` reads.
//!
//! Each entry has its `value` as JSON, for people and scripts. If that JSON wouldn't restore the
//! same bytes, or if a tool such as jq could change one of its numbers, the entry also has the bytes
//! themselves in `msgpack`.
//!
//! The records of patterns are in `records`, because older versions import `entries` as they are.

use std::collections::{BTreeSet, HashSet};
use std::io::{self, Write};

use grapevine_cluster::support::{MAX_VALUE_BYTES, is_route};
use grapevine_embed::{stored_value, value_from_json};
use grapevine_service::Record;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Number;

use crate::json_text;
use crate::plain::printable_json;
use crate::protocol::describe;
use crate::protocol::shared::{Encoded, ExportedEntry, ImportedEntry};

const NO_ENTRIES: &str = "it has no `entries`; use the output of `grapevine shared export`, \
                          which looks like {\"entries\": [{\"key\": \"a\", \"value\": 1}]}";
const ENTRY_FIELDS: [&str; 7] =
    ["key", "value", "msgpack", "ttl_ms", "listed_ms", "writer", "written_ms"];
const RECORD_FIELDS: [&str; 3] = ["pattern", "member", "hides"];

#[derive(Deserialize)]
struct Backup {
    error: Option<IgnoredAny>,
    #[serde(default)]
    joining: bool,
    entries: Option<Vec<Entry<IgnoredAny>>>,
    records: Option<Vec<Record>>,
}

#[derive(Serialize, Deserialize)]
#[serde(expecting = "an object with a `key` and a `value`")]
struct Entry<V> {
    key: String,
    value: V,
    #[serde(skip_serializing_if = "Option::is_none")]
    msgpack: Option<Encoded>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    /// When `ttl_ms` was left, in milliseconds since 1970. It is in each entry, so that it survives
    /// scripts that filter or combine backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    listed_ms: Option<u64>,
    writer: Option<String>,
    written_ms: Option<u64>,
}

/// What there is to import from a backup.
#[derive(Debug, Default, PartialEq)]
pub struct Contents {
    pub entries: Vec<ImportedEntry>,
    pub records: Vec<Record>,
    /// The number of other entries, whose TTL has run out since the backup.
    pub expired: usize,
    /// The number of routes among the entries, which are left out so that they can't undo a retirement.
    pub routes: usize,
    /// The fields of entries and records that are misspelled, or that a later version has added.
    pub unknown_fields: BTreeSet<String>,
    /// The size and the place of the largest value that was written by hand. Unlike exported ones,
    /// those have to keep to the agent's limit.
    pub largest_by_hand: Option<(usize, String)>,
}

/// Writes a backup as one line. It converts one entry at a time.
pub fn write(
    entries: Vec<ExportedEntry>,
    records: &[Record],
    now_ms: u64,
    mut out: impl Write,
) -> io::Result<()> {
    out.write_all(br#"{"ok":true,"entries":["#)?;
    for (index, entry) in entries.into_iter().enumerate() {
        if index > 0 {
            out.write_all(b",")?;
        }
        let ExportedEntry { key, msgpack, ttl_ms, writer, written_ms, .. } = entry;
        let value = msgpack.0.clone();
        let json = serde_json::to_string(&value)?;
        let msgpack = msgpack.unless_restored_by(&json);
        let entry = Entry {
            key,
            value,
            msgpack,
            ttl_ms,
            listed_ms: ttl_ms.and(Some(now_ms)),
            writer: Some(writer),
            written_ms: Some(written_ms),
        };
        out.write_all(printable_json(serde_json::to_string(&entry)?).as_bytes())?;
    }
    out.write_all(b"]")?;
    if !records.is_empty() {
        write!(out, r#","records":{}"#, printable_json(serde_json::to_string(records)?))?;
    }
    out.write_all(b"}\n")?;
    out.flush()
}

/// Reads a backup, or explains what is wrong with it and where.
pub fn parse(text: &[u8], now_ms: u64) -> Result<Contents, String> {
    if text.trim_ascii_start().starts_with(b"[") {
        return Err(NO_ENTRIES.to_owned());
    }
    let backup: Backup = serde_json::from_slice(text).map_err(|error| {
        if error.is_eof() {
            format!("it is incomplete ({error}); use another backup")
        } else {
            describe(&error)
        }
    })?;
    if backup.error.is_some() {
        return Err("it contains the error of a failed command; use another backup".to_owned());
    }
    if backup.joining {
        return Err(
            "its agent was still `joining`, so keys may be missing; use another backup".into()
        );
    }
    let entries = backup.entries.ok_or(NO_ENTRIES)?;
    let mut keys = HashSet::new();
    // Serde can't return the text of a value that has serde_json's reserved key.
    let text = str::from_utf8(text).map_err(|error| format!("it is not text ({error})"))?;
    let list = json_text::field(text.trim_ascii(), "entries").unwrap_or_default();
    let mut contents = Contents { unknown_fields: unknown_fields(list)?, ..Contents::default() };
    contents.records = backup.records.unwrap_or_default();
    let records = json_text::field(text.trim_ascii(), "records").unwrap_or_default();
    contents.unknown_fields.extend(unknown_record_fields(records)?);
    for (index, (entry, text)) in entries.iter().zip(json_text::items(list)).enumerate() {
        let locate =
            |problem: &str| format!("entry {} (`{:.256}`): {problem}", index + 1, entry.key);
        if !keys.insert(&entry.key) {
            return Err(locate("an earlier entry has the same key; remove one of them"));
        }
        let json = json_text::field(text, "value");
        let json = json.ok_or_else(|| locate("it must be an object with `key` and `value`"))?;
        let msgpack = exact_value(entry, json).map_err(|problem| locate(&problem))?;
        let age_ms = entry.listed_ms.map(|listed_ms| now_ms.saturating_sub(listed_ms));
        let ttl_ms = entry.ttl_ms.map(|ttl_ms| ttl_ms.saturating_sub(age_ms.unwrap_or(0)));
        if is_route(&entry.key) {
            contents.routes += 1;
        } else if age_ms.is_some() && ttl_ms == Some(0) {
            contents.expired += 1;
        } else {
            if entry.written_ms.is_none() {
                let size = (msgpack.0.as_msgpack().len(), locate(""));
                contents.largest_by_hand = contents.largest_by_hand.take().max(Some(size));
            }
            let key = entry.key.clone();
            contents.entries.push(ImportedEntry { key, msgpack, ttl_ms, continued: false });
        }
    }
    Ok(contents)
}

/// Fails if an entry that was written by hand has one, because that is probably a misspelled TTL.
fn unknown_fields(entries: &str) -> Result<BTreeSet<String>, String> {
    let mut unknown = BTreeSet::new();
    for (index, entry) in json_text::items(entries).enumerate() {
        let is_exported = json_text::field(entry, "written_ms").is_some();
        let fields = json_text::fields(entry).map(|(field, _)| field);
        for field in fields.filter(|field| !ENTRY_FIELDS.contains(&field.as_str())) {
            if !is_exported {
                let advice = "use `key`, `value` and `ttl_ms`";
                return Err(format!("entry {}: unknown field `{field}`; {advice}", index + 1));
            }
            unknown.insert(field);
        }
    }
    Ok(unknown)
}

/// Fails for a retirement, which could undo a later protection.
fn unknown_record_fields(records: &str) -> Result<BTreeSet<String>, String> {
    let mut unknown = BTreeSet::new();
    for (index, record) in json_text::items(records).enumerate() {
        if json_text::field(record, "retired") == Some("true") {
            let advice = "remove it, and use `grapevine retire`";
            return Err(format!("record {}: a retirement can't be imported; {advice}", index + 1));
        }
        let fields = json_text::fields(record).map(|(field, _)| field);
        unknown.extend(fields.filter(|field| !RECORD_FIELDS.contains(&field.as_str())));
    }
    Ok(unknown)
}

fn exact_value(entry: &Entry<IgnoredAny>, json: &str) -> Result<Encoded, String> {
    match &entry.msgpack {
        None if entry.written_ms.is_some() => {
            stored_value(json, MAX_VALUE_BYTES).map(Encoded).map_err(|error| error.to_string())
        }
        None => value_from_json(json).map(Encoded).map_err(|error| error.to_string()),
        Some(exact) if grapevine_service::json::is_same(json, &exact.to_json(), stands_for) => {
            Ok(exact.clone())
        }
        Some(_) => {
            Err("`value` doesn't match `msgpack`; to import an edited value, remove `msgpack`, or \
                 if a tool such as jq has changed a number, use the original backup"
                .to_owned())
        }
    }
}

/// Whether `written` is a 32-bit float that has only its shortest digits.
fn stands_for(written: &Number, exact: &Number) -> bool {
    let are_floats = written.is_f64() && exact.is_f64();
    exact.as_f64().filter(|_| are_floats).is_some_and(|wide| {
        let single = wide as f32;
        f64::from(single) == wide && single.to_string().parse().ok() == written.as_f64()
    })
}

#[cfg(test)]
mod tests {
    use grapevine_cluster::Value;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const LISTED_MS: u64 = 1_000;

    fn backup_of(key: &str, bytes: &[u8], ttl_ms: Option<u64>) -> String {
        let msgpack = Encoded(Value::from_msgpack(bytes));
        let entry = ExportedEntry {
            key: key.into(),
            msgpack,
            ttl_ms,
            writer: "a".into(),
            written_ms: 1,
            version: String::new(),
        };
        let mut text = Vec::new();
        write(vec![entry], &[], LISTED_MS, &mut text).unwrap();
        String::from_utf8(text).unwrap()
    }

    fn encode(value: impl Serialize) -> Vec<u8> {
        Value::encode(&value).unwrap().as_msgpack().to_vec()
    }

    /// Every type of MessagePack, including encodings that are longer than necessary.
    fn well_formed() -> impl Strategy<Value = Vec<u8>> {
        let after = |header: &'static [u8], len: usize| {
            vec(any::<u8>(), len).prop_map(move |bytes| [header, &bytes].concat())
        };
        let name = || r"[ab1]|\$bytes|\$serde_json::private::(RawValue|Number)".prop_map(encode);
        let scalar = prop_oneof![
            any::<Option<bool>>().prop_map(encode),
            any::<i64>().prop_map(encode),
            any::<u64>().prop_map(encode),
            (-2..3).prop_map(encode),
            (-2..3).prop_map(|whole: i32| encode(f64::from(whole))),
            after(&[0xca], 4),
            after(&[0xcb], 8),
            "(?s).{0,40}".prop_map(encode),
            after(&[0xcb, 0x7f, 0xf8], 6), // NaN with a payload
            after(&[0xcd, 0], 1),          // a padded integer
            after(&[0xa2], 2),             // a string that may not be UTF-8
            after(&[0xc4, 3], 3),          // bytes
            after(&[0xd6], 5),             // an extension type
        ];
        scalar.prop_recursive(3, 12, 3, move |value| {
            let collect = |marker: u8| {
                move |items: Vec<Vec<u8>>| {
                    [vec![marker + items.len() as u8], items.concat()].concat()
                }
            };
            let pair = (prop_oneof![name(), value.clone()], value.clone());
            let pair = pair.prop_map(|(key, value)| [key, value].concat());
            prop_oneof![
                vec(value, 0..4).prop_map(collect(0x90)),
                vec(pair, 0..4).prop_map(collect(0x80))
            ]
        })
    }

    fn any_value() -> impl Strategy<Value = Vec<u8>> {
        let deep = (prop_oneof![58..66_usize, 120..135_usize], well_formed());
        prop_oneof![
            4 => well_formed(),
            1 => deep.prop_map(|(depth, value)| [vec![0x91; depth], value].concat()),
            1 => vec(any::<u8>(), 0..8),
        ]
    }

    proptest! {
        #[test]
        fn every_value_is_restored_byte_for_byte(
            key in "(?s).{0,8}",
            bytes in any_value(),
            ttl_ms in proptest::option::of(1_u64..),
        ) {
            let restored = parse(backup_of(&key, &bytes, ttl_ms).as_bytes(), LISTED_MS).unwrap();
            let msgpack = Encoded(Value::from_msgpack(bytes));
            prop_assert_eq!(restored.entries, [ImportedEntry { key, msgpack, ttl_ms, continued: false }]);
        }
    }

    #[test]
    fn fields_of_later_versions_are_reported_and_skipped() {
        let text = backup_of("k", &encode(0.7_f32), Some(1)).replace('{', r#"{"revision":2,"#);
        let contents = parse(text.as_bytes(), LISTED_MS).unwrap();
        assert_eq!(contents.entries.len(), 1);
        assert_eq!(Vec::from_iter(contents.unknown_fields), ["revision"]);
    }

    #[test]
    fn only_an_exported_value_may_have_the_reserved_key() {
        let entry = r#""key":"k","value":{"$serde_json::private::RawValue":"1"}"#;
        let read = |more| parse(format!(r#"{{"entries":[{{{entry}{more}}}]}}"#).as_bytes(), 0);
        assert_eq!(read(r#","written_ms":1"#).unwrap().entries.len(), 1);
        assert!(read("").unwrap_err().contains("is reserved"));
    }

    #[test]
    fn ttls_keep_counting_in_a_backup() {
        let text = backup_of("k", &encode(1), Some(500));
        let at = |now_ms| parse(text.as_bytes(), now_ms).unwrap();
        assert_eq!(at(0).entries[0].ttl_ms, Some(500));
        assert_eq!(at(LISTED_MS + 499).entries[0].ttl_ms, Some(1));
        assert_eq!(at(LISTED_MS + 500), Contents { expired: 1, ..Contents::default() });
    }

    #[test]
    fn values_that_json_can_represent_have_no_second_form() {
        let value = serde_json::json!({"b": [1, 1.5, 1e-5, (1_u64 << 53) - 1, null], "a": "80\n"});
        assert!(!backup_of("k", &encode(value), None).contains("msgpack"));
        assert!(!backup_of("k", &encode(b"\xff"), None).contains("msgpack"));
    }

    #[test]
    fn number_that_went_through_a_double_is_refused() {
        for (exact, rounded) in [("9007199254740993", "9007199254740992"), ("7.0", "7")] {
            let value = value_from_json(&format!(r#"{{"ids": [{exact}]}}"#)).unwrap();
            let text = backup_of("k", value.as_msgpack(), None).replace(exact, rounded);
            assert!(parse(text.as_bytes(), LISTED_MS).unwrap_err().contains("doesn't match"));
        }
    }

    #[test]
    fn backup_that_is_cut_off_anywhere_is_refused() {
        let text = backup_of("k", &encode(0.7_f32), Some(10));
        for end in 0..text.trim_end().len() {
            assert!(parse(&text.as_bytes()[..end], LISTED_MS).is_err(), "{end}");
        }
    }

    #[test]
    fn whole_single_precision_number_may_have_its_shortest_digits() {
        let text = br#"{"entries":[{"key":"k","value":[2147483600.0],"msgpack":"kcpPAAAA"}]}"#;
        assert_eq!(parse(text, 0).unwrap().entries[0].msgpack.0.to_string(), "[2147483648.0]");
    }
}

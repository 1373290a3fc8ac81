//! `shared history` and `shared lost`: who has changed a shared key, and which writes were lost.

use super::scope::Scope;
use super::{aligned, escaped, heading, print};
use crate::args::ClientArgs;
use crate::client::{Client, refused};
use crate::failure::Failure;
use crate::json_text::Object;
use crate::plain::{self, printable_json};
use crate::table::Cell;

/// Values come last in a row, so they can be longer than in other tables.
const MAX_VALUE_CHARS: usize = 1_000;

const LOST: &str = "A lost change was replaced by a writer that hadn't seen it.";
const UNNOTICED: &str = "It can't notice every loss, and other members keep their own lists.";
const GAPS: &str = "Earlier changes may be missing, and so is any value that was replaced before it \
                    arrived, for example while the agent was paused or cut off.";

pub fn run(key: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let reply = client.exchange("shared_history", &[("key", key.into())])?;
    if reply.json("changes") == Some("[]") {
        Scope::Shared.explain_empty_history(&mut client, key);
    }
    print(args, reply, refused, lines)
}

pub fn lost(prefix: &str, args: &ClientArgs) -> Result<(), Failure> {
    let mut client = Client::connect(args.agent.control.as_deref())?;
    let reply = client.exchange("shared_lost", &[("prefix", prefix.into())])?;
    print(args, reply, refused, lost_lines)
}

fn lines(reply: &Object) -> Vec<String> {
    let since = plain::time(reply.get("since_ms").as_u64().unwrap_or_default());
    let changes = Vec::from_iter(reply.objects("changes"));
    if changes.is_empty() {
        return vec![format!("This agent has no record of exactly this key since {since}.")];
    }
    let mut rows = vec![heading(&["TIME", "MEMBER", "CHANGE", "VERSION", "NOTE", "VALUE"], &[])];
    let mut had_value = false;
    for change in &changes {
        rows.push(row(change, "writer", had_value));
        had_value = change.get("change") == "set";
    }
    let mut lines = aligned(&rows);
    lines.push(String::new());
    if changes.iter().any(|change| change.get("lost") == true) {
        lines.push(LOST.to_owned());
    }
    lines.push(format!("This is what has reached the agent since {since}."));
    lines.push(GAPS.to_owned());
    lines
}

fn lost_lines(reply: &Object) -> Vec<String> {
    let since = plain::time(reply.get("since_ms").as_u64().unwrap_or_default());
    let mut rows = vec![heading(&["TIME", "KEY", "CHANGE", "VERSION", "NOTE", "VALUE"], &[])];
    rows.extend(reply.objects("changes").map(|change| row(&change, "key", true)));
    if rows.len() == 1 {
        let summary = format!("This member has noticed no such loss since {since}.");
        return vec![summary, UNNOTICED.to_owned()];
    }
    let mut lines = aligned(&rows);
    lines.push(String::new());
    lines.push(format!("This member has noticed these losses since {since}."));
    lines.push(UNNOTICED.to_owned());
    lines
}

/// `subject` is the field for the second column. `had_value` says whether the key is known to have
/// existed before the change, because deleting a missing key is recorded too.
fn row(change: &Object, subject: &str, had_value: bool) -> Vec<Cell> {
    let text = |field: &str| change.text(field).as_deref().map_or("-".to_owned(), escaped);
    let mut kind = text("change");
    // The other fields would blame the writer of the last value.
    if kind == "expired" || kind == "removed" {
        return ["-", "-", &kind].map(Cell::left).to_vec();
    }
    if kind == "set" && change.get("has_ttl") == true {
        kind += " with a TTL";
    }
    if kind == "deleted" && !had_value {
        kind += " if it existed";
    }
    if change.get("lost") == true {
        kind += " (lost)";
    }
    let time = plain::time(change.get("written_ms").as_u64().unwrap_or_default());
    let value = change.json("value").map(value_text).unwrap_or_default();
    [time, text(subject), kind, text("version"), text("note"), value].map(Cell::left).to_vec()
}

/// Strings keep their quotes, so that `shared set` would read the same value.
fn value_text(json: &str) -> String {
    match json.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => printable_json(json[..end].to_owned()) + "... (shortened; see --json)",
        None => printable_json(json.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deletion_of_a_missing_key_does_not_claim_a_value() {
        let changes = ["deleted", "set", "deleted", "deleted"].map(|kind| json!({"change": kind}));
        let lines = lines(&json!({"changes": changes}).into());
        let doubts = Vec::from_iter(lines[1..5].iter().map(|it| it.contains("if it existed")));
        assert_eq!(doubts, [true, false, false, true]);
    }

    #[test]
    fn lost_changes_are_marked_and_expiries_name_nobody() {
        let change =
            |kind: &str, lost: bool| json!({"change": kind, "writer": "web", "lost": lost});
        let changes = [change("set", true), change("set", false), change("expired", false)];
        let lines = lines(&json!({"since_ms": 1_000, "changes": changes}).into());
        assert!(lines[1].contains("set (lost)") && !lines[2].contains("lost"), "{lines:?}");
        assert!(lines[3].ends_with("expired") && !lines[3].contains("web"), "{lines:?}");
        assert!(lines[5] == LOST && lines[6].contains("1970-01-01T00:00:01Z"), "{lines:?}");
    }
}

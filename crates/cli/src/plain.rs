//! Human-readable output: one line per event, and values without control characters.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use grapevine_cluster::support::acts;
pub use grapevine_cluster::support::printable;

use crate::json_text::Object;

/// Converts a pattern in the line protocol, where the catch-all is empty, to what people write.
pub fn spelled_out(pattern: &str) -> &str {
    if pattern.is_empty() { "{}" } else { pattern }
}

/// Formats an event of the line protocol as one line.
pub fn event(event: &Object) -> String {
    let text = |field: &str| event.text(field).as_deref().map(printable);
    let number = |field: &str| event.get(field).as_u64();
    let mut parts = Vec::new();
    parts.extend(match (text("name"), text("peer")) {
        (Some(name), Some(peer)) if name != peer => Some(format!("{name} ({peer})")),
        (_, peer) => peer,
    });
    match (text("key"), event.json("value")) {
        (Some(key), None) => parts.push(key),
        (Some(key), Some(value)) => {
            parts.push(format!("{key} = {}", printable_json(value.to_owned())))
        }
        (None, _) => {}
    }
    // The other fields of a removed entry describe its last value.
    if let Some(removal) = event.object("removal") {
        let cause = removal.text("cause").as_deref().map(printable);
        parts.push(Vec::from_iter(cause.into_iter().chain(origin_of(&removal))).join(" "));
        parts.extend(note_of(&removal));
    } else if event.get("change") != "removed" {
        parts.extend(origin_of(event));
        let ttl = number("ttl_ms").map(Duration::from_millis);
        parts.extend(ttl.map(|ttl| format!("for {}", duration(ttl))));
        parts.extend(note_of(event));
    }
    parts.extend(
        number("duration_ms").map(|ms| format!("for {}", duration(Duration::from_millis(ms)))),
    );
    parts.extend(event.get("phi").as_f64().map(|phi| format!("phi {phi:.1}")));
    let patterns = event.get("patterns");
    let patterns = patterns.as_array();
    let at = if patterns.is_some() { "at" } else { "from" };
    parts.extend(text("addr").map(|addr| format!("{at} {addr}")));
    let patterns = patterns.into_iter().flatten().filter_map(Value::as_str);
    parts.extend(patterns.map(spelled_out).map(printable));
    parts.extend(text("cluster").map(|cluster| format!("cluster {cluster}")));
    parts.extend(text("control").map(|control| format!("control {control}")));
    parts.extend(text("listen").map(|listen| format!("listen {listen}")));
    parts.extend(text("listen_plain").map(|listen| format!("listen_plain {listen}")));
    parts.extend(text("http").map(|addr| format!("http://{addr}/")));
    parts.extend(number("count").map(|count| match count {
        0 => "any events while the agent was down; the current state follows".to_owned(),
        _ => format!("{count} events; read the state again"),
    }));
    parts.extend(text("message"));
    let kind = text("change").or_else(|| text("event")).unwrap_or_default();
    format!("{kind:<16} {}", parts.join("  ")).trim_end().to_owned()
}

fn origin_of(write: &Object) -> Option<String> {
    Some(origin(&write.text("writer")?, write.get("written_ms").as_u64()?))
}

fn note_of(write: &Object) -> Option<String> {
    write.json("note").map(|note| format!("note {}", printable_json(note.to_owned())))
}

/// Says who wrote a shared key, and when.
pub fn origin(writer: &str, written_ms: u64) -> String {
    format!("by {} at {}", printable(writer), time(written_ms))
}

/// Formats a time in UTC, to the second.
pub fn time(unix_ms: u64) -> String {
    // RFC 3339 ends with the year 9999, but a peer can send any time.
    const LATEST_MS: u64 = 253_402_300_799_999;
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(LATEST_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Escapes terminal control characters in JSON, keeping it valid and on one line. Outside strings,
/// they can only be whitespace.
pub fn printable_json(json: String) -> String {
    CONTROL_STARTS.into_iter().fold(json, escape_in_json)
}

/// Whether [`printable_json`] might change this JSON. That is quicker to tell than to decode it.
pub fn may_have_controls(json: &[u8]) -> bool {
    CONTROL_STARTS.into_iter().any(|[a, b, c]| memchr::memchr3(a, b, c, json).is_some())
}

/// Each control character that valid JSON can contain starts with one of these bytes.
const CONTROL_STARTS: [[u8; 3]; 3] = [*b"\t\n\r", [0x7f, 0xc2, 0xd8], [0xe2; 3]];

/// Escapes the control characters that start with one of these bytes.
fn escape_in_json(json: String, [first, second, third]: [u8; 3]) -> String {
    let mut shown = String::new();
    let mut copied = 0;
    for at in memchr::memchr3_iter(first, second, third, json.as_bytes()) {
        let Some(c) = json[at..].chars().next().filter(|c| acts(*c)) else { continue };
        shown.push_str(&json[copied..at]);
        copied = at + c.len_utf8();
        match c {
            '\t' | '\n' | '\r' => shown.push(' '),
            c => shown.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    if copied == 0 { json } else { shown + &json[copied..] }
}

/// Formats a duration in at most two units, rounded to the smaller one. Use it for a time that is
/// left, because [`age`] would cut a TTL of two hours down to one as soon as it has started.
pub fn duration(time: Duration) -> String {
    let seconds = whole_seconds(time);
    let minutes = seconds.saturating_add(30) / 60;
    let hours = seconds.saturating_add(1_800) / 3_600;
    match seconds {
        _ if time < Duration::from_secs(1) => format!("{} ms", time.as_millis()),
        _ if time < Duration::from_millis(9_950) => format!("{:.1} s", time.as_secs_f64()),
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ if minutes < 24 * 60 => format!("{} h {} min", minutes / 60, minutes % 60),
        _ => format!("{} d {} h", hours / 24, hours % 24),
    }
}

/// Rounds to seconds: a TTL of a minute that was just set has 59.999 s left.
fn whole_seconds(time: Duration) -> u64 {
    time.saturating_add(Duration::from_millis(500)).as_secs()
}

/// Formats an age in one unit, rounded down.
pub fn age(time: Duration) -> String {
    let seconds = whole_seconds(time);
    match seconds {
        0..60 => duration(time),
        60..3_600 => format!("{} min", seconds / 60),
        3_600..86_400 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a suspicion level. High levels are capped, because they grow without limit.
pub fn phi(phi: f64) -> String {
    match phi {
        ..99.95 => format!("{phi:.1}"),
        ..999.5 => format!("{phi:.0}"),
        _ => ">999".to_owned(),
    }
}

/// Formats a byte count with three significant digits.
pub fn bytes(count: u64) -> String {
    let mut count = count as f64;
    for unit in ["B", "kB", "MB", "GB", "TB"] {
        if count < 999.5 {
            let digits = usize::from(unit != "B" && count < 99.95)
                + usize::from(unit != "B" && count < 9.995);
            return format!("{count:.digits$} {unit}");
        }
        count /= 1_000.0;
    }
    format!("{count:.0} PB")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_are_formatted_as_lines() {
        let event = |line: &Value| event(&line.clone().into());
        let update = json!({
            "event": "update", "peer": "127.0.0.1:1", "key": "a", "value": {"x": 1}, "ttl_ms": 1500
        });
        assert_eq!(event(&update), "update           127.0.0.1:1  a = {\"x\":1}  for 1.5 s");
        assert_eq!(
            event(&json!({"event": "missed", "count": 7})),
            "missed           7 events; read the state again"
        );
        assert_eq!(event(&json!({"event": "stopped"})), "stopped");
        let offered = json!({
            "event": "service_offered", "peer": "127.0.0.1:1", "addr": "127.0.0.1:2",
            "patterns": ["a:1", "b:\"\u{1b}\""]
        });
        assert_eq!(
            event(&offered),
            "service_offered  127.0.0.1:1  at 127.0.0.1:2  a:1  b:\"\\u{1b}\""
        );
        let evil =
            json!({"event": "delete", "peer": "127.0.0.1:1", "key": "\u{1b}[2J\n\u{9b}x\u{202e}ü"});
        assert_eq!(event(&evil), "delete           127.0.0.1:1  \\u{1b}[2J\\n\\u{9b}x\\u{202e}ü");
    }

    #[test]
    fn any_writer_and_time_can_be_printed() {
        assert_eq!(origin("a\n", 1_999), "by a\\n at 1970-01-01T00:00:01Z");
        assert_eq!(origin("a", u64::MAX), "by a at 9999-12-31T23:59:59Z");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = json!({"a\u{9b}": ["\u{7f}\u{1b}\n", "ü\u{202e}"]});
        let shown = printable_json(value.to_string());
        assert_eq!(shown, r#"{"a\u009b":["\u007f\u001b\n","ü\u202e"]}"#);
        assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), value);
        // JSON that is passed on unchanged may contain whitespace.
        assert_eq!(
            printable_json("{\n\t\"a\":\r\n [1,\t2]\u{20}}".to_owned()),
            "{  \"a\":   [1, 2] }"
        );
    }

    #[test]
    fn no_control_character_is_left_in_json() {
        let all = Value::from(String::from_iter('\0'..=char::MAX));
        let shown = printable_json(all.to_string());
        assert!(!shown.contains(acts));
        assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), all);
    }

    #[test]
    fn ttl_that_has_just_started_reads_as_it_was_given() {
        let left = [7_200, 86_400, 172_800].map(|ttl| duration(Duration::from_secs(ttl - 3)));
        assert_eq!(left, ["2 h 0 min", "1 d 0 h", "2 d 0 h"]);
    }

    #[test]
    fn numbers_are_short() {
        let shown = [0, 999, 1_000, 9_999, 99_999, 999_400, 999_600, u64::MAX].map(bytes);
        assert_eq!(
            shown,
            ["0 B", "999 B", "1.00 kB", "10.0 kB", "100 kB", "999 kB", "1.00 MB", "18447 PB"]
        );
        let short = [0, 40, 999, 1_000, 9_949, 9_950, 59_499].map(Duration::from_millis);
        assert_eq!(
            short.map(duration),
            ["0 ms", "40 ms", "999 ms", "1.0 s", "9.9 s", "10 s", "59 s"]
        );
        assert_eq!(short.map(age), short.map(duration));
        assert_eq!(duration(Duration::from_micros(999_999)), "999 ms");
        let long = [59_999, 3_700_000, 90_000_000].map(Duration::from_millis);
        assert_eq!(long.map(duration), ["1 min 0 s", "1 h 2 min", "1 d 1 h"]);
        assert_eq!(long.map(age), ["1 min", "1 h", "1 d"]);
        assert_eq!(
            [0.0, 8.04, 99.94, 99.96, 999.4, 1e7].map(phi),
            ["0.0", "8.0", "99.9", "100", "999", ">999"]
        );
    }
}

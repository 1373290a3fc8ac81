//! The service's part of `stats`.

use std::time::Duration;

use serde_json::Value;

use super::{aligned, counters, heading};
use crate::plain::spelled_out;
use crate::plain::{self, printable};
use crate::table::Cell;

/// The counters of the service, and tables of providers and patterns.
pub fn lines(stats: &Value) -> Vec<String> {
    let mut rows = Vec::new();
    for (name, value) in stats.as_object().into_iter().flatten() {
        match (name.as_str(), name.strip_suffix("_us")) {
            ("providers" | "patterns", _) => {}
            (_, Some(name)) => rows.extend(times(name, value)),
            (name, None) => rows.extend(counters(&format!("service {name}"), value)),
        }
    }
    let mut lines = aligned(&rows);
    let providers = stats["providers"].as_array().into_iter().flatten();
    let mut rows = vec![heading(
        &["PROVIDER"],
        &["CALLS", "UNANSWERED", "IN FLIGHT", "CONNECTIONS", "BACKOFF", "EJECTED FOR"],
    )];
    rows.extend(providers.map(provider));
    if rows.len() > 1 {
        lines.push(String::new());
        lines.extend(aligned(&rows));
    }
    lines.extend(by_pattern(stats["patterns"].as_array().into_iter().flatten()));
    lines
}

/// A table of the calls that the agent has made and received, after an empty line, if it has any.
pub fn by_pattern<'a>(patterns: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let count = |stats: &Value, field: &str| stats[field].as_u64().unwrap_or_default();
    let counters = ["calls", "requests", "requests_in_progress", "moved_calls"];
    let used =
        Vec::from_iter(patterns.filter(|it| counters.iter().any(|name| count(it, name) > 0)));
    let has_moved_calls = used.iter().any(|stats| count(stats, "moved_calls") > 0);
    let mut numbers = vec!["CALLED", "FAILED", "MEAN", "RECEIVED", "FAILED", "MEAN", "RUNNING"];
    if has_moved_calls {
        numbers.push("MOVED TO FALLBACK");
    }
    let mut rows = vec![heading(&["CALLS AT THIS AGENT"], &numbers)];
    for stats in used {
        let mut row =
            vec![Cell::left(shown_pattern(stats["pattern"].as_str().unwrap_or_default()))];
        row.extend(["call", "request"].into_iter().flat_map(|side| totals(stats, side)));
        row.push(Cell::right(count(stats, "requests_in_progress").to_string()));
        if has_moved_calls {
            row.push(Cell::right(count(stats, "moved_calls").to_string()));
        }
        rows.push(row);
    }
    if rows.len() == 1 {
        return Vec::new();
    }
    [vec![String::new()], aligned(&rows)].concat()
}

pub fn shown_pattern(pattern: &str) -> String {
    printable(spelled_out(pattern))
}

fn totals(stats: &Value, side: &str) -> [Cell; 3] {
    let number = |suffix: &str| stats[format!("{side}{suffix}")].as_u64().unwrap_or_default();
    let mean = number("_total_us").checked_div(number("s")).map(Duration::from_micros);
    let mean = mean.map_or("-".to_owned(), |mean| format!("{mean:.1?}"));
    [number("s").to_string(), number("_errors").to_string(), mean].map(Cell::right)
}

/// The percentiles of a duration, if anything was measured.
fn times(name: &str, value: &Value) -> Vec<Vec<Cell>> {
    let times = value.as_object().into_iter().flatten().filter(|_| value["max"] != 0);
    let row = |(percentile, micros): (&String, &Value)| {
        let time = Duration::from_micros(micros.as_u64().unwrap_or_default());
        vec![
            Cell::left(format!("service {name} time {percentile}")),
            Cell::right(format!("{time:.1?}")),
        ]
    };
    times.map(row).collect()
}

fn provider(provider: &Value) -> Vec<Cell> {
    let number = |field: &str| provider[field].as_u64().unwrap_or_default();
    let backoff = match number("backoff_ms") {
        0 => String::new(),
        backoff => plain::duration(Duration::from_millis(backoff)),
    };
    let mut cells = vec![Cell::left(printable(provider["addr"].as_str().unwrap_or_default()))];
    cells.extend(
        ["calls", "unanswered", "in_flight", "connections"]
            .map(|field| Cell::right(number(field).to_string())),
    );
    cells.push(Cell::right(backoff));
    let ejected = provider["ejected"].as_array().into_iter().flatten().filter_map(Value::as_str);
    cells.push(Cell::right(printable(&Vec::from_iter(ejected).join(" "))));
    cells
}

//! Runs `tests/patterns.json`, which holds the Node.js package to the same results.

use grapevine_service::{IntoMessage, Pattern};
use serde_json::{Value, json};

fn rows(name: &str) -> Vec<Value> {
    let table: Value = include_str!("../../../../tests/patterns.json").parse().unwrap();
    table[name].as_array().unwrap().clone()
}

#[test]
fn patterns_are_read_as_in_the_shared_table() {
    for row in rows("actions") {
        let pattern = row["text"].as_str().unwrap().parse::<Pattern>();
        let pairs = pattern.map_or(Value::Null, |pattern| pattern.pairs().collect());
        assert_eq!(pairs, row["pattern"], "{row}");
    }
}

#[test]
fn options_are_read_as_in_the_shared_table() {
    for row in rows("calls") {
        let message = row["text"].as_str().unwrap().into_message();
        let options = message.map_or(Value::Null, |message| {
            let timeout_ms = message.timeout().map(|timeout| timeout.as_millis() as u64);
            json!({ "timeout_ms": timeout_ms, "idempotent": message.is_idempotent() })
        });
        assert_eq!(options, row["options"], "{row}");
    }
}

//! Any crate in an application's build can turn on serde_json's `arbitrary_precision` feature,
//! which passes numbers as maps. `.ci/run` runs these tests with and without it.

use grapevine_cluster::Value;
use grapevine_service::{Service, json};
use serde::Deserialize;

use crate::harness::with_others;

#[derive(Deserialize)]
struct Put {
    value: Value,
}

/// Serde buffers the fields of a tagged enum.
#[derive(Deserialize)]
#[serde(tag = "cmd", rename_all = "lowercase")]
enum Command {
    Tagged(Put),
}

/// Sends a value to a plain and a tagged handler, and returns what each has stored, if anything.
fn stored(value: &str) -> [Option<String>; 2] {
    let service = Service::builder().start().unwrap();
    let node = service.node().clone();
    let store = move |key, put: Put| Ok(node.set(key, put.value).map(drop)?);
    let store_too = store.clone();
    service.add("cmd:plain", move |put| store("plain", put)).unwrap();
    service.add("cmd:tagged", move |Command::Tagged(put)| store_too("tagged", put)).unwrap();
    ["plain", "tagged"].map(|cmd| {
        let message = format!(r#"{{"cmd":"{cmd}","value":{value}}}"#);
        let message: serde_json::Value = serde_json::from_str(&message).unwrap();
        service.act::<serde_json::Value>(message).ok()?;
        let node = service.node();
        node.get::<Value>(node.name(), cmd).unwrap().map(|value| value.to_string())
    })
}

#[test]
fn numbers_in_a_call_are_stored_as_numbers() {
    let _others = with_others();
    for value in ["0.25", "-7", "1e300", r#"{"rates":[0.1,2]}"#] {
        assert_eq!(stored(value), [Some(value.to_owned()), Some(value.to_owned())]);
    }
}

#[test]
fn digits_that_have_survived_parsing_are_not_rounded() {
    for text in ["0.1000000000000000000001", "123456789012345678901234567890"] {
        let number: serde_json::Number = text.parse().unwrap();
        let has_survived = number.as_f64().map(serde_json::Number::from_f64) != Some(Some(number));
        assert_eq!(serde_json::from_str::<Value>(text).is_err(), has_survived, "{text}");
    }
}

#[test]
fn typed_numbers_are_numbers() {
    assert_eq!(json::parse_typed("80"), 80);
    assert_eq!(json::parse_typed("0.25"), 0.25);
    assert_eq!(json::parse_typed("[0.25]")[0], 0.25);
}

#[test]
fn a_map_that_only_looks_like_a_number_remains_a_map() {
    let text = r#"{"$serde_json::private::Number":"1"}"#;
    let value: Value = serde_json::from_str(text).unwrap();
    assert_eq!(value.decode::<Value>().unwrap().to_string(), text);
}

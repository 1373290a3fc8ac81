//! A value comes back as it went in, or is refused.

use std::collections::BTreeMap;
use std::io::Write;

use grapevine_cluster::Value;
use grapevine_embed::{value_from_json, value_from_text};
use grapevine_service::{Message, Service};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::json;

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Process};

/// Any value that the library accepts.
fn any_value() -> impl Strategy<Value = Value> {
    fn encoded(of: impl Strategy<Value: serde::Serialize>) -> impl Strategy<Value = Value> {
        of.prop_filter_map("refused", |value| Value::encode(&value).ok())
    }
    const TEXT: &str = r#"(?s).{0,8}|\$bytes|AP8=|["\\:1e\[]{0,6}"#;
    let scalar = prop_oneof![
        encoded(any::<Option<bool>>()),
        encoded(any::<i64>()),
        encoded(any::<u64>()),
        encoded(proptest::num::f64::ANY),
        encoded((-1074..1024).prop_map(|exponent| 2_f64.powi(exponent))),
        encoded(TEXT),
        encoded(vec(any::<u8>(), 0..8)),
    ];
    scalar.prop_recursive(3, 12, 3, |value| {
        prop_oneof![encoded(vec(value.clone(), 0..4)), encoded(btree_map(TEXT, value, 0..4))]
    })
}

proptest! {
    #[test]
    fn every_value_survives_json(value in any_value()) {
        for text in [value.to_string(), serde_json::to_string_pretty(&value).unwrap()] {
            prop_assert_eq!(&value_from_json(&text).unwrap(), &value);
            let data = format!(r#"{{"v": {text}}}"#);
            let message = grapevine_service::message("a:1", Some(&data)).unwrap();
            prop_assert_eq!(&value_from_json(&message.data()["v"].to_string()).unwrap(), &value);
        }
    }

    #[test]
    fn text_that_looks_like_a_number_prints_as_typed(
        text in r"-?(0|[0-9]{1,22})(\.0{0,9}[0-9]{1,18})?(e-?[0-9]{1,3})?",
    ) {
        let value = value_from_text(&text).unwrap();
        prop_assert_eq!(value.as_str().map_or(value.to_string(), str::to_owned), text);
    }
}

fn assert_comes_back(agent: &Agent, scope: &[&str], options: &[&str], file: &[u8]) {
    let mut set = agent.start_command(&[scope, &["set", "file", "-"], options].concat());
    set.input.as_mut().unwrap().write_all(file).unwrap();
    set.end().done();
    assert!(agent.run(&[scope, &["get", "file"], options].concat()).out == file);
    let reply = agent.run(&[scope, &["get", "file", "--json"]].concat()).done();
    let value = &serde_json::from_str::<BTreeMap<String, Value>>(&reply).unwrap()["value"];
    assert!(value.decode::<Vec<u8>>().unwrap() == file);
    assert!(value.as_str() == str::from_utf8(file).ok());
}

#[test]
fn files_come_back_exactly() {
    let agent = Agent::start(&[]);
    let every_byte = Vec::from_iter(0..=u8::MAX);
    for scope in [&[][..], &["shared"]] {
        for file in [&b""[..], b"80\n", b"\0\x1b\r\n", br#"{"$bytes": "AP8="}"#, &every_byte] {
            assert_comes_back(&agent, scope, &["--raw"], file);
        }
        assert_comes_back(&agent, scope, &[], b"-----BEGIN\nEND-----\n");
    }
}

#[test]
fn largest_file_fits_even_if_every_byte_needs_an_escape() {
    let agent = Agent::start(&["--limits-value-bytes=200005", "--service-message-bytes=65536"]);
    assert_comes_back(&agent, &[], &["--raw"], &vec![0; 200_000]);
}

#[test]
fn value_can_start_with_a_dash() {
    let agent = Agent::start(&[]);
    for text in ["-Xmx2g", "--level=3", "-----BEGIN KEY-----\nabc"] {
        agent.run(&["set", "k", "--ttl", "1h", text]).done();
        assert_eq!(agent.run(&["get", "--raw", "k"]).done(), text);
        agent.run(&["shared", "set", "s", text, "--ttl", "1h"]).done();
        assert_eq!(agent.run(&["shared", "get", "--raw", "s"]).done(), text);
        agent.run(&["publish", "topic", text]).done();
    }
    assert_eq!(agent.run(&["set", "k", "v", "--tll=1h"]).status, Some(2));
    assert_eq!(agent.run(&["set", "k", "--tll=1h", "v"]).status, Some(2));
}

#[test]
fn cli_says_when_a_number_stays_a_string() {
    let agent = Agent::start(&[]);
    assert!(agent.run(&["set", "k", "0.50"]).err.contains("is a string"));
    assert_eq!(agent.run(&["set", "k", "0.50", "--raw"]).err, "");
}

#[test]
fn configuration_file_refuses_numbers_that_would_change() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for value in ["[nan]", "[0.1234567890123456789]", "18446744073709551616"] {
        std::fs::write(&file, format!("[set]\nk = {value}\n")).unwrap();
        let mut command = agent_command(&["--config", file.path().to_str().unwrap()]);
        assert!(Process::start(&mut command).end().misused().contains("cannot encode"));
    }
}

#[test]
fn calls_refuse_numbers_that_would_change() {
    let service = Service::builder().start().unwrap();
    service.add("cmd:nan", |_: Message| Ok([f64::NAN])).unwrap();
    let data = BTreeMap::from([("n", f64::NAN)]);
    for result in [service.act::<Value>("cmd:nan"), service.act(("cmd:other", data))] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("NaN"), "{error}");
    }

    let agent = Agent::start(&["--serve=cmd:long=echo [18446744073709551617]"]);
    assert!(agent.run(&["act", "cmd:long"]).failed().contains("rounded"));
    let data = r#"{"n": 18446744073709551617}"#;
    assert!(agent.run(&["act", "cmd:long", data]).misused().contains("64 bits"));
    for field in ["data", "custom"] {
        let mut talk = agent.connect();
        talk.send(format!("{{\"do\":\"act\",\"message\":\"cmd:long\",\"{field}\":{data}}}\n"));
        assert_eq!(talk.reply()["error"]["code"], json!("invalid_message"));
    }
}

#[test]
fn keys_prints_one_line_for_each_key() {
    let agent = Agent::start(&[]);
    agent.connect().done(json!({"do": "set", "key": "a\nb\\n", "value": 1}));
    assert_eq!(agent.run(&["keys"]).done(), "a\\nb\\\\n\n");
}

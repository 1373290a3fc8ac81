//! Text on the command line comes back as it was typed.

use std::fs;
use std::io::Write;

use serde_json::{Value, json};

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Ended, Process};

/// Strings that would change if they were read as numbers.
const TEXTS: [&str; 10] = [
    "1.10",
    "1234e56",
    "1e3",
    "1e99",
    "1e999",
    "1.50",
    "-0",
    "007",
    "0xff",
    "123456789012345678901234567890",
];
const NUMBERS: [&str; 7] =
    ["0.00001", "-0.000000025", "80", "-5", "1.0", "1.9", "18446744073709551615"];

fn samples() -> impl Iterator<Item = (&'static str, Value)> {
    let texts = TEXTS.map(|text| (text, json!(text)));
    texts.into_iter().chain(NUMBERS.map(|text| (text, text.parse().unwrap())))
}

fn value(agent: &Agent, key: &str) -> Value {
    agent.connect().done(json!({"do": "get", "key": key}))["value"].clone()
}

fn is_selected(agent: &Agent, filter: &str) -> bool {
    agent.run(&["members", filter]).done().lines().count() == 2
}

#[test]
fn values_come_back_as_typed() {
    let options: Vec<String> = samples().map(|(text, _)| format!("--set=k{text}={text}")).collect();
    let agent = Agent::start(&options.iter().map(String::as_str).collect::<Vec<_>>());
    for (text, expected) in samples() {
        agent.run(&["set", "set", text]).stored();
        agent.run(&["update", &format!("update={text}")]).done();
        for key in [&format!("k{text}"), "set", "update"] {
            assert_eq!(value(&agent, key), expected, "{key}");
        }
        assert_eq!(agent.run(&["get", "set"]).done(), format!("{text}\n"));
    }
}

#[test]
fn text_that_set_a_value_selects_its_member() {
    let agent = Agent::start(&[]);
    for entry in ["t=1.10", "t= 80", r#"t={"a": 1.50}"#, r#"t="\u0041""#, "t:=1e3"] {
        assert!(!is_selected(&agent, entry), "{entry}");
        agent.run(&["update", entry]).done();
        assert!(is_selected(&agent, entry), "{entry}");
    }
    agent.run(&["update", "t=1.1"]).done();
    assert!(!is_selected(&agent, "t=1.10"));
}

#[test]
fn explicit_json_keeps_its_types() {
    let agent = Agent::start(&["--set=a:=1e+16", "--set=b=[1.50]", "--set=c::=1"]);
    assert_eq!(
        ["a", "b", "c:"].map(|key| value(&agent, key)),
        [json!(1e16), json!([1.5]), json!(1)]
    );
    assert!(agent.run(&["update", "a:=text"]).misused().contains("not JSON"));
}

#[test]
fn configuration_file_keeps_versions_as_text() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "cluster = 1.10\n[set]\nversion = 1.10\nload = 0.5\n'a:' = 1\n").unwrap();
    let agent = Agent::start(&["--config", file.path().to_str().unwrap()]);
    assert_eq!(agent.ready["cluster"], "1.10");
    let values = ["version", "load", "a:"].map(|key| value(&agent, key));
    assert_eq!(values, [json!("1.10"), json!(0.5), json!(1)]);
}

#[test]
fn messages_and_served_patterns_keep_their_text() {
    let agent = Agent::start(&["--serve=cmd:echo=cat", "--serve=v:1.10=echo [10]"]);
    let act =
        |args: &[&str]| -> Value { agent.run(&[&["act"], args].concat()).done().parse().unwrap() };
    for (text, expected) in samples() {
        let message = format!("cmd:echo,id:{text}");
        // These are numbers, but a pattern would compare them as `1` and `-2.5e-8`.
        if ["1.0", "-0.000000025"].contains(&text) {
            assert!(agent.run(&["act", &message]).misused().contains("quotes"));
        } else {
            assert_eq!(act(&[&message])["id"], expected);
        }
    }
    assert_eq!(act(&["cmd:echo", r#"{"price": 1.50}"#])["price"], 1.5);
    assert_eq!(act(&[r#"{"cmd": "echo", "price": 1.50}"#])["price"], 1.5);
    assert_eq!(act(&["v:1.10"]), json!([10]));
    assert!(agent.run(&["act", "v:1.1"]).failed().contains("act_not_found"));
}

#[test]
fn numbers_that_would_change_are_refused_wherever_a_pattern_is_set() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "pin = 'branch:007'\n").unwrap();
    let mut from_variable = agent_command(&["--listen=127.0.0.1:0"]);
    from_variable.env("GRAPEVINE_PIN", "branch:007");
    for mut command in [
        from_variable,
        agent_command(&["--listen=127.0.0.1:0", "--config", file.path().to_str().unwrap()]),
        agent_command(&["--serve=v:1.0=cat"]),
    ] {
        assert!(Process::start(&mut command).end().misused().contains("put it in quotes"));
    }
}

fn set_from_input(agent: &Agent, input: &[u8]) -> Ended {
    let mut command = agent.start_command(&["set", "key", "-"]);
    command.input.as_mut().unwrap().write_all(input).unwrap();
    command.end()
}

#[test]
fn set_reads_standard_input() {
    let agent = Agent::start(&[]);
    for (input, expected) in [
        ("80\n", json!(80)),
        ("1.10\n", json!("1.10")),
        ("two\nlines\n\n", json!("two\nlines\n\n")),
        ("{\n  \"a\": 1\n}\n", json!({"a": 1})),
        ("-", json!("-")),
    ] {
        set_from_input(&agent, input.as_bytes()).stored();
        assert_eq!(value(&agent, "key"), expected);
    }
    assert!(set_from_input(&agent, b"\xff").failed().contains("--raw"));
}

#[test]
fn likely_mistakes_in_a_value_are_pointed_out() {
    let agent = Agent::start(&[]);
    assert!(agent.run(&["set", "k", "False"]).err.contains("lowercase"));
    assert!(agent.run(&["set", "--raw", "k", "/bin/sh"]).err.contains("- < FILE"));
    assert!(agent.run(&["set", "k", "-"]).failed().contains("standard input is empty"));
}

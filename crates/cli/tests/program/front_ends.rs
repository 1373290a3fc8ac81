//! Runs the cases in `tests/front_ends.json` through the library and the CLI.

use grapevine_cluster::Node;
use grapevine_embed::settings::Settings;
use grapevine_service::{Message, Service, json, message};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Process, quoted};

/// A row from any section. All fields are strings.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    name: String,
    text: String,
    json: String,
    pattern: String,
    data: String,
    value: String,
    error: Option<String>,
    result: String,
    other: String,
    says: String,
    only: String,
}

fn rows(part: &str) -> Vec<Row> {
    let table: Value = include_str!("../../../../tests/front_ends.json").parse().unwrap();
    serde_json::from_value(table[part].clone()).unwrap()
}

fn assert_both_have(row: &Row, node: &Node, agent: &Agent) {
    assert_eq!(node.value(node.addr(), "k").unwrap().to_string(), row.value);
    let mut talk = agent.connect();
    talk.send("{\"do\": \"get\", \"key\": \"k\"}\n");
    let reply = talk.raw_line();
    assert!(reply.contains(&format!("\"value\":{}", row.value)), "{row:?}: {reply}");
}

#[test]
fn settings_mean_the_same() {
    for row in rows("settings") {
        let mut settings = Settings::default();
        let started = settings.set(&row.name, &row.text).and_then(|()| settings.start());
        let args = [&format!("--{}", row.name.replace(['.', '_'], "-")), row.text.as_str()];
        let Some(wanted) = &row.error else {
            assert_both_have(&row, started.unwrap().node(), &Agent::start(&args));
            continue;
        };
        let of_program = Process::start(&mut agent_command(&args)).end().misused();
        for error in [started.unwrap_err().to_string(), of_program] {
            assert!(error.contains(wanted), "{row:?}: {error}");
        }
    }
}

#[test]
fn variables_select_the_same_agent() {
    let folder = tempfile::tempdir().unwrap();
    let _agents = ["grapevine-9000.sock", "grapevine-9100.sock"].map(|name| {
        let control = folder.path().join(name);
        Agent::start(&["--control", control.to_str().unwrap(), "--set", &format!("k={name}")])
    });
    let table: Value = include_str!("../../../../tests/front_ends.json").parse().unwrap();
    for row in table["sockets"].as_array().unwrap() {
        let mut command = crate::harness::program(&["get", "k"]);
        command.current_dir(&folder).env("XDG_RUNTIME_DIR", folder.path());
        for (name, value) in row["variables"].as_object().unwrap() {
            command.env(name, value.as_str().unwrap());
        }
        let ended = Process::start(&mut command).end();
        match row["unreadable"].as_str() {
            Some(variable) => assert!(ended.misused().contains(variable), "{row}"),
            None => assert_eq!(ended.done().trim(), row["socket"], "{row}"),
        }
    }
}

#[test]
fn empty_lists_are_refused_in_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("agent.toml");
    let table: Value = include_str!("../../../../tests/front_ends.json").parse().unwrap();
    for row in table["empty_lists"].as_array().unwrap() {
        let name = row["name"].as_str().unwrap();
        std::fs::write(&file, format!("{name} = {}", row["value"])).unwrap();
        let mut command = agent_command(&["--check", "--config", file.to_str().unwrap()]);
        let error = Process::start(&mut command).end().misused();
        assert!(error.contains(name) && error.contains("is empty"), "{row}: {error}");
    }
}

#[test]
fn values_mean_the_same() {
    let (node, agent) = (Node::builder().start().unwrap(), Agent::start(&[]));
    let mut talk = agent.connect();
    for row in rows("values") {
        let value = grapevine_embed::value_from_json(&row.json);
        talk.send(format!("{{\"do\": \"set\", \"key\": \"k\", \"value\": {}}}\n", row.json));
        let reply = talk.reply();
        if let Some(wanted) = &row.error {
            let of_command = agent.run(&["set", "k", &format!("[{}]", row.json)]).failed();
            for error in [value.unwrap_err().to_string(), reply.to_string(), of_command] {
                assert!(error.contains(wanted), "{row:?}: {error}");
            }
            continue;
        }
        node.set("k", value.unwrap()).unwrap();
        assert_eq!(reply["ok"], true, "{row:?}");
        assert_both_have(&row, &node, &agent);
    }
}

#[test]
fn calls_reach_the_same_action() {
    let service = Service::builder().start().unwrap();
    let mut args = Vec::new();
    for name in ["read", "erase"] {
        service.add(format!("cmd:{name}"), move |_: Message| Ok([name])).unwrap();
        args.extend(["--serve".to_owned(), format!("cmd:{name}=echo '[\"{name}\"]'")]);
    }
    let inner = service.clone();
    let forward = move |message: Message| Ok(inner.act::<Value>(("cmd:read,by:forward", message))?);
    service.add("cmd:forward", forward).unwrap();
    let program = quoted(env!("CARGO_BIN_EXE_grapevine"));
    args.push(format!("--serve=cmd:forward={program} act cmd:read,by:forward \"$(cat)\""));
    args.extend(["--listen", "127.0.0.1:0"].map(str::to_owned));
    let agent = Agent::start(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let mut talk = agent.connect();
    for Row { pattern, data, result, says, only, .. } in rows("calls") {
        let mut of_library = vec![message(&pattern, Some(&data)).and_then(|it| service.act(it))];
        if only != "text" {
            of_library.push(service.act::<[String; 1]>((&*pattern, json::parse(&data).unwrap())));
        }
        for outcome in of_library {
            let error = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
            let outcome = outcome.map_or_else(|error| error.code().to_owned(), |[name]| name);
            assert!(outcome == result && error.contains(&says), "{pattern} {data}: {error}");
        }
        talk.send(format!("{{\"do\": \"act\", \"message\": \"{pattern}\", \"data\": {data}}}\n"));
        let reply = talk.reply();
        assert!(reply.to_string().contains(&says), "{pattern} {data}: {reply}");
        let of_program = reply.pointer("/error/code").unwrap_or(&reply["result"][0]);
        // A command can't pass on the code of its own call.
        let has_command_failed = pattern == "cmd:forward" && result != "read";
        let expected = if has_command_failed { "command_failed" } else { &result };
        assert_eq!(of_program, expected, "{pattern} {data}");
    }
    service.close();
}

#[test]
fn patterns_mean_what_was_written() {
    let service = Service::builder().start().unwrap();
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for Row { pattern, data, other, error, .. } in rows("patterns") {
        let answer = pattern.clone();
        let added = service.add(&pattern, move |_: Message| Ok([answer.clone()]));
        talk.send(format!("{}\n", json!({"do": "serve", "pattern": pattern})));
        let reply = talk.reply();
        if let Some(wanted) = error {
            for error in [added.unwrap_err().to_string(), reply["error"].to_string()] {
                assert!(error.contains(&wanted), "{pattern}: {error}");
            }
            continue;
        }
        added.unwrap();
        assert_eq!(service.act::<Value>(&pattern).unwrap()[0], pattern);
        assert_eq!(service.act::<Value>(&data).unwrap()[0], pattern);
        assert_eq!(service.act::<Value>(&other).unwrap_err().code(), "act_not_found");
        for (message, is_found) in [(&pattern, true), (&data, true), (&other, false)] {
            let reply = talk.done(json!({"do": "wait_for", "message": message, "timeout_ms": 0}));
            assert_eq!(reply["found"], is_found, "{pattern} {message}");
        }
    }
}

//! Runs the cases in `tests/front_ends.json` through the library and the CLI.

use grapevine_cluster::Node;
use grapevine_embed::settings::Settings;
use grapevine_service::{Message, Service, json};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::agent::agent_command;
use crate::harness::{Agent, Process};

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
        assert_eq!(Process::start(&mut command).end().done().trim(), row["socket"], "{row}");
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
    args.extend(["--listen", "127.0.0.1:0"].map(str::to_owned));
    let agent = Agent::start(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let mut talk = agent.connect();
    for Row { pattern, data, result, .. } in rows("calls") {
        let of_library = service.act::<[String; 1]>((&*pattern, json::parse(&data).unwrap()));
        let of_library = of_library.map_or_else(|error| error.code().to_owned(), |[name]| name);
        talk.send(format!("{{\"do\": \"act\", \"message\": \"{pattern}\", \"data\": {data}}}\n"));
        let reply = talk.reply();
        let of_program = reply.pointer("/error/code").unwrap_or(&reply["result"][0]);
        assert_eq!([&json!(of_library), of_program], [&json!(result); 2], "{pattern} {data}");
    }
}

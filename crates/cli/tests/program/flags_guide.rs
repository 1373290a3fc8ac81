//! Runs the commands in docs/guide/FLAGS.md.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};

use crate::harness::process::program_within;
use crate::harness::{Agent, PROGRAM, Process, all_alive, skip_without, until};

const PAGE: &str = include_str!("../../../../docs/guide/FLAGS.md");
/// A value whose numbers don't survive jq 1.6.
const SHOP: &str = r#"{"owner":1234567890123456789,"rate":1.0,"blocked":[1234567890123456789]}"#;

#[test]
fn concurrent_edits_are_all_kept_and_can_be_rolled_back() {
    if skip_without_tools() {
        return;
    }
    let agent = Agent::start(&[]);
    let [create, edit] = scripts("Edit a setting safely");
    start(&agent, create).end().done();
    assert_eq!(start(&agent, create).end().status, Some(3));
    let first = entry(&agent);
    let names = ["a", "b", "c", "d", "e", "f", "a"];
    for editor in names.map(|name| start(&agent, &edit.replace("mallory", name))) {
        assert_eq!(editor.end().status, Some(0));
    }
    assert_eq!(entry(&agent)["value"]["blocked"].as_array().unwrap().len(), 6);

    let [roll_back] = scripts("Find out who changed it, and roll back");
    assert_eq!(start(&agent, &format!("version=unknown\n{roll_back}")).end().status, Some(1));
    start(&agent, &format!("version={}\n{roll_back}", first["version"])).end().done();
    assert_eq!(entry(&agent)["value"], first["value"]);
}

#[test]
fn edit_and_rollback_keep_numbers_and_never_make_a_key_permanent() {
    if skip_without_tools() {
        return;
    }
    let agent = Agent::start(&[]);
    let [_, edit] = scripts("Edit a setting safely");
    let [roll_back] = scripts("Find out who changed it, and roll back");
    let roll_back_to =
        |entry: &Value| start(&agent, &format!("version={}\n{roll_back}", entry["version"])).end();
    agent.run(&["shared", "set", "config/shop", SHOP]).done();
    let permanent = entry(&agent);
    agent.run(&["shared", "set", "config/shop", SHOP, "--ttl", "1h"]).done();
    let expiring = entry(&agent);

    start(&agent, edit).end().done();
    let edited = entry(&agent);
    assert_eq!(edited["value"].to_string(), SHOP.replace(']', r#","mallory"]"#));
    assert!((3_000_000..=3_600_000).contains(&edited["ttl_ms"].as_u64().unwrap()), "{edited}");

    assert_eq!(roll_back_to(&expiring).status, Some(1));
    roll_back_to(&permanent).done();
    assert_eq!(entry(&agent)["value"].to_string(), SHOP);
}

#[test]
fn settings_file_of_the_cli_reference_keeps_numbers() {
    if skip_without_tools() {
        return;
    }
    let page = include_str!("../../../../docs/reference/CLI.md");
    let section = page.split_once("## Run a command when a setting changes").unwrap().1;
    let block = |start: &str| section.split_once(start).unwrap().1.split_once("```").unwrap().0;
    let agent = Agent::start(&[]);
    agent.run(&["shared", "set", "config/shop", SHOP]).done();
    fs::write(agent.folder.path().join("settings.py"), block("```python\n")).unwrap();
    let watch = block("```sh\n").replace("chown", "true").replace("systemctl", "true");
    let _watcher = start(&agent, &format!("exec {watch}"));
    assert_eq!(written_json(&agent, "settings.json")["config/shop"].to_string(), SHOP);
}

#[test]
fn only_the_writer_of_a_large_file_needs_a_higher_limit() {
    let option = ["--limits-value-bytes", "524288"];
    assert!(PAGE.contains(&option.join(" ")));
    let reader = Agent::start(&[]);
    let writer = Agent::join(&reader, &option);
    let routes = "10.0.0.0/8 via gateway-1\n".repeat(12_000);
    fs::write(writer.folder.path().join("routes.conf"), &routes).unwrap();
    let [write, read] = scripts("Distribute a large file");
    start(&writer, write).end().done();
    start(&reader, read).end().done();
    assert!(fs::read_to_string(reader.folder.path().join("routes.conf")).unwrap() == routes);
}

#[test]
fn reports_show_failed_members_and_failed_reloads() {
    if skip_without_tools() {
        return;
    }
    let [on_change, watch, list] = scripts("See which members have applied a version");
    let operator = Agent::start(&[]);
    let [good, bad] = ["good", "bad"].map(|name| Agent::join(&operator, &["--name", name]));
    all_alive(&[&operator, &good, &bad]);
    let _watchers =
        [(&good, "cat > new && mv new applied"), (&bad, "false")].map(|(agent, apply)| {
            fs::write(agent.folder.path().join("on-change"), on_change).unwrap();
            install(agent, "apply", apply);
            start(agent, &format!("exec {watch}"))
        });
    operator.run(&["shared", "set", "config/shop", SHOP]).done();
    let version = entry(&operator)["version"].as_str().unwrap().to_owned();
    let shows = |name: &str, state: &str, report: &str| {
        until(&format!("{name} is {state} with {report}"), || {
            let table = start(&operator, list).end().done();
            let mut rows = table.lines().filter(|row| row.starts_with(name));
            rows.any(|row| row.contains(state) && row.ends_with(&format!("  {report}")))
        });
    };
    shows("good", "alive", &version);
    assert_eq!(written_json(&good, "applied").to_string(), SHOP);
    shows("bad", "alive", &format!("cannot apply {version}"));
    good.crash();
    shows("good", "failed", &version);
}

fn skip_without_tools() -> bool {
    skip_without(&["jq", "-V"]) || skip_without(&["python3", "-V"])
}

/// Waits for a file in the agent's directory, and parses it.
fn written_json(agent: &Agent, name: &str) -> Value {
    let file = agent.folder.path().join(name);
    until(name, || file.exists());
    fs::read_to_string(file).unwrap().parse().unwrap()
}

/// The shell scripts under a heading.
fn scripts<const N: usize>(heading: &str) -> [&'static str; N] {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    Vec::from_iter(blocks).try_into().unwrap()
}

/// Starts a script in the agent's directory.
pub fn start(agent: &Agent, script: &str) -> Process {
    let folder = Path::new(PROGRAM).parent().unwrap().display();
    let path = format!("{folder}:{}", std::env::var("PATH").unwrap());
    let mut command = program_within(&["sh", "-c", script], &[]);
    command.env("PATH", path).env("GRAPEVINE_CONTROL", &agent.control);
    Process::start(command.current_dir(agent.folder.path()))
}

fn install(agent: &Agent, name: &str, command: &str) {
    let file = agent.folder.path().join(name);
    fs::write(&file, format!("#!/bin/sh\n{command}\n")).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
}

fn entry(agent: &Agent) -> Value {
    agent.connect().done(json!({"do": "shared_get", "key": "config/shop"}))
}

//! Runs the commands in docs/guide/FLAGS.md.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};

use crate::harness::process::program_within;
use crate::harness::{Agent, PROGRAM, Process, all_alive, skip_without, until};

const PAGE: &str = include_str!("../../../../docs/guide/FLAGS.md");

#[test]
fn concurrent_edits_are_all_kept_and_can_be_rolled_back() {
    if skip_without(&["jq", "-V"]) {
        return;
    }
    let agent = Agent::start(&[]);
    let [create, edit] = scripts("Edit a setting safely");
    start(&agent, create).end().done();
    assert_eq!(start(&agent, create).end().status, Some(3));
    let first = entry(&agent);
    for editor in [(); 6].map(|()| start(&agent, edit)) {
        assert_eq!(editor.end().status, Some(0));
    }
    assert_eq!(entry(&agent)["value"]["blocked"].as_array().unwrap().len(), 6);

    let [roll_back] = scripts("Find out who changed it, and roll back");
    start(&agent, &format!("version=unknown\n{roll_back}")).end().failed();
    start(&agent, &format!("version={}\n{roll_back}", first["version"])).end().done();
    assert_eq!(entry(&agent)["value"], first["value"]);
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
    if skip_without(&["jq", "-V"]) {
        return;
    }
    let [on_change, watch, list] = scripts("See which members have applied a version");
    let operator = Agent::start(&[]);
    let [good, bad] = ["good", "bad"].map(|name| Agent::join(&operator, &["--name", name]));
    all_alive(&[&operator, &good, &bad]);
    let _watchers = [(&good, "cat"), (&bad, "false")].map(|(agent, apply)| {
        fs::write(agent.folder.path().join("on-change"), on_change).unwrap();
        install(agent, "apply", apply);
        start(agent, &format!("exec {watch}"))
    });
    operator.run(&["shared", "set", "config/shop", "1"]).done();
    let version = entry(&operator)["version"].as_str().unwrap().to_owned();
    let shows = |name: &str, state: &str, report: &str| {
        until(&format!("{name} is {state} with {report}"), || {
            let table = start(&operator, list).end().done();
            let mut rows = table.lines().filter(|row| row.starts_with(name));
            rows.any(|row| row.contains(state) && row.ends_with(&format!("  {report}")))
        });
    };
    shows("good", "alive", &version);
    shows("bad", "alive", &format!("cannot apply {version}"));
    good.crash();
    shows("good", "failed", &version);
}

#[test]
fn shared_key_drains_a_host() {
    let [announce, drain, restore] = scripts("Drain a host");
    let operator = Agent::start(&[]);
    let web = Agent::join(&operator, &[]);
    install(&web, "healthy", "true");
    let _announcer = start(&web, &format!("exec {announce}"));
    let is_listed = || !operator.run(&["find", "service/web/"]).done().is_empty();
    until("it is announced", is_listed);
    start(&operator, drain).end().done();
    until("it is drained", || !is_listed());
    start(&operator, restore).end().done();
    until("it is back", is_listed);
}

/// The shell scripts under a heading.
fn scripts<const N: usize>(heading: &str) -> [&'static str; N] {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let blocks = section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    Vec::from_iter(blocks).try_into().unwrap()
}

/// Starts a script in the agent's directory.
fn start(agent: &Agent, script: &str) -> Process {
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

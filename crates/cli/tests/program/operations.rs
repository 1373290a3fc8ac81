//! Runs the operations, conditions and handlers in `tests/front_ends.json` through the library and the CLI.

use std::thread;
use std::time::Duration;

use grapevine_cluster::{Error, MemberFilter, Name};
use grapevine_embed::settings::Settings;
use grapevine_service::{ActError, Failure, Message, Service};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::process::key_file;
use crate::harness::{Agent, LONG, is_keyed};

const NOBODY: &str = "127.0.0.1:1";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    #[serde(rename = "do", alias = "does")]
    name: String,
    key: String,
    member: Option<String>,
    value: Value,
    result: Value,
    error: Option<String>,
    says: String,
    not_run: bool,
    if_version: Option<String>,
    if_absent: bool,
    after: Value,
}

#[derive(Debug, PartialEq)]
struct Code(String);

impl From<Error> for Code {
    fn from(error: Error) -> Code {
        Code(error.code().to_owned())
    }
}

impl From<ActError> for Code {
    fn from(error: ActError) -> Code {
        Code(error.code().to_owned())
    }
}

#[test]
fn the_library_agrees_with_the_other_front_ends() {
    let service = start(&[("seed", NOBODY)]);
    let join = |seed: &str| service.node().join([seed], LONG).unwrap();
    check_operations(|row| in_library(&service, row), join);
}

#[test]
fn the_cli_agrees_with_the_other_front_ends() {
    let agent = Agent::start(&["--seed", NOBODY]);
    let control = agent.control.to_str().unwrap();
    check_operations(|row| in_cli(control, row), |seed| drop(agent.run(&["join", seed]).done()));
}

#[test]
fn conditions_in_the_library_agree_with_the_other_front_ends() {
    let service = start(&[]);
    let shared = service.node().shared();
    let read = || json!(shared.entry("k").unwrap());
    check_conditions(read, |row, version| {
        let mut edit = shared.edit("k");
        if let Some(version) = version {
            edit = edit.if_version(version);
        }
        if row.if_absent {
            edit = edit.if_absent();
        }
        let write = if row.name == "shared_set" { edit.set(&row.value) } else { edit.delete() };
        write.err().map(|error| error.code().to_owned())
    });
}

#[test]
fn conditions_in_the_cli_agree_with_the_other_front_ends() {
    let agent = Agent::start(&[]);
    let read =
        || serde_json::from_slice(&agent.run(&["shared", "get", "k", "--json"]).out).unwrap();
    check_conditions(read, |row, version| {
        let value = row.value.to_string();
        let mut args = Vec::from_iter(row.name.split('_').chain(["k", "--json"]));
        args.extend((!row.value.is_null()).then_some(&*value));
        args.extend(version.into_iter().flat_map(|version| ["--if-version", version]));
        args.extend(row.if_absent.then_some("--if-absent"));
        let ended = agent.run(&args);
        let reply: Value = serde_json::from_slice(&ended.out).expect(&ended.err);
        let is_refused = reply["error"]["not_run"] == true;
        assert_eq!(ended.status, Some(if is_refused { 3 } else { 0 }), "{ended:?}");
        reply["error"]["code"].as_str().map(str::to_owned)
    });
}

#[test]
fn handlers_fail_as_in_the_other_front_ends() {
    let service = start(&[]);
    let inner = service.clone();
    let refuse = |_: Message| Err::<(), _>(Failure::new("busy", "try another").not_run());
    let call = move |_: Message| Ok(inner.act::<Value>("cmd:none")?);
    service.add("does:return_a_number", |_: Message| Ok(5)).unwrap();
    service.add("does:refuse", refuse).unwrap();
    service.add("does:call_a_missing_action", call).unwrap();
    for row in rows("handlers") {
        let error = service.act::<Value>(json!({"does": row.name})).unwrap_err();
        assert_eq!((Some(error.code()), error.is_not_run()), (row.error.as_deref(), row.not_run));
        assert!(error.to_string().contains(&row.says), "{error}");
    }
    service.close();
}

#[test]
fn the_library_warns_once_about_reads_before_the_join() {
    let log = grapevine_embed::host::take_log(log::LevelFilter::Warn);
    for row in rows("early_operations").iter().filter(|row| !is_call(row)) {
        let service = start(&[("seed", NOBODY)]);
        perform(&service, row).unwrap();
        perform(&service, row).unwrap();
        let warning = format!("{} was read before it had joined", service.node().addr());
        let lines = std::iter::from_fn(|| log.try_recv().ok());
        assert_eq!(lines.filter(|line| line.text.contains(&warning)).count(), 1, "{row:?}");
    }
}

fn rows(part: &str) -> Vec<Row> {
    let table: Value = include_str!("../../../../tests/front_ends.json").parse().unwrap();
    serde_json::from_value(table[part].clone()).unwrap()
}

fn start(pairs: &[(&str, &str)]) -> Service {
    let mut settings = Settings::default();
    let key = is_keyed().then(|| ("key_file", key_file().to_str().unwrap()));
    for (name, text) in pairs.iter().chain(&key) {
        settings.set(name, text).unwrap();
    }
    settings.start().unwrap()
}

fn check_operations(perform: impl Fn(&Row) -> Result<Value, Code> + Sync, join: impl FnOnce(&str)) {
    let other = start(&[("name", "other"), ("listen", "127.0.0.1:0"), ("set", "role=db")]);
    other.node().shared().set("mode", "fast").unwrap();
    other.add("cmd:ok", |_: Message| Ok([1])).unwrap();
    let check = |row: Row| {
        let expected = row.error.clone().map(Code).map_or(Ok(row.result.clone()), Err);
        assert_eq!(perform(&row), expected, "{row:?}");
    };
    thread::scope(|scope| {
        for row in rows("early_operations") {
            scope.spawn(move || check(row));
        }
        thread::sleep(Duration::from_millis(200));
        join(&other.node().addr().to_string());
    });
    for row in rows("operations") {
        check(row);
    }
}

/// `read` returns the key's entry, and `write` the code of its error.
fn check_conditions(
    read: impl Fn() -> Value,
    write: impl Fn(&Row, Option<&str>) -> Option<String>,
) {
    let mut previous = Value::Null;
    for row in rows("conditions") {
        let current = read()["version"].take();
        let version = match row.if_version.as_deref() {
            Some("current") => current.as_str(),
            Some("previous") => previous.as_str(),
            text => text,
        };
        assert_eq!(write(&row, version), row.error, "{row:?}");
        let entry = read();
        assert_eq!(entry["value"], row.after, "{row:?}");
        assert_eq!(entry["version"] == current, row.error.is_some(), "{row:?}");
        if row.error.is_none() {
            previous = current;
        }
    }
}

fn is_call(row: &Row) -> bool {
    matches!(&*row.name, "act" | "tell_all")
}

fn in_library(service: &Service, row: &Row) -> Result<Value, Code> {
    // In Rust, only the application can make a read wait.
    if !is_call(row) {
        service.node().wait_joined(LONG)?;
    }
    perform(service, row)
}

fn perform(service: &Service, row: &Row) -> Result<Value, Code> {
    let node = service.node();
    let shared = node.shared();
    let key = &*row.key;
    let member = row.member.as_deref().map_or(node.name(), Name::from);
    let filter = MemberFilter::alive().with_key(key);
    Ok(match &*row.name {
        "set" => node.set(key, &row.value).map(|_| Value::Null)?,
        "delete" => node.delete(key).map(|_| Value::Null)?,
        "get" => json!(node.value(member, key)),
        "entry" => json!(node.entry(member, key).map(|it| (it.key, it.value))),
        "find" => each(&json!(node.find(key)), "value"),
        "find_key" => each(&json!(node.find_key(key)), "value"),
        "members" => each(&json!(node.members(&filter)), "name"),
        "owners" => {
            let owners = node.owners("job", 1, &filter).into_iter();
            owners.map(|peer| json!(node.member(peer).unwrap().name)).collect()
        }
        "shared_set" => shared.set(key, &row.value).map(|_| Value::Null)?,
        "shared_delete" => shared.delete(key).map(|_| Value::Null)?,
        "shared_get" => json!(shared.value(key).unwrap()),
        "shared_entry" => json!(shared.entry(key).unwrap().map(|it| (it.key, it.value))),
        "shared_list" => each(&json!(shared.list(key).unwrap()), "value"),
        "publish" => node.topic(key)?.publish(&row.value).map(|()| Value::Null)?,
        "ping" => json!(node.ping(key, LONG)?),
        "forget" => node.forget(key).map(|()| Value::Null)?,
        "join" => node.join([key], Duration::from_millis(20)).map(|()| Value::Null)?,
        "act" => service.act(key)?,
        "tell_all" => json!(service.call(key).tell_all()?),
        "retire" => service.retire(key).map(|()| Value::Null)?,
        other => panic!("unknown operation {other}"),
    })
}

/// With `--json`, a command prints the reply of the line protocol.
fn in_cli(control: &str, row: &Row) -> Result<Value, Code> {
    let command = match &*row.name {
        "find_key" => "find --key".to_owned(),
        "owners" => "owners job".to_owned(),
        "join" => "join --timeout 20ms".to_owned(),
        "tell_all" => "tell-all".to_owned(),
        name => name.replace('_', " ").replace("entry", "get"),
    };
    let value = (!row.value.is_null()).then(|| row.value.to_string());
    let mut args: Vec<&str> = command.split(' ').chain(row.member.as_deref()).collect();
    args.push(&row.key);
    args.extend(value.as_deref());
    args.extend(["--json", "--control", control]);
    let ended = crate::harness::run(&args);
    let reply: Value = serde_json::from_slice(&ended.out).expect(&ended.err);
    assert_eq!(ended.status == Some(0), reply["error"].is_null(), "{ended:?}");
    match reply["error"]["code"].as_str() {
        Some("not_found") if command.ends_with("get") => return Ok(Value::Null),
        Some(code) => return Err(Code(code.to_owned())),
        None => {}
    }
    Ok(match row.name.trim_start_matches("shared_") {
        "get" => reply["value"].clone(),
        "entry" => json!([reply["key"], reply["value"]]),
        "find" | "find_key" => each(&reply["found"], "value"),
        "list" => each(&reply["entries"], "value"),
        "members" | "owners" => each(&reply["members"], "name"),
        "act" => reply["result"].clone(),
        "tell_all" => reply["sent"].clone(),
        _ => Value::Null,
    })
}

fn each(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

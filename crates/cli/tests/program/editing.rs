//! Deadlines, conditions, notes and the history of shared keys.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::thread;
use std::time::SystemTime;

use grapevine_embed::unix_milliseconds;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::agent::free_address;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Ended, Process, all_alive, has, program, run, until};

const HEALTH: &str = r#"{"ok":true,"health":"ready","features":["routes"]}"#;

#[test]
fn every_error_before_a_write_says_that_it_was_not_made() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let long = "x".repeat(300);
    for (code, request) in [
        ("bad_request", json!({"do": "shared_set", "key": "k"})),
        ("bad_request", json!({"do": "shared_import", "entries": [], "offset": 1})),
        ("bad_request", json!({"do": "shared_set", "key": "k", "value": 1, "if_version": null})),
        ("bad_request", json!({"do": "shared_delete", "key": "k", "if_version": null})),
        ("key_too_long", json!({"do": "shared_delete", "key": long, "wait": true})),
        ("note_too_long", json!({"do": "shared_set", "key": "k", "value": 1, "note": long})),
        ("conflict", json!({"do": "shared_delete", "key": "k", "if_version": ""})),
        ("timed_out", json!({"do": "shared_set", "key": "k", "value": 1, "deadline_ms": 1})),
        ("timed_out", json!({"do": "shared_delete", "key": "k", "deadline_ms": 1})),
        ("timed_out", json!({"do": "shared_import", "entries": [], "deadline_ms": 1})),
    ] {
        assert_unwritten(code, &talk.ask(request));
    }
    assert_eq!(talk.done(json!({"do": "shared_history", "key": "k"}))["changes"], json!([]));
    talk.done(
        json!({"do": "shared_set", "key": "k", "value": 1, "if_version": null, "if_absent": true}),
    );
}

#[test]
fn write_stops_waiting_for_the_join_at_its_deadline() {
    let agent = Agent::start(&["--seed", &free_address()]);
    let mut talk = agent.connect();
    let deadline_ms = unix_milliseconds(SystemTime::now()) + 2_000;
    let set = json!({
        "do": "shared_set", "key": "k", "value": 1, "timeout_ms": 3_600_000, "deadline_ms": deadline_ms
    });
    assert_unwritten("not_joined", &talk.ask(set));
    let ended = agent.run(&["shared", "delete", "k", "--timeout", "2s", "--json"]);
    assert_unwritten("not_joined", &reply_of(&ended));
}

#[test]
fn write_without_a_copy_says_that_it_was_made() {
    let agent = Agent::start(&[]);
    let peer = Agent::join(&agent, &[]);
    all_alive(&[&agent, &peer]);
    peer.process.pause();
    let reply = reply_of(&agent.run(&["shared", "set", "k", "1", "--timeout", "2s", "--json"]));
    assert!(refusal("not_replicated", &reply).contains("was written"));
    assert_eq!(reply["error"].get("not_run"), None);
}

#[test]
fn write_that_loses_while_it_waits_does_not_invite_a_retry() {
    // The rival may confirm the write before its own arrives, which is why this can take another try.
    until("the loser is told", || {
        let loser = Agent::start(&[]);
        let peer = Agent::join(&loser, &[]);
        all_alive(&[&loser, &peer]);
        peer.crash();
        let set = ["shared", "set", "k", "mine", "--if-absent", "--timeout", "1m", "--json"];
        let command = loser.start_command(&set);
        let mut talk = loser.connect();
        until("it is made", || talk.ask(json!({"do": "shared_get", "key": "k"}))["ok"] == true);
        let rival = Agent::start(&["--name", "rival"]);
        rival.run(&["shared", "set", "k", "theirs"]).done();
        talk.done(json!({"do": "join", "seeds": [rival.peer]}));
        let ended = command.end();
        if ended.status == Some(0) {
            return false;
        }
        let reply = reply_of(&ended);
        let message = refusal("overwritten", &reply);
        assert!(message.starts_with(r#"the shared key "k" was written, but rival"#), "{message}");
        assert_eq!((ended.status, reply["error"].get("not_run")), (Some(1), None));
        true
    });
}

#[test]
fn refused_creation_advises_no_retry() {
    let agent = Agent::start(&[]);
    let create = ["shared", "set", "k", "1", "--if-absent"];
    agent.run(&create).done();
    let ended = agent.run(&create);
    assert!(ended.status == Some(3) && !ended.err.contains("retry"), "{ended:?}");
}

#[test]
fn seed_that_has_started_alone_refuses_a_creation_without_waiting() {
    let bind = free_address();
    let seed = Agent::start(&["--bind", &bind, "--seed", &bind, "--seed", &free_address()]);
    seed.run(&["shared", "set", "other", "1", "--timeout", "1m"]).done();
    let ended = seed.run(&["shared", "set", "k", "1", "--if-absent", "--timeout", "1h", "--json"]);
    assert_unwritten("not_joined", &reply_of(&ended));
    assert!(ended.status == Some(1) && ended.err.contains("started alone"), "{ended:?}");
}

#[test]
fn write_that_the_agent_has_no_memory_to_confirm_says_that_it_was_made() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "wait_joined"}));
    for count in [50_000, 2_000, 100] {
        let entries = vec![r#"{"key":""}"#; count].join(",");
        let known = format!("{{\"do\":\"known\",\"entries\":[{entries}]}}\n");
        until("the memory is used up", || {
            talk.send(&known);
            talk.reply()["error"]["code"] == "overloaded"
        });
    }
    // The memory for the ID is only needed after the write.
    let id = "x".repeat(100_000);
    let reply =
        talk.ask(json!({"id": id, "do": "shared_set", "key": "k", "value": 1, "wait": true}));
    assert!(refusal("not_replicated", &reply).contains("was made"));
    assert_eq!(reply["error"].get("not_run"), None);
    assert_eq!(talk.done(json!({"do": "shared_get", "key": "k"}))["value"], 1);
}

#[test]
fn commands_give_up_on_a_frozen_agent_and_write_nothing() {
    let agent = Agent::start(&[]);
    agent.run(&["shared", "set", "k", "off"]).done();
    let file = agent.folder.path().join("backup.json");
    std::fs::write(&file, r#"{"entries": [{"key": "k", "value": "on"}]}"#).unwrap();
    agent.process.pause();
    let commands = [&["set", "k", "on"][..], &["delete", "k"], &["import", file.to_str().unwrap()]];
    let options = ["--timeout", "10ms", "--json"];
    for command in commands.map(|it| agent.start_command(&[&["shared"], it, &options].concat())) {
        assert_unwritten("timed_out", &reply_of(&command.end()));
    }
    agent.process.signal(Signal::CONT);
    assert_eq!(agent.run(&["shared", "get", "k"]).done(), "off\n");
}

#[test]
fn write_without_a_reply_may_have_been_made_but_has_a_deadline() {
    let (ended, requests) = beside_mock(&[HEALTH], &["--timeout", "2s", "--json"]);
    let reply = reply_of(&ended);
    assert!(refusal("timed_out", &reply).contains("may have been made"));
    assert_eq!(reply["error"].get("not_run"), None);
    assert!(requests[1]["deadline_ms"].as_u64().unwrap() < unix_milliseconds(SystemTime::now()));
}

#[test]
fn errors_without_an_agent_are_json_too() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing");
    let missing = missing.to_str().unwrap();
    for (code, command) in [("no_agent", ["delete", "k"]), ("bad_request", ["import", missing])] {
        let ended = run(&[&["shared"], &command[..], &["--json", "--control", missing]].concat());
        assert_unwritten(code, &reply_of(&ended));
    }
}

#[test]
fn history_names_users_and_keeps_notes_and_values_as_text() {
    let agent = Agent::start(&["--name", "deploy", "--log-shared-writes"]);
    let as_user = |name: &str, args: &[&str]| {
        let mut command = program(args);
        command.env("SUDO_USER", name).env("GRAPEVINE_CONTROL", &agent.control);
        Process::start(&mut command).end()
    };
    as_user("ana", &["shared", "set", "k", "1.0"]).done();
    let watch = agent.start_command(&["shared", "watch"]);
    assert!(watch.next_line().ends_with(r#"note "ana""#));
    let error = as_user("ben", &["shared", "delete", "k", "--note", &"x".repeat(124)]).failed();
    assert!(error.contains("only 123 fit"), "{error}");
    as_user("ben", &["shared", "delete", "k", "--note", "a\u{1b}[2J\n"]).done();
    let removal = watch.next_line();
    assert!(removal.contains("deleted by deploy at "), "{removal}");
    assert!(removal.ends_with(r#"note "ben: a\u001b[2J\n""#), "{removal}");
    agent.logs(r#"deleted the shared key "k" with the note "ben: a\u{1b}[2J\n""#);
    as_user("ana", &["shared", "set", "k", "\u{9b}2J"]).done();

    let table = agent.run(&["shared", "history", "k"]).done();
    let rows = Vec::from_iter(table.lines());
    assert!(
        rows[2].contains("deploy  deleted") && rows[2].ends_with(r"ben: a\u{1b}[2J\n"),
        "{table}"
    );
    assert!(rows[3].ends_with(r#""\u009b2J""#) && rows[5].contains("since"), "{table}");
    let history = reply_of(&agent.run(&["shared", "history", "k", "--json"]));
    let first = json!({"change": "set", "value": 1.0, "msgpack": "yz/wAAAAAAAA", "note": "ana"});
    assert!(has(&history["changes"][0], &first), "{history}");
}

#[test]
fn history_admits_its_gaps_and_does_not_speak_for_a_prefix() {
    let writer = Agent::start(&[]);
    writer.run(&["shared", "set", "flags/a", "skipped"]).done();
    writer.run(&["shared", "set", "flags/a", "latest"]).done();
    let reader = Agent::join(&writer, &[]);
    let table = reader.run(&["shared", "history", "flags/a"]).done();
    assert!(!table.contains("skipped") && table.contains("replaced before it arrived"), "{table}");

    let ended = reader.run(&["shared", "history", "flags/"]);
    assert!(ended.err.contains("`grapevine shared list flags/`"), "{ended:?}");
    assert!(String::from_utf8_lossy(&ended.out).contains("no record of exactly this key"));
}

#[test]
fn lost_writes_are_all_listed_and_outlast_ordinary_changes() {
    let loser = Agent::start(&[]);
    let winner = Agent::start(&[]);
    let keys = Vec::from_iter((0..30).map(|n| format!("flags/{n}")));
    set_all(&loser, &keys, "mine");
    set_all(&winner, &keys, "theirs");
    let mut talk = loser.connect();
    talk.done(json!({"do": "join", "seeds": [winner.peer]}));
    until("all have lost", || lost(&loser, "").len() == 30);
    set_all(&loser, &vec![keys[0].clone(); 150], "later");
    assert!(!loser.run(&["shared", "history", "flags/0"]).done().contains("mine"));

    for (change, key) in lost(&loser, "flags/").iter().zip(&keys) {
        assert!(has(change, &json!({"key": key, "value": "mine", "lost": true})), "{change}");
    }
    let table = loser.run(&["shared", "lost", "flags/2"]).done();
    assert_eq!(table.matches(r#""mine""#).count(), 11, "{table}");
    assert!(table.contains("flags/29"), "{table}");
    assert!(winner.run(&["shared", "lost"]).done().contains("no such loss"));
}

#[test]
fn list_of_lost_writes_is_bounded_and_says_how_far_back_it_reaches() {
    let loser = Agent::start(&["--limits-value-bytes", "1000000"]);
    let mut talk = loser.connect();
    let since = talk.done(json!({"do": "shared_lost"}))["since_ms"].as_u64();
    // The table only has room for a few such values, so each round needs another winner.
    let large = "x".repeat(900_000);
    for round in 0..4 {
        let keys = Vec::from_iter((0..3).map(|n| format!("{round}/{n}")));
        let rival = Agent::start(&[]);
        set_all(&loser, &keys, &large);
        set_all(&rival, &keys, "theirs");
        talk.done(json!({"do": "join", "seeds": [rival.peer]}));
        until("they have lost", || lost(&loser, &format!("{round}/")).len() == 3);
        rival.terminate();
    }
    let reply = talk.done(json!({"do": "shared_lost"}));
    assert_eq!(reply["changes"].as_array().unwrap().len(), 9);
    assert!(reply["since_ms"].as_u64() > since);
}

#[test]
fn resumed_watch_tells_a_deletion_from_an_expiry() {
    let agent = Agent::start(&["--name", "deploy"]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "shared_set", "key": "deleted", "value": 1}));
    talk.done(json!({"do": "shared_set", "key": "expired", "value": 1, "ttl_ms": 600_000}));
    let known = talk.done(json!({"do": "shared_list"}))["entries"].take();
    talk.done(json!({"do": "shared_delete", "key": "deleted", "note": "why"}));
    talk.done(json!({"do": "shared_set", "key": "expired", "value": 1, "ttl_ms": 1}));
    until("it expires", || {
        let history = talk.done(json!({"do": "shared_history", "key": "expired"}));
        history["changes"].as_array().unwrap().last().unwrap()["change"] == "expired"
    });
    talk.done(json!({"do": "known", "entries": known}));
    talk.done(json!({"do": "shared_watch", "resume": true}));
    let deleted = json!({"cause": "deleted", "writer": "deploy", "note": "why"});
    assert!(has(&talk.event(json!({"key": "deleted"}))["removal"], &deleted));
    assert_eq!(talk.event(json!({"key": "expired"}))["removal"], json!({"cause": "expired"}));
}

#[test]
fn keys_with_a_ttl_do_not_push_settings_out_of_the_log() {
    let agent = Agent::start(&["--log-shared-writes"]);
    let mut talk = agent.connect();
    for n in 0..150 {
        talk.done(json!({"do": "shared_set", "key": "usage", "value": n, "ttl_ms": 600_000}));
        talk.done(json!({"do": "shared_delete", "key": "usage"}));
    }
    for n in 0..10 {
        talk.done(json!({"do": "shared_set", "key": format!("flag/{n}"), "value": true}));
        talk.done(json!({"do": "shared_delete", "key": format!("flag/{n}")}));
    }
    assert_eq!(agent.terminate().err.matches("\"flag/").count(), 20);
}

fn set_all(agent: &Agent, keys: &[String], value: &str) {
    let mut talk = agent.connect();
    for key in keys {
        talk.done(json!({"do": "shared_set", "key": key, "value": value}));
    }
}

fn lost(agent: &Agent, prefix: &str) -> Vec<Value> {
    let reply = agent.connect().done(json!({"do": "shared_lost", "prefix": prefix}));
    reply["changes"].as_array().unwrap().clone()
}

fn assert_unwritten(code: &str, reply: &Value) {
    assert!(refusal(code, reply).starts_with("nothing was "), "{reply}");
    assert_eq!(reply["error"]["not_run"], true, "{reply}");
}

fn reply_of(ended: &Ended) -> Value {
    serde_json::from_slice(&ended.out).expect(&ended.err)
}

/// Runs `shared set` with an agent that gives these replies and then hangs. Returns its requests too.
fn beside_mock(replies: &[&str], options: &[&str]) -> (Ended, Vec<Value>) {
    let folder = tempfile::tempdir().unwrap();
    let control = folder.path().join("control");
    let listener = UnixListener::bind(&control).unwrap();
    let mut command = program(&[&["shared", "set", "k", "1"], options].concat());
    let command = Process::start(command.env("GRAPEVINE_CONTROL", &control));
    thread::scope(|scope| {
        let mock = scope.spawn(|| {
            let (stream, _) = listener.accept().unwrap();
            let mut requests = Vec::new();
            for line in BufReader::new(&stream).lines() {
                if let Some(reply) = replies.get(requests.len()) {
                    (&stream).write_all(format!("{reply}\n").as_bytes()).unwrap();
                }
                requests.push(line.unwrap().parse().unwrap());
            }
            requests
        });
        (command.end(), mock.join().unwrap())
    })
}

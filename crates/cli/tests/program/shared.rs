//! Shared keys, in the line protocol and on the command line.

use std::io::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::Signal;
use serde_json::json;

use crate::harness::agent::free_address;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, all_alive, has};

#[test]
fn writes_can_be_logged_without_their_values() {
    let agent = Agent::start(&["--log-shared-writes"]);
    agent.run(&["shared", "set", "a\nb", "secret"]).done();
    let mut talk = agent.connect();
    for _ in 0..300 {
        talk.done(json!({"do": "shared_set", "key": "busy", "value": 1}));
    }
    agent.run(&["shared", "delete", "a\nb"]).done();
    agent.logs(r#"set the shared key "a\nb""#);
    agent.logs(r#"deleted the shared key "a\nb""#);
    agent.logs("too many to log");
    assert!(!agent.process.errors().contains("secret"));
}

#[test]
fn shared_keys_are_set_read_listed_and_deleted() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "shared_set", "key": "a/1", "value": {"x": 1}, "wait": true}));
    talk.done(json!({"do": "shared_set", "key": "b", "value": null, "ttl_ms": 600_000}));
    let entry = talk.done(json!({"do": "shared_get", "key": "a/1"}));
    assert!(has(&entry, &json!({"key": "a/1", "value": {"x": 1}})), "{entry}");
    assert_eq!(talk.done(json!({"do": "shared_list", "prefix": "a"}))["entries"], json!([entry]));
    assert!(talk.done(json!({"do": "shared_list"}))["entries"][1]["ttl_ms"].is_u64());
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!([]));
    for _ in 0..2 {
        talk.done(json!({"do": "shared_delete", "key": "a/1"}));
        talk.refused("not_found", json!({"do": "shared_get", "key": "a/1"}));
    }
    let large = "x".repeat(100_000);
    talk.refused("value_too_large", json!({"do": "shared_set", "key": "a", "value": large}));
    talk.refused("bad_request", json!({"do": "shared_delete", "key": "a", "partial": true}));
}

#[test]
fn commands_work_on_an_agent_without_peers() {
    let agent = Agent::start(&[]);
    for args in [&["a", "1.10"][..], &["b", "null", "--no-wait"], &["c", "-5", "--ttl", "1h"]] {
        assert_eq!(agent.run(&[&["shared", "set"], args].concat()).stored(), "");
    }
    let mut piped = agent.start_command(&["shared", "set", "long", "-"]);
    piped.input.as_mut().unwrap().write_all(b"x\ny").unwrap();
    piped.end().done();
    assert_eq!(agent.run(&["shared", "get", "long"]).done(), "x\ny\n");
    let list = agent.run(&["shared", "list"]).done();
    let starts = ["a     1.10  by ", "b     null  by ", "c     -5    by ", "long  x\\ny  by "];
    assert_eq!(list.lines().map(|line| &line[..15]).collect::<Vec<_>>(), starts);
    assert_eq!(list.matches("Z  for ").count(), 1, "{list}");
    assert_eq!(agent.run(&["shared", "list", "l"]).done().lines().count(), 1);

    let watch = agent.start_command(&["shared", "watch", "a"]);
    assert!(watch.next_line().starts_with("added            a = \"1.10\"  by "));
    agent.run(&["shared", "delete", "a"]).done();
    assert!(watch.next_line().starts_with("removed          a = \"1.10\"  deleted by "));
    assert_eq!(agent.run(&["shared", "get", "a"]).failed(), "there is no shared key `a`");

    agent.run(&["shared", "set", "a", "null", "--ttl", "1h"]).done();
    assert!(watch.next_line().contains("Z  for "));
    for set in [&["shared", "set"][..], &["set"]] {
        agent.run(&[set, &["a", "1", "--ttl", "0s"]].concat()).done();
    }
    assert!(watch.next_line().starts_with("removed          a = null  "));
    agent.run(&["get", "a"]).failed();
    for args in [&["set", "", "1"][..], &["get", ""], &["delete", ""]] {
        assert!(agent.run(&[&["shared"], args].concat()).refused().contains("the key is empty"));
    }
}

#[test]
fn entry_names_its_writer_and_time() {
    let reader = Agent::start(&[]);
    let start = SystemTime::now();
    let writer = Agent::join(&reader, &["--name", "deploy"]);
    writer.run(&["shared", "set", "k", "1"]).done();
    writer.terminate();
    let entry = reader.connect().done(json!({"do": "shared_get", "key": "k"}));
    assert_eq!(entry["writer"], "deploy");
    let written = UNIX_EPOCH + Duration::from_millis(entry["written_ms"].as_u64().unwrap());
    assert!((start..SystemTime::now()).contains(&written), "{entry}");
    let time = humantime::format_rfc3339_seconds(written);
    assert_eq!(reader.run(&["shared", "list"]).done(), format!("k  1  by deploy at {time}\n"));
    let list = reader.run(&["shared", "list", "--json"]).done();
    let list: serde_json::Value = serde_json::from_str(&list).unwrap();
    let listed =
        json!({"key": "k", "value": 1, "writer": "deploy", "written_ms": entry["written_ms"]});
    assert_eq!(list, json!({"ok": true, "entries": [listed]}));
}

#[test]
fn value_survives_the_end_of_its_writer() {
    let reader = Agent::start(&[]);
    let crashing = Agent::join(&reader, &[]);
    crashing.run(&["shared", "set", "crashed", "1"]).done();
    let leaving = Agent::join(&reader, &[]);
    crashing.crash();
    assert_eq!(reader.run(&["shared", "get", "crashed"]).done(), "1\n");
    leaving.run(&["shared", "set", "left", "2", "--no-wait"]).done();
    assert_eq!(leaving.terminate().status, Some(0));
    assert_eq!(reader.run(&["shared", "get", "left"]).done(), "2\n");
}

#[test]
fn write_without_a_copy_fails_but_stands() {
    let agent = Agent::start(&[]);
    let peer = Agent::join(&agent, &[]);
    all_alive(&[&agent, &peer]);
    peer.process.pause();
    let mut talk = agent.connect();
    let set = json!({"do": "shared_set", "key": "a", "value": 1, "wait": true, "timeout_ms": 50});
    talk.refused("not_replicated", set);
    assert_eq!(talk.done(json!({"do": "shared_get", "key": "a"}))["value"], 1);

    // Waiting writes use up the quota, and the refused write has no effect.
    for n in 0..=256 {
        let set = json!({
            "id": n, "do": "shared_set", "key": "a", "value": n, "wait": true, "timeout_ms": 600_000
        });
        talk.send(format!("{set}\n"));
    }
    let refused = talk.reply();
    refusal("overloaded", &refused);
    assert_eq!(refused["id"], 256);
    assert_eq!(talk.done(json!({"do": "shared_get", "key": "a"}))["value"], 255);
}

#[test]
fn requests_that_wait_for_the_join_take_effect_in_order() {
    let seed = free_address();
    let agent = Agent::start(&["--seed", &seed]);
    let mut talk = agent.connect();
    let partial = talk.done(json!({"do": "shared_list", "partial": true}));
    assert_eq!(partial, json!({"joining": true, "entries": []}));
    for n in 0..50 {
        talk.send(format!("{}\n", json!({"do": "shared_set", "key": "k", "value": n})));
        talk.send(format!("{}\n", json!({"id": n, "do": "shared_get", "key": "k"})));
    }
    let late = json!({"do": "shared_set", "key": "late", "value": 1, "timeout_ms": 1});
    talk.refused("not_joined", late);
    talk.refused("not_joined", json!({"do": "shared_export", "timeout_ms": 1}));
    let _seed = Agent::start(&["--bind", &seed]);
    for _ in 0..100 {
        let reply = talk.reply();
        assert!(reply["ok"] == true && reply["id"] == reply["value"], "{reply}");
    }
    let list = agent.run(&["shared", "list"]).done();
    assert!(list.starts_with("k  49  ") && list.lines().count() == 1, "{list}");
}

/// The first agent in a cluster has no seeds, so after a restart its peers have to find it.
#[test]
fn agent_without_seeds_waits_for_its_cluster_to_find_it() {
    let address = free_address();
    let first = Agent::start(&["--bind", &address, "--interval", "20s"]);
    let mut watch = first.connect();
    watch.done(json!({"do": "known", "entries": [{"key": "k", "value": 0}]}));
    watch.done(json!({"do": "shared_watch", "resume": true}));
    let mut talk = first.connect();
    talk.refused("not_joined", json!({"do": "publish", "topic": "t", "value": 1, "timeout_ms": 0}));
    assert_eq!(talk.done(json!({"do": "shared_list", "partial": true}))["joining"], true);
    talk.refused("not_joined", json!({"do": "shared_delete", "key": "k", "timeout_ms": 1}));
    talk.refused("not_joined", json!({"do": "shared_export", "timeout_ms": 1}));
    // This outlasts the second for which any resumed watch is silent.
    talk.refused("not_joined", json!({"do": "shared_get", "key": "k", "timeout_ms": 1200}));
    talk.send(format!("{}\n", json!({"id": 1, "do": "shared_get", "key": "k"})));
    talk.send(format!("{}\n", json!({"do": "publish", "topic": "t", "value": 2})));
    assert_eq!(talk.done(json!({"do": "health"}))["health"], "joining");

    let other = Agent::start(&[]);
    other.run(&["shared", "set", "k", "1"]).done();
    other.connect().done(json!({"do": "join", "seeds": [address]}));
    for reply in [talk.reply(), talk.reply()] {
        assert!(reply["ok"] == true && reply["id"] == reply["value"], "{reply}");
    }
    assert_eq!(watch.next_event().unwrap()["change"], "updated");
}

#[test]
fn leaving_reports_a_write_that_reached_nobody() {
    let peer = Agent::start(&[]);
    let [asked, signaled] = [(); 2].map(|()| Agent::join(&peer, &["--leave-timeout", "100ms"]));
    all_alive(&[&peer, &asked, &signaled]);
    peer.process.pause();
    signaled.process.pause();
    asked.run(&["shared", "set", "a", "1", "--no-wait"]).done();
    assert!(asked.run(&["leave"]).failed().contains("no other member has a copy"));
    signaled.process.signal(Signal::CONT);
    signaled.run(&["shared", "set", "b", "1", "--no-wait"]).done();
    let ended = signaled.terminate();
    assert!(ended.status == Some(1) && ended.err.contains("while leaving: "), "{ended:?}");
}

#[test]
fn resumed_watch_reports_what_differs() {
    let agent = Agent::start(&[]);
    let mut writer = agent.connect();
    for key in ["same", "changed", "new"] {
        writer.done(json!({"do": "shared_set", "key": key, "value": 1}));
    }
    let known = [("same", 1), ("changed", 0), ("gone", 0)];
    let known = known.map(|(key, value)| json!({"key": key, "value": value}));
    let mut talk = agent.connect();
    talk.done(json!({"do": "known", "entries": known}));
    talk.done(json!({"do": "shared_watch", "resume": true}));
    let mut expect = |change: &str, key: &str, value: u8| {
        let wanted = json!({"event": "change", "change": change, "key": key, "value": value});
        let event = talk.event(json!({"event": "change"}));
        assert!(has(&event, &wanted), "{event}");
    };
    expect("removed", "gone", 0);
    expect("updated", "changed", 1);
    expect("added", "new", 1);
    writer.done(json!({"do": "shared_delete", "key": "same"}));
    expect("removed", "same", 1);
}

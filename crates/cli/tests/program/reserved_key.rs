//! New values can't have serde_json's reserved key, but the ones that an earlier release has stored
//! keep working. serde_json would misread them, so these tests compare text.

use grapevine_cluster::{Node, Value};
use grapevine_service::{Service, json};
use serde_json::json;

use crate::harness::{Agent, Conversation, until};
use crate::http::get;

const KEY: &str = "$serde_json::private::RawValue";
const JSON: &str = r#"{"$serde_json::private::RawValue":"["}"#;
const MSGPACK: &[u8] = b"\x81\xbe$serde_json::private::RawValue\xa1[";

#[test]
fn every_new_write_is_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for value in [JSON, &format!(r#"[{{"a":1,"{KEY}":2}}]"#), &JSON.replace('$', r"\u0024")] {
        for fields in [
            format!(r#""do":"set","key":"k","value":{value}"#),
            format!(r#""do":"announce","key":"k","value":{value}"#),
            format!(r#""do":"update","set":{{"a":1,"k":{value}}}"#),
            format!(r#""do":"shared_set","key":"k","value":{value}"#),
            format!(r#""do":"publish","topic":"k","value":{value}"#),
        ] {
            let reply = json::parse(ask(&mut talk, &fields)).unwrap();
            assert_eq!(reply["error"]["code"], "encode", "{fields}");
            assert!(reply["error"]["message"].as_str().unwrap().contains("is reserved"), "{reply}");
        }
        for command in [&["set"][..], &["shared", "set"], &["publish"]] {
            let ended = agent.run(&[command, &["k", value]].concat());
            assert!(ended.failed().contains("is reserved"));
        }
    }
    assert_eq!(talk.done(json!({"do": "keys"}))["keys"], json!([]));
    assert_eq!(talk.done(json!({"do": "shared_list"}))["entries"], json!([]));
}

#[test]
fn other_fields_with_the_key_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for fields in
        [format!(r#""do":"health","id":{JSON}"#), format!(r#""do":"cancel","request":{JSON}"#)]
    {
        let reply = ask(&mut talk, &fields);
        assert!(reply.contains("bad_request") && reply.contains("is reserved"), "{reply}");
    }
    for custom in [JSON, &format!(r#"{{"a":1,"{KEY}":2}}"#)] {
        let reply = ask(&mut talk, &format!(r#""do":"act","message":"a:1","custom":{custom}"#));
        assert!(reply.contains("invalid_message") && reply.contains("is reserved"), "{reply}");
    }
}

#[test]
fn gossiped_value_is_shown_everywhere() {
    let agent = start_in_plaintext(&["--http", "127.0.0.1:0"]);
    let watches = [&["events"][..], &["watch", "k"], &["shared", "watch"]]
        .map(|command| agent.start_command(&[command, &["--json"]].concat()));
    let old = Node::builder().bind("127.0.0.1:0").seed(&*agent.peer).start().unwrap();
    let peer = old.addr().to_string();
    old.set(KEY, 1).unwrap();
    old.set("k", Value::from_msgpack(MSGPACK)).unwrap();
    old.shared().set("k", Value::from_msgpack(MSGPACK)).unwrap();
    for watch in &watches {
        while !watch.next_line().contains(JSON) {}
    }

    for command in [
        &["get", &peer, "k"][..],
        &["find", "k"],
        &["shared", "get", "k"],
        &["shared", "list"],
        &["shared", "history", "k"],
    ] {
        for format in [&[][..], &["--json"]] {
            let printed = agent.run(&[command, format].concat()).done();
            assert!(printed.contains(JSON), "{command:?}: {printed}");
        }
    }
    let members = agent.run(&["members", "k", KEY, "--json"]).done();
    assert!(members.contains(JSON), "{members}");
    assert!(agent.run(&["members", "k", KEY]).done().contains(&peer));
    let addr = agent.ready["http"].as_str().unwrap().parse().unwrap();
    for path in [
        &format!("/state?keys={KEY},k"),
        &format!("/member?peer={peer}"),
        &format!("/member/value?peer={peer}&key=k"),
        "/shared",
        "/shared/value?key=k",
        "/shared/history?key=k",
    ] {
        let (status, body) = get(addr, path, "");
        assert!(status == 200 && body.contains(KEY), "{path}: {status} {body}");
    }
}

#[test]
fn client_restores_its_value_and_resumes_its_watch() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let entry = format!(r#"{{"key":"k","value":{JSON},"stamp":1,"announced":true}}"#);
    let reply = ask(&mut talk, &format!(r#""do":"restore","entries":[{entry}]"#));
    assert!(reply.contains(r#""failed":[],"dropped":[]"#), "{reply}");
    assert_eq!(agent.run(&["get", "k"]).done(), format!("{JSON}\n"));

    let mut watch = agent.connect();
    let entry = format!(r#"{{"key":"gone","value":{JSON}}}"#);
    assert!(ask(&mut watch, &format!(r#""do":"known","entries":[{entry}]"#)).contains("true"));
    watch.done(json!({"do": "shared_watch", "resume": true}));
    let line = watch.raw_line();
    assert!(line.contains("removed") && line.contains(JSON), "{line}");
}

#[test]
fn result_fails_only_its_own_call() {
    let agent = start_in_plaintext(&[]);
    let gossip = Node::builder().bind("127.0.0.1:0").seed(&*agent.peer);
    let provider = Service::builder().listen("127.0.0.1:0").gossip(gossip).start().unwrap();
    provider.add("cmd:bad", |_: Value| Ok(Value::from_msgpack(MSGPACK))).unwrap();
    provider.add("cmd:good", |_: Value| Ok([1])).unwrap();
    let mut talk = agent.connect();
    let good = json!({"do": "act", "message": "cmd:good"});
    until("it is offered", || talk.ask(good.clone())["ok"] == true);

    let error = talk.refused("result_not_objarr", json!({"do": "act", "message": "cmd:bad"}));
    assert!(error.contains("is reserved"), "{error}");
    let reply = talk.done(json!({"do": "act_all", "message": "cmd:bad"}));
    let error = &reply["answers"][0]["error"];
    assert_eq!(error["code"], "result_not_objarr", "{reply}");
    assert!(error["message"].as_str().unwrap().contains("is reserved"), "{reply}");
    assert_eq!(talk.done(good)["result"], json!([1]));
}

/// The members that the tests start themselves have no keys.
fn start_in_plaintext(args: &[&str]) -> Agent {
    Agent::start_after(args, |command| _ = command.env_remove("GRAPEVINE_KEY_FILE"))
}

fn ask(talk: &mut Conversation, fields: &str) -> String {
    talk.send(format!("{{{fields}}}\n"));
    talk.raw_line()
}

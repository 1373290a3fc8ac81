//! Every line protocol request with its reply, over the control socket and over standard input and
//! output.

use std::io::Write;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use crate::harness::conversation::refusal;
use crate::harness::{Agent, Conversation, all_alive, has, reserved, skip, until};

/// Runs a check over both kinds of connection.
fn both(mut check: impl FnMut(&Agent, &mut Conversation)) {
    let agent = Agent::start(&[]);
    check(&agent, &mut agent.connect());
    let mut agent = Agent::start(&["--stdio"]);
    let silent = Conversation::over_stdio(&mut agent.process);
    let mut stdio = std::mem::replace(&mut agent.stdio, silent);
    check(&agent, &mut stdio);
}

/// Many simple clients send their requests and exit.
#[test]
fn requests_of_a_client_that_reads_no_reply_count() {
    let agent = Agent::start(&[]);
    let mut client = UnixStream::connect(&agent.control).unwrap();
    client.set_nonblocking(true).unwrap();
    let set = |n| json!({"do": "set", "key": format!("k{n}"), "value": n}).to_string() + "\n";
    let requests: String = (0..1_000).map(set).collect();
    // Linux buffers all of them, but macOS only 8 KiB.
    let written = client.write(requests.as_bytes()).unwrap();
    let sent = requests[..written].matches('}').count();
    assert!(sent > 100);
    drop(client);
    let mut talk = agent.connect();
    until("all keys are set", || {
        talk.ask(json!({"do": "keys"}))["keys"].as_array().unwrap().len() == sent
    });
}

#[test]
fn own_keys_are_set_read_and_deleted() {
    both(|agent, talk| {
        let exact = |talk: &mut Conversation, request: Value, reply: Value| {
            assert_eq!(talk.ask(request), reply)
        };
        let set = json!({"id": 1, "do": "set", "key": "a", "value": {"x": [1, 2.5, null, "ü"]}});
        exact(talk, set.clone(), json!({"id": 1, "ok": true, "version": 2 + reserved()}));
        // Setting the same value again is not a change.
        exact(talk, set, json!({"id": 1, "ok": true, "version": 2 + reserved()}));
        exact(
            talk,
            json!({"id": 2, "do": "set", "key": "b", "value": null}),
            json!({"id": 2, "ok": true, "version": 3 + reserved()}),
        );
        let value = json!({
            "id": 3, "ok": true, "peer": agent.peer, "name": agent.peer, "key": "a",
            "value": {"x": [1, 2.5, null, "ü"]}, "version": 2 + reserved()
        });
        exact(talk, json!({"id": 3, "do": "get", "key": "a"}), value.clone());
        exact(talk, json!({"id": 3, "do": "get", "key": "a", "peer": agent.peer}), value);
        exact(
            talk,
            json!({"id": 4, "do": "keys"}),
            json!({"id": 4, "ok": true, "keys": ["a", "b"]}),
        );
        let entries = json!({
            "a": {"peer": agent.peer, "name": agent.peer, "key": "a", "value": {"x": [1, 2.5, null, "ü"]}, "version": 2 + reserved()},
            "b": {"peer": agent.peer, "name": agent.peer, "key": "b", "value": null, "version": 3 + reserved()}
        });
        exact(
            talk,
            json!({"id": 5, "do": "find", "prefix": ""}),
            json!({"id": 5, "ok": true, "found": [entries["a"], entries["b"]]}),
        );
        exact(
            talk,
            json!({"id": 6, "do": "delete", "key": "a"}),
            json!({"id": 6, "ok": true, "version": 4 + reserved()}),
        );
        exact(
            talk,
            json!({"id": 7, "do": "keys", "peer": agent.peer}),
            json!({"id": 7, "ok": true, "keys": ["b"]}),
        );
        exact(
            talk,
            json!({"id": 8, "do": "delete", "key": "b"}),
            json!({"id": 8, "ok": true, "version": 5 + reserved()}),
        );
        exact(
            talk,
            json!({"id": 9, "do": "keys", "peer": agent.peer}),
            json!({"id": 9, "ok": true, "keys": []}),
        );
        assert_eq!(
            talk.refused("not_found", json!({"do": "get", "key": "a"})),
            format!("{} has no key `a`", agent.peer)
        );
    });
}

#[test]
fn values_of_every_type_are_returned_unchanged() {
    both(|_, talk| {
        let values = [
            json!(null),
            json!(true),
            json!(0),
            json!(-1),
            json!(i64::MIN),
            json!(u64::MAX),
            json!(0.1),
            json!(-1.5e300),
            json!(1.0),
            json!(""),
            json!("ü €😀 \" \\ \n \r \t \u{0} \u{1b} \u{7f} \u{9b} \u{feff} \u{2028}"),
            json!([]),
            json!({}),
            json!([[[]], {"": {"a": [null]}}]),
            json!({"event": "stopped", "id": 1, "ok": false, "error": {"code": "stopped"}}),
        ];
        for value in values {
            talk.done(json!({"do": "set", "key": "key", "value": value}));
            let read = talk.done(json!({"do": "get", "key": "key"}));
            assert_eq!(read["value"], value);
            assert_eq!(read["value"].to_string(), value.to_string());
        }
        // The longest key and value, and keys with unusual characters.
        let (key, value) = ("ü".repeat(128), json!("v".repeat(65_536 - 3)));
        talk.done(json!({"do": "set", "key": key, "value": value}));
        assert_eq!(talk.done(json!({"do": "get", "key": key}))["value"], value);
        for key in ["", "\u{0}\n\u{1b}\"\\", "{\"a\":1}"] {
            talk.done(json!({"do": "set", "key": key, "value": key}));
            assert_eq!(talk.done(json!({"do": "get", "key": key}))["value"], key);
        }
    });
}

#[test]
fn keys_expire_after_their_ttl() {
    both(|_, talk| {
        talk.done(json!({"do": "set", "key": "long", "value": 1, "ttl_ms": 60_000}));
        let ttl = talk.done(json!({"do": "get", "key": "long"}))["ttl_ms"].as_u64().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");
        let entries = talk.done(json!({"do": "find", "key": "long"}))["found"].clone();
        let ttl = entries[0]["ttl_ms"].as_u64().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");
        // Another TTL, and then none.
        talk.done(json!({"do": "set", "key": "long", "value": 1, "ttl_ms": u64::MAX}));
        assert!(
            talk.done(json!({"do": "get", "key": "long"}))["ttl_ms"].as_u64().unwrap() > 1 << 50
        );
        talk.done(json!({"do": "set", "key": "long", "value": 1, "ttl_ms": null}));
        assert_eq!(talk.done(json!({"do": "get", "key": "long"})).get("ttl_ms"), None);
        talk.done(json!({"do": "set", "key": "short", "value": 1, "ttl_ms": 20}));
        until("it ends", || {
            talk.ask(json!({"do": "get", "key": "short"}))["error"]["code"] == "not_found"
        });
        talk.done(json!({"do": "set", "key": "none", "value": 1, "ttl_ms": 0}));
        talk.refused("not_found", json!({"do": "get", "key": "none"}));
    });
}

/// An ID can have any JSON type. Errors echo it too.
#[test]
fn replies_repeat_the_id() {
    both(|_, talk| {
        let ids = [
            json!(null),
            json!(false),
            json!(0),
            json!(-7),
            json!(u64::MAX),
            json!(1.5),
            json!(""),
            json!("ü\n\"\u{1b}"),
            json!([1, [2, {}]]),
            json!({"z": {"a": null}, "a": 1}),
        ];
        for id in ids {
            let reply = talk.ask(json!({"id": id, "do": "keys"}));
            assert_eq!(reply["id"].to_string(), id.to_string());
            assert_eq!(reply["ok"], true);
            refusal("unknown_command", &talk.ask(json!({"id": id, "do": "nothing"})));
            refusal("bad_request", &talk.ask(json!({"id": id, "do": 1})));
            refusal("bad_request", &talk.ask(json!({"id": id, "do": "get"})));
            refusal("not_found", &talk.ask(json!({"id": id, "do": "get", "key": "nothing"})));
        }
        // Without an ID, the reply's `id` is null.
        talk.send("{\"do\":\"keys\"}\n");
        assert_eq!(talk.reply(), json!({"id": null, "ok": true, "keys": []}));
    });
}

#[test]
fn members_and_counters_are_returned() {
    both(|agent, talk| {
        let other = Agent::join(agent, &["--set", "a=1", "--set", "b=2"]);
        all_alive(&[agent, &other]);
        agent.reads(&other.peer, "b", &json!(2));
        let members = talk.members();
        assert_eq!(members.len(), 2);
        let own = json!({
            "peer": agent.peer, "name": agent.peer, "generation": agent.generation(), "state": "alive", "version": 1 + reserved(),
            "keys": 0, "self": true, "software": env!("CARGO_PKG_VERSION")
        });
        assert!(has(&members[0], &own), "{members:?}");
        let others = json!({
            "peer": other.peer, "name": other.peer, "generation": other.generation(), "state": "alive", "version": 3 + reserved(),
            "keys": 2, "self": false, "software": env!("CARGO_PKG_VERSION")
        });
        assert!(has(&members[1], &others), "{members:?}");
        assert!(members[1]["phi"].as_f64().unwrap() >= 0.0);
        for field in ["since_ms", "bytes_received", "bytes_sent"] {
            assert!(members[1][field].is_u64(), "{field}: {members:?}");
        }
        assert!(members[1]["bytes_sent"].as_u64().unwrap() > 0);

        let stats = talk.done(json!({"do": "stats"}))["stats"].clone();
        assert!(
            has(
                &stats,
                &json!({
                    "peers": 1, "alive": 1, "own_keys": reserved(), "send_errors": 0, "events_missed": 0
                })
            ),
            "{stats}"
        );
        let counters = stats.as_object().unwrap();
        for (name, count) in counters {
            let is_count = count.is_u64()
                || ["overloaded", "isolated", "save_failing"].contains(&name.as_str())
                    && count == false
                || ["refused", "dropped_by_kernel", "service"].contains(&name.as_str());
            assert!(is_count, "{name}: {count}");
        }
        let refused = counters["refused"].as_object().unwrap();
        assert!(
            refused.contains_key("wrong_cluster") && refused.values().all(Value::is_u64),
            "{stats}"
        );
        assert!(
            stats["datagrams_sent"].as_u64().unwrap() > 0
                && stats["bytes_received"].as_u64().unwrap() > 0,
            "{stats}"
        );
    });
}

#[test]
fn failed_peers_can_be_read_and_forgotten() {
    both(|agent, talk| {
        let other = Agent::join(agent, &["--set", "a=1"]);
        all_alive(&[agent, &other]);
        let peer = other.peer.clone();
        agent.reads(&peer, "a", &json!(1));
        assert!(talk.refused("still_alive", json!({"do": "forget", "peer": peer})).contains(&peer));
        other.crash();
        agent.sees(&peer, json!({"state": "failed"}));
        // The values of a failed peer can still be read.
        assert_eq!(talk.done(json!({"do": "get", "peer": peer, "key": "a"}))["value"], 1);
        assert_eq!(talk.done(json!({"do": "forget", "peer": peer})), json!({}));
        assert_eq!(talk.members().len(), 1);
        for request in ["forget", "keys"] {
            let error = talk.refused("unknown_peer", json!({"do": request, "peer": peer}));
            assert_eq!(error, format!("unknown peer {peer}"));
        }
        talk.refused("not_found", json!({"do": "get", "peer": peer, "key": "a"}));
    });
}

#[test]
fn addresses_are_accepted_in_any_spelling() {
    both(|agent, talk| {
        let port = agent.peer.rsplit_once(':').unwrap().1;
        talk.done(json!({"do": "set", "key": "a", "value": 1}));
        let long = format!("[::ffff:127.0.0.1]:{port}");
        assert_eq!(talk.done(json!({"do": "get", "key": "a", "peer": long}))["value"], 1);
        talk.refused("unknown_peer", json!({"do": "keys", "peer": "[::1]:1"}));
        for nobody in
            ["", "localhost:9000", "127.0.0.1", "127.0.0.1:99999", "::1:9000", " 127.0.0.1:1"]
        {
            let error = talk.refused("unknown_peer", json!({"do": "keys", "peer": nobody}));
            assert!(error.contains("ADDRESS:PORT"), "{error}");
        }
    });
}

#[test]
fn listener_that_misses_the_advertised_family_is_reported() {
    if skip::without_ipv6() {
        return;
    }
    Agent::start(&["--allow-plaintext", "--bind", "[::1]:0", "--listen", "0.0.0.0:0"])
        .logs("only accepts IPv4");

    // The reverse works, because `[::]` accepts both families.
    let agent = Agent::start(&["--allow-plaintext", "--listen", "[::]:0"]);
    agent.logs("accepts calls at 127.0.0.1:");
    let log = agent.process.errors();
    let (_, rest) = log.split_once("accepts calls at ").unwrap();
    std::net::TcpStream::connect(rest.lines().next().unwrap()).unwrap();
}

#[test]
fn certificates_and_ssh_keys_are_values_whatever_their_length() {
    let line = "QUJD".repeat(16);
    // The last of these looks like an encryption key.
    for end in ["QQ==", "QUI=", &format!("{}QUI=", "QUJD".repeat(10))] {
        let pem = format!("-----BEGIN CERTIFICATE-----\n{line}\n{end}\n-----END CERTIFICATE-----");
        let ssh = format!("ssh=ssh-rsa {line}{end} root@web");
        let agent = Agent::start(&["--set", &format!("pem={pem}"), "--set", &ssh]);
        assert_eq!(agent.connect().done(json!({"do": "get", "key": "pem"}))["value"], pem);
    }
}

#[test]
fn agents_communicate_over_ipv6() {
    if skip::without_ipv6() {
        return;
    }
    let first = Agent::start(&["--bind", "[::1]:0", "--set", "a=1"]);
    assert!(first.peer.starts_with("[::1]:"), "{}", first.peer);
    let second = Agent::join(&first, &["--bind", "[::1]:0"]);
    second.reads(&first.peer, "a", &json!(1));
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    both(|_, talk| {
        let requests: String = (0..500)
            .map(|n| format!("{{\"id\":{n},\"do\":\"set\",\"key\":\"k\",\"value\":{n}}}\n"))
            .collect();
        talk.send(requests);
        for n in 0..500 {
            assert_eq!(talk.reply(), json!({"id": n, "ok": true, "version": n + 2 + reserved()}));
        }
    });
}

/// An ID may even be a number that no type can hold.
#[test]
fn ids_are_repeated_unchanged() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    for id in
        ["123456789012345678901234567890", "1e999", "0.10", "[1, {\"b\":2,\"a\":1}]", "\"\\u0041\""]
    {
        talk.send(format!("{{\"do\":\"keys\",\"id\":{id}}}\n"));
        let line = talk.raw_line();
        assert!(line.starts_with(&format!("{{\"id\":{id},\"ok\":true")), "{line}");
    }
    // Other whitespace may be replaced by spaces.
    talk.send("{\"do\":\"keys\",\"id\":[1,\t2]}\n");
    assert_eq!(talk.reply()["id"], json!([1, 2]));
}

/// JavaScript can cut a string within a surrogate pair.
#[test]
fn lone_surrogates_are_replaced_only_in_calls_from_seneca() {
    let agent = Agent::start(&["--serve=cmd:echo=cat"]);
    let mut talk = agent.connect();
    talk.send("{\"do\": \"set\", \"key\": \"ab\\ud83d\", \"value\": 1}\n");
    assert_eq!(talk.reply()["error"]["code"], "encode");
    talk.send("{\"do\": \"act\", \"message\": \"cmd:echo\", \"data\": {\"t\": \"ab\\ud83d\"}}\n");
    let error = &talk.reply()["error"];
    assert_eq!(error["code"], "invalid_message");
    assert!(error["message"].as_str().unwrap().contains("`t`"), "{error}");
    let call =
        r#""do": "act", "at_least": "cmd:echo", "message": {"cmd": "echo", "t": "ab\ud83d"}"#;
    talk.send(format!("{{{call}}}\n"));
    assert_eq!(talk.reply()["result"]["t"], "ab\u{fffd}");
}

//! Invalid lines. Each is answered with an error, and all conversations continue.

use std::io::Write;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use crate::harness::agent::threads;
use crate::harness::conversation::refusal;
use crate::harness::{Agent, Conversation, reserved, until};

/// The longest request, in bytes.
const MAX_REQUEST: usize = (8 << 20) + (64 << 10);

/// Sends an invalid line, and returns the error message. Then checks that the next request is
/// answered.
fn refused(talk: &mut Conversation, line: impl AsRef<[u8]>) -> String {
    talk.send([line.as_ref(), b"\n"].concat());
    let reply = talk.reply();
    assert_eq!(reply["id"], Value::Null);
    let error = refusal("bad_request", &reply);
    talk.done(json!({"do": "keys"}));
    error
}

#[test]
fn lines_that_are_not_objects_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let lines = [
        "",
        " ",
        "x",
        "{",
        "}",
        "{}}",
        "{\"do\":\"keys\"} {\"do\":\"keys\"}",
        "null",
        "1",
        "\"text\"",
        "[]",
        "[{\"do\":\"keys\"}]",
        "{\"do\":\"keys\"",
        "{'do':'keys'}",
        "{\"do\":\"keys\",}",
        "{do:keys}",
        "{\"do\":\"a\tb\"}",
        "{\"do\":\"keys\",\"id\":NaN}",
        "\u{feff}{\"do\":\"keys\"}",
        "GET / HTTP/1.1\r",
    ];
    for line in lines {
        let error = refused(&mut talk, line);
        assert!(error.starts_with("the line is not a JSON object: "), "{line}: {error}");
    }
}

#[test]
fn binary_lines_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let every_byte: Vec<u8> = (0..=255).filter(|byte| *byte != b'\n').collect();
    let lines: [&[u8]; 6] = [
        b"\0",
        b"\xff\xfe",
        b"{\"do\":\"set\",\"key\":\"\xff\",\"value\":1}",
        b"{\"do\":\"set\",\"key\":\"k\",\"value\":\"\xc3\"}",
        b"{\"do\":\"\xed\xa0\x80\"}",
        &every_byte,
    ];
    for line in lines {
        refused(&mut talk, line);
    }
    // A gossip datagram, a TLS handshake and an archive.
    for start in [
        &b"GV\x01\x00\x01\xa9grapevine"[..],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"PK\x03\x04\x14\0",
    ] {
        refused(&mut talk, [start, &every_byte.repeat(40)].concat());
    }
    assert_eq!(talk.done(json!({"do": "keys"})), json!({"keys": []}));
}

#[test]
fn deeply_nested_lines_are_refused() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    let set = |depth: usize| {
        format!("{{\"id\":null,\"do\":\"set\",\"key\":\"k\",\"value\":{}}}", nested(depth))
    };
    // The deepest nesting that a map accepts.
    talk.send(set(63) + "\n");
    assert_eq!(talk.reply()["ok"], true);
    talk.send(set(64) + "\n");
    assert!(refusal("encode", &talk.reply()).contains("nested too deep"));
    for depth in [200, 100_000, 500_000] {
        talk.send(set(depth) + "\n");
        assert!(refusal("encode", &talk.reply()).contains("recursion limit"), "{depth}");
        refused(&mut talk, "[".repeat(depth));
        refused(&mut talk, "{\"a\":".repeat(depth / 5));
        refused(&mut talk, format!("{{\"id\":{}", "[".repeat(depth)));
    }
}

#[test]
#[ignore = "slow"]
fn lines_that_are_too_long_are_refused() {
    let mut agent = Agent::start(&["--stdio"]);
    let mut other = agent.connect();
    let mut socket = agent.connect();
    for talk in [&mut socket, &mut agent.stdio] {
        // The longest line that is accepted, and one more byte.
        let request = "{\"id\":\"long\",\"do\":\"keys\"}";
        let request = request.to_owned() + &" ".repeat(MAX_REQUEST - request.len());
        talk.send(request.clone() + "\n");
        assert_eq!(talk.reply()["ok"], true);
        talk.send(request + " \n");
        let reply = talk.reply();
        assert_eq!(reply["id"], "long");
        assert_eq!(refusal("bad_request", &reply), "the line is longer than 8454144 bytes");
        // Much longer lines, including one made of valid requests.
        for filling in [&b"x"[..], b"\0", b"\xff", b"[", b"{\"do\":\"leave\"}"] {
            let line = filling.repeat((10 << 20) / filling.len());
            assert_eq!(refused(talk, line), "the line is longer than 8454144 bytes");
        }
        other.done(json!({"do": "keys"}));
    }
}

/// Clients that disconnect in the middle of a line or a reply.
#[test]
fn interrupted_clients_leave_no_threads() {
    let agent = Agent::start(&["--set", &format!("large={}", "x".repeat(60_000))]);
    let mut talk = agent.connect();
    talk.done(json!({"do": "keys"}));
    let before = threads(&agent.process);
    for n in 0..200 {
        let mut stream = UnixStream::connect(&agent.control).unwrap();
        let halves = [
            "",
            "{",
            "{\"do\":\"set\",\"key\":\"k\",\"val",
            "{\"do\":\"keys\"}\n{\"do\":\"sub",
            "\n\n\n",
        ];
        stream.write_all(halves[n % halves.len()].as_bytes()).unwrap();
    }
    // A line may arrive one byte at a time.
    for byte in b"{\"id\":1,\"do\":\"keys\"}\n" {
        talk.send([*byte]);
    }
    assert_eq!(talk.reply(), json!({"id": 1, "ok": true, "keys": ["large"]}));
    until("their threads have ended", || before.is_none() || threads(&agent.process) <= before);
}

/// The last line doesn't need a newline, and the replies arrive before the connection closes.
#[test]
fn requests_are_answered_after_the_end_of_input() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.send(
        "{\"id\":1,\"do\":\"set\",\"key\":\"a\",\"value\":1}\r\n{\"id\":2,\"do\":\"get\",\
               \"key\":\"a\"}",
    );
    talk.close();
    assert_eq!(talk.reply(), json!({"id": 1, "ok": true, "version": 2 + reserved()}));
    assert_eq!(
        talk.reply(),
        json!({"id": 2, "ok": true, "peer": agent.peer, "name": agent.peer, "key": "a", "value": 1, "version": 2 + reserved()})
    );
    assert_eq!(talk.next_event(), None, "the end");
}

/// A repeated field, and names that the CLI or its libraries use.
#[test]
fn unusual_lines_are_accepted() {
    let agent = Agent::start(&[]);
    let mut talk = agent.connect();
    talk.send("{\"id\":1,\"id\":2,\"do\":\"keys\",\"do\":\"members\"}\n");
    let reply = talk.reply();
    assert!(reply["id"] == 2 && reply["members"].is_array(), "{reply}");
    talk.send("  {\"id\":3,\"\\u0064o\":\"k\\u0065ys\"}  \t\r\n");
    assert_eq!(talk.reply(), json!({"id": 3, "ok": true, "keys": []}));
    for name in ["do", "id", "event", "__proto__", "$serde_json::private::Number"] {
        let value = json!({name: "[1]"});
        talk.done(json!({"do": "set", "key": "k", "value": value}));
        assert_eq!(talk.done(json!({"do": "get", "key": "k"}))["value"], value);
    }
}

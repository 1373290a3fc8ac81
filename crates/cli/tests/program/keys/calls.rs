//! Calls between agents with encryption keys, and calls from applications without them.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use serde_json::json;
use tempfile::TempDir;

use super::{key_file, new_key, ring};
use crate::harness::{Agent, LONG, until};

const REQUEST: &[u8] = b"{\"id\":\"a/1\",\"kind\":\"act\",\"origin\":\"x\",\
                         \"time\":{\"client_sent\":1},\"act\":{\"role\":\"a\"},\"sync\":true}\n";

/// The answer to a plain call at this address, or nothing if the connection is closed.
fn plain_answer(addr: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(LONG)).unwrap();
    stream.write_all(REQUEST).unwrap();
    let mut line = String::new();
    // The connection may be reset, because the server does not read the request.
    let _ = BufReader::new(&stream).read_line(&mut line);
    line
}

#[test]
fn plain_calls_need_a_separate_address() {
    let folder = TempDir::new().unwrap();
    let file = key_file(&folder, "cluster.keys", &Keyring::new(SecretKey::generate().unwrap()));
    let file = file.path().to_str().unwrap();
    let serve = ["--serve", "role:a=echo '{\"b\":1}'"];
    let listen = ["--key-file", file, "--listen", "127.0.0.1:0", "--listen-plain", "127.0.0.1:0"];
    let server = Agent::start(&[&listen[..], &serve[..]].concat());
    let caller = Agent::join(&server, &["--key-file", file]);
    let mut talk = caller.connect();
    until("the pattern is known", || {
        !talk.done(json!({"do": "services"}))["services"].as_array().unwrap().is_empty()
    });
    assert_eq!(talk.done(json!({"do": "act", "message": "role:a"}))["result"], json!({"b": 1}));

    let at = |name: &str| server.ready[name].as_str().unwrap().to_owned();
    assert_eq!(plain_answer(&at("listen")), "", "an encrypted address does not answer");
    assert!(plain_answer(&at("listen_plain")).contains("{\"b\":1}"));
    let stats = server.connect().done(json!({"do": "stats"}));
    assert_eq!(stats["stats"]["service"]["refused"]["plain_connection"], 1, "{stats}");
}

#[test]
#[ignore = "slow"]
fn plaintext_from_the_network_is_reported() {
    let is_open = |agent: &Agent| {
        let metrics = agent.connect().done(json!({"do": "metrics"})).to_string();
        metrics.contains("\\ngrapevine_accepts_plaintext 1")
    };
    for (option, traffic) in
        [("--bind", "gossip"), ("--listen", "calls"), ("--listen-plain", "calls")]
    {
        let (folder, key) = (TempDir::new().unwrap(), new_key());
        let file = key_file(&folder, "keys", &ring(&[&key], Encryption::Require));
        let path = file.path().to_str().unwrap();
        let agent =
            Agent::start(&["--key-file", path, option, "0.0.0.0:0", "--advertise", "127.0.0.1"]);
        assert_eq!(is_open(&agent), option == "--listen-plain");
        let next = key_file(&folder, "next", &ring(&[&key], Encryption::Send));
        std::fs::rename(next.path(), path).unwrap();
        agent.logs(&format!("accepting unencrypted {traffic} on 0.0.0.0"));
        assert!(is_open(&agent));
    }
}

//! `--http`: metrics, health and the data for the web page.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::agent::agent_command;
use crate::harness::process::key_file;
use crate::harness::{Agent, Process, has, until};

fn start(args: &[&str]) -> (Agent, SocketAddr) {
    let agent = Agent::start_after(&[&["--http", "127.0.0.1:0"], args].concat(), without_keys);
    let addr = agent.ready["http"].as_str().unwrap().parse().unwrap();
    (agent, addr)
}

/// An encrypted cluster only shows its values to those with a token.
fn without_keys(agent: &mut Command) {
    agent.env_remove("GRAPEVINE_KEY_FILE");
}

/// Sends a `GET` request with these additional headers. Returns the status and the body.
pub fn get(addr: SocketAddr, path: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\n{headers}\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn json_of(addr: SocketAddr, path: &str) -> Value {
    let (status, body) = get(addr, path, "");
    assert!(status == 200 || path == "/health", "{status} {body}");
    serde_json::from_str(&body).unwrap()
}

#[test]
fn health_is_in_the_status_and_the_body() {
    let health = |addr| (get(addr, "/health", "").0, json_of(addr, "/health")["health"].take());
    let (_alone, addr) = start(&[]);
    assert_eq!(health(addr), (200, json!("alone")));
    let (_lost, addr) = start(&["--seed", "127.0.0.1:1"]);
    assert_eq!(health(addr), (503, json!("joining")));
}

#[test]
fn duplicate_is_unhealthy_until_its_name_is_free() {
    let holder = Agent::start_after(&["--name", "web"], without_keys);
    holder.run(&["wait-joined"]).done();
    let (duplicate, addr) = start(&["--name", "web", "--seed", &holder.peer]);
    duplicate.run(&["wait-joined"]).done();

    assert_eq!(json_of(addr, "/health")["health"], "duplicate");
    assert_eq!(get(addr, "/health", "").0, 503);
    let metrics = get(addr, "/metrics", "").1;
    assert!(metrics.lines().any(|it| it.starts_with("grapevine_ready") && it.ends_with(" 0")));
    let mut ended = duplicate.run(&["health"]);
    assert_eq!(std::mem::take(&mut ended.out), b"duplicate\n");
    assert!(ended.failed().contains("another member is using its name"));
    assert_eq!(holder.run(&["health"]).done(), "joined\n");

    holder.run(&["leave"]).done();
    until("the name is free", || get(addr, "/health", "").0 == 200);
    duplicate.run(&["health"]).done();
}

#[test]
fn joining_agent_does_not_claim_that_a_member_is_unknown() {
    let (agent, addr) = start(&["--seed", "127.0.0.1:1"]);
    let (status, body) = get(addr, "/member?peer=web", "");
    assert!(status == 503 && body.contains("127.0.0.1:1"), "{status} {body}");
    assert_eq!(json_of(addr, &format!("/member?peer={}", agent.peer))["self"], true);
}

#[test]
fn page_shows_members_with_their_keys_and_events() {
    let (first, addr) = start(&[]);
    let hostile = "</script><script>alert(1)</script>";
    let key = format!("a={hostile}");
    let args = ["--set", &key, "--listen", "127.0.0.1:0", "--serve", "role:time=true"];
    let second = Agent::start_after(&[&["--seed", &first.peer], &args[..]].concat(), without_keys);
    let peer = second.peer.clone();

    until("the second member", || {
        json_of(addr, "/state")["members"].as_array().unwrap().len() == 2
    });
    let member = || json_of(addr, &format!("/member?peer={}", peer.replace(':', "%3A")));
    until("its action", || member()["actions"] == json!(["role:time"]));
    assert_eq!(member()["entries"][0]["value"], json!(format!("\"{hostile}\"")));
    until("its events", || {
        json_of(addr, "/state?after=0")["events"].to_string().contains("peer_alive")
    });
    let last = json_of(addr, "/state")["last"].as_u64().unwrap();
    second.terminate();
    let events = || json_of(addr, &format!("/state?after={last}"))["events"].to_string();
    until("only new events", || events().contains("peer_left") && !events().contains("peer_alive"));

    for (path, status) in
        [("/", 200), ("/page.js", 200), ("/page.css", 200), ("/none", 404), ("/member?peer=x", 404)]
    {
        assert_eq!(get(addr, path, "").0, status, "{path}");
    }
}

#[test]
fn page_lists_members_by_the_keys_and_actions_that_they_offer() {
    let keys = ["web/1=a", "web/2=b", "web/3=c", "web/4=d"].map(|key| ["--set", key]).concat();
    let serve = ["--listen", "127.0.0.1:0", "--serve", "role:time,cmd:now=true"];
    let (_agent, addr) = start(&[&keys[..], &serve].concat());
    let offers =
        |search| json_of(addr, &format!("/state?offers={search}"))["members"][0]["offers"].take();
    assert_eq!(offers("web/"), json!({"first": ["web/1=a", "web/2=b", "web/3=c"], "count": 4}));
    for search in ["cmd:now", "role:time,cmd:now", "time", "role:+time", "cmd:no"] {
        assert_eq!(offers(search), json!({"first": ["cmd:now,role:time"], "count": 1}));
    }
    for search in ["", "eb", "cmd:not", "role:time,cmd:then"] {
        assert_eq!(offers(search), Value::Null, "{search}");
    }
}

#[test]
fn page_shows_a_bounded_part_of_the_shared_keys() {
    let (agent, addr) = start(&[]);
    let mut talk = agent.connect();
    for n in 0..=200 {
        talk.done(json!({"do": "shared_set", "key": format!("k/{n}"), "value": "x".repeat(300)}));
    }
    let all = json_of(addr, "/shared");
    assert_eq!((all["first"].as_array().unwrap().len(), &all["count"]), (200, &json!(201)));
    let entry = json!({"key": "k/200", "value": format!("\"{}…", "x".repeat(199))});
    let one = json_of(addr, "/shared?prefix=k/200");
    let shown = &one["first"][0];
    assert!(one["count"] == 1 && has(shown, &entry) && shown["writer"] == agent.peer, "{one}");
    assert!(shown["written_ms"].is_u64() && one["now_ms"].is_u64(), "{one}");
}

#[test]
fn whole_values_are_fetched_on_demand_also_from_the_history() {
    let values = ["old", "new"].map(|end| "x".repeat(300) + end);
    let (agent, addr) = start(&["--set", &format!("k={}", values[0])]);
    for value in &values {
        agent.connect().done(json!({"do": "shared_set", "key": "k", "value": value, "note": "n"}));
    }
    let [old, new] = values.map(|value| format!("\"{value}\""));
    let history = json_of(addr, "/shared/history?key=k");
    let first = &history["changes"][0];
    assert!(has(first, &json!({"value": format!("{}…", &old[..200]), "note": "n"})), "{history}");
    let version = first["version"].as_str().unwrap();
    assert_eq!(json_of(addr, &format!("/shared/value?key=k&version={version}")), old);
    assert_eq!(json_of(addr, "/shared/value?key=k"), new);
    assert_eq!(json_of(addr, &format!("/member/value?key=k&peer={}", agent.peer)), old);
    assert_eq!(get(addr, "/shared/value?key=k&version=other", "").0, 404);
}

#[test]
fn what_an_agent_finds_when_it_joins_is_no_change() {
    let (first, _) = start(&["--set", "role=web"]);
    first.connect().done(json!({"do": "shared_set", "key": "old", "value": 1}));
    let (_second, addr) = start(&["--seed", &first.peer]);
    until("the join", || json_of(addr, "/health")["health"] == "joined");
    let events = || json_of(addr, "/state?kind=shared")["events"].take();
    let mut count = 0;
    until("a change", || {
        count += 1;
        first.connect().done(json!({"do": "shared_set", "key": "new", "value": count}));
        events() != json!([])
    });
    assert!(events().as_array().unwrap().iter().all(|event| event["key"] == "new"));
    assert_eq!(json_of(addr, "/state")["counts"]["events"]["peer_alive"], Value::Null);
}

#[test]
fn metrics_are_those_of_the_node_and_the_service() {
    let (_agent, addr) = start(&[]);
    let (_, text) = get(addr, "/metrics", "");
    for line in ["grapevine_members{state=\"alive\"} 1", "grapevine_service_calls_total 0"] {
        assert!(text.lines().any(|other| other == line), "{text}");
    }
}

#[test]
fn only_this_host_can_read_without_a_token() {
    let open = ["--http", "0.0.0.0:0"];
    let file = tempfile::NamedTempFile::new().unwrap();
    let with_file = [&open[..], &["--http-token-file", file.path().to_str().unwrap()]].concat();
    std::fs::write(&file, "short").unwrap();
    for args in [&open[..], &with_file] {
        let error = Process::start(&mut agent_command(args)).end().misused();
        assert!(error.contains("--http-token-file"), "{error}");
    }
    std::fs::write(&file, "a token of some length\n").unwrap();
    crate::keys::set_mode(file.path(), 0o644);
    assert!(Process::start(&mut agent_command(&with_file)).end().misused().contains("chmod"));
    crate::keys::set_mode(file.path(), 0o440);
    let agent = Agent::start(&with_file);
    let mut addr: SocketAddr = agent.ready["http"].as_str().unwrap().parse().unwrap();
    addr.set_ip([127, 0, 0, 1].into());
    assert_eq!(get(addr, "/health", "").0, 200, "probes have no token");
    for path in ["/", "/metrics", "/state?/health", "/health/../state"] {
        assert_eq!(get(addr, path, "").0, 401, "{path}");
    }
    let status = |token| get(addr, "/metrics", &format!("Authorization: Bearer {token}\r\n")).0;
    assert_eq!(status("a token of some length"), 200);
    crate::keys::set_mode(file.path(), 0o600);
    std::fs::write(&file, "the token after a rotation").unwrap();
    assert_eq!(
        [status("a token of some length"), status("the token after a rotation")],
        [401, 200]
    );
    std::fs::write(&file, "").unwrap();
    assert_eq!([status(""), get(addr, "/health", "").0], [503, 200]);
    assert!(!agent.terminate().err.contains("some length"), "the token is not logged");
}

#[test]
fn encrypted_cluster_shows_no_values_without_a_token() {
    let (agent, addr) = start(&["--set", "password=secret"]);
    let paths = [
        "/",
        "/shared",
        "/state?keys=password",
        &format!("/member?peer={}", agent.peer),
        &format!("/member/value?peer={}&key=password", agent.peer),
        "/shared/value?key=password",
        "/shared/history?key=password",
        "/actions",
    ];
    assert!(get(addr, paths[3], "").1.contains("secret"));
    agent.run(&["keyring", "add", key_file().to_str().unwrap()]).done();
    for path in paths {
        let (status, body) = get(addr, path, "");
        assert!(status == 403 && body.contains("--http-token-file"), "{path}: {status} {body}");
    }
    assert_eq!([get(addr, "/metrics", "").0, get(addr, "/health", "").0], [200, 200]);
}

/// The deadline is for the whole request, however often the client sends a little of it.
#[test]
#[ignore = "slow"]
fn client_that_never_ends_its_request_is_cut_off() {
    let (_agent, addr) = start(&[]);
    let mut slow = TcpStream::connect(addr).unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\nX: ").unwrap();
    until("the server closes the connection", || {
        std::thread::sleep(Duration::from_millis(100));
        slow.write_all(b"a").is_err()
    });
}

#[test]
fn slow_and_malformed_clients_do_not_delay_others() {
    let (_agent, addr) = start(&[]);
    let mut slow: Vec<TcpStream> = (0..40).map(|_| TcpStream::connect(addr).unwrap()).collect();
    slow.iter_mut().for_each(|stream| drop(stream.write_all(b"GET / HTTP/1.1\r\n")));
    let answers = || {
        let mut stream = TcpStream::connect(addr).unwrap();
        let _ = stream.write_all(b"GET /health HTTP/1.0\r\n\r\n");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).is_ok() && answer.starts_with("HTTP/1.1 200")
    };
    assert!(answers(), "the oldest of the slow clients gives way");

    for bad in [
        &b"\x16\x03\x01\x00\xff\r\n\r\n"[..],
        b"GET\r\n\r\n",
        &[b'a'; 20_000],
        b"POST / HTTP/1.1\r\n\r\n",
    ] {
        let mut stream = TcpStream::connect(addr).unwrap();
        let _ = stream.write_all(bad);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        assert!(
            answer.is_empty() || answer.starts_with(b"HTTP/1.1 40"),
            "{}",
            String::from_utf8_lossy(&answer)
        );
    }
    assert!(answers());
}

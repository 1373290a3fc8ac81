//! Whatever another member writes, every form of output keeps working, still shows the other
//! values, and contains nothing that a terminal would act on.

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::{Node, SetOptions, Value};
use grapevine_service::{Failure, Pattern, Service, json};
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;
use tempfile::TempDir;

use crate::harness::agent::agent_command;
use crate::harness::process::key_file;
use crate::harness::{Agent, LONG, Process, is_keyed, lines, program, quoted, until};
use crate::http::get;
use crate::outputs::in_terminal;

const TOKEN: &str = "a-token-of-some-length";
/// An ordinary key and value. It is written last, and every reader has to get as far.
const LAST: &str = "the-last-one";
/// It has no NUL, so that it can be an argument.
const ESCAPES: &str = "\u{1b}[2J\u{9b}31m\u{7}\u{7f}\r\n\u{2028}\u{202e}";
const FORMS: [&[&str]; 2] = [&[], &["--json"]];

#[test]
#[ignore = "slow"]
fn extreme_values_pass_through_every_output() {
    check_values(0, small_values());
}

#[test]
#[ignore = "slow"]
fn huge_and_random_values_pass_through_every_output() {
    for seed in 1..=3 {
        let mut rng = Rng::with_seed(seed);
        let mut values = vec![encode(&vec![10_000; 12_000]), encode(&"\0".repeat(65_000))];
        values.extend((0..40).map(|_| random_value(&mut rng, 3)));
        check_values(seed, values);
    }
}

#[test]
#[ignore = "slow"]
fn extreme_result_or_error_does_not_hide_other_answers() {
    let agent = Agent::start(&["--listen", "127.0.0.1:0", "--serve", "cmd:odd=echo [4711]"]);
    let member = member(&agent, "odd");
    let raw = |text: String| Ok(RawValue::from_string(format!("[{text}]")).unwrap());
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let failure = |details| Err(Failure::new(ESCAPES, texts().concat()).with_details(details));
    let mut values = Vec::from_iter(small_values().into_iter().map(Value::from_msgpack));
    // A `RawValue` can't hold this key, so reserved_key.rs covers it.
    values.retain(|value| !value.to_string().contains("$serde_json::private::RawValue"));
    let mut outcomes =
        vec![failure(json!({"__proto__": texts()})), raw(json!(texts()).to_string())];
    outcomes.push(raw(json!(values).to_string()));
    outcomes.extend(["1e999", "\"\\ud800\"", "1,\r\n\t2"].map(|text| raw(text.into())));
    outcomes.extend([nested(124), nested(20_000), "9".repeat(5_000)].map(raw));
    outcomes.push(failure(json!({"deep": json::parse(nested(124)).unwrap()})));
    let count = outcomes.len();
    let answer =
        move |call: serde_json::Value| outcomes[call["n"].as_u64().unwrap() as usize].clone();
    member.add("cmd:odd", answer).unwrap();
    until("the offer", || agent.run(&["services"]).done().matches("cmd:odd").count() == 2);
    for n in 0..count {
        let message = format!("cmd:odd,n:{n}");
        for form in FORMS {
            let all = agent.run(&[&["act-all", &message], form].concat());
            assert!(String::from_utf8_lossy(&all.out).contains("4711"), "{n}: {}", all.err);
            let one = agent.run(&[&["act", "--to", "odd", &message], form].concat());
            for ended in [all, one] {
                assert!(matches!(ended.status, Some(0 | 1)), "{n}: {}", ended.err);
                assert!(!ended.err.contains("does not speak"), "{n}: {}", ended.err);
                assert_harmless(&message, &(String::from_utf8(ended.out).unwrap() + &ended.err));
            }
        }
    }
}

#[test]
fn served_command_receives_extreme_patterns_and_messages() {
    let pattern = pattern_with(&format!("\0{ESCAPES}"));
    let serve = format!("{pattern}=printenv GRAPEVINE_PATTERN >&2 && cat");
    let local = "127.0.0.1:0";
    let (agent, _token) = with_page(&["--listen", local, "--log=debug", "--serve", &serve]);
    let member = member(&agent, "odd");
    member.wait_for(&pattern, LONG).unwrap();
    let data = json!({"data": [texts(), u64::MAX, "\0".repeat(10_000)]});
    let echo: serde_json::Value = member.act((&*pattern.to_string(), &data)).unwrap();
    assert_eq!(echo["data"], data["data"]);
    assert_eq!(agent.run(&["tell-all", &pattern.to_string()]).done(), "1\n");
    check_pages(&agent, &member);
    assert_harmless("the log", &agent.process.errors());
}

/// Writes each value as an entry, a shared key and a message, and reads them in every way.
fn check_values(seed: u64, values: Vec<Vec<u8>>) {
    println!("seed {seed}");
    let folder = TempDir::new().unwrap();
    let files = ["hook", "watch", "shared"].map(|name| folder.path().join(name));
    let [hook, watch, shared] = files.each_ref().map(|file| format!("cat >> {}", quoted(file)));
    let (mut agent, _token) =
        with_page(&["--log=debug", "--on-event-names=all", "--on-event", &hook]);
    let names = ["漢".repeat(21), "__proto__".into(), "$(x)`'\"\\<b>%n".into(), "n".repeat(253)];
    let member = member(&agent, &names[seed as usize % names.len()]);
    let mut streams = start_streams(&agent, member.node());
    let control = folder.path().join("control");
    let options = ["--seed", &agent.peer, "--control", control.to_str().unwrap()];
    let unattended = Process::start(&mut agent_command(&options));
    let _watch = agent.start_command(&["watch", "", "--exec", &watch]);
    let _shared = agent.start_command(&["shared", "watch", "--exec", &shared]);

    let keys = write(&member, values, &mut Rng::with_seed(seed));

    for stream in &streams {
        read_to_last(|| stream.next_line());
    }
    read_to_last(|| agent.stdio.raw_line());
    // It prints no keys, but names and patterns.
    until("it has joined", || unattended.errors().contains("joined a cluster"));
    streams.push(unattended);
    let mut talk = agent.connect();
    for (request, field) in [("find", "found"), ("shared_list", "entries")] {
        until("all keys", || {
            talk.send(format!("{}\n", json!({"do": request, "prefix": ""})));
            let line = talk.raw_line();
            assert_harmless(request, &line);
            let reply = json::parse(line).unwrap();
            let entries = reply[field].as_array().unwrap();
            keys.iter().all(|key| entries.iter().any(|entry| entry["key"] == *key))
        });
    }
    check_commands(&agent, &member.node().name().to_string(), &keys);
    check_pages(&agent, &member);
    for (file, last) in files.iter().zip(["peer_alive", LAST, LAST]) {
        check_input(file, last);
    }
    // Large values may arrive after the last one.
    for stream in &mut streams {
        let rest = String::from_utf8(stream.lines.try_iter().flatten().collect()).unwrap();
        assert_harmless("a stream", &(rest + &stream.errors()));
        assert!(stream.runs());
    }
    assert_harmless("the log", &agent.process.errors());
}

fn member(agent: &Agent, name: &str) -> Service {
    let mut gossip = Node::builder().seed(&agent.peer).name(name).zone("\"\\<&");
    if is_keyed() {
        gossip = gossip.key_file(key_file());
    }
    let service = Service::builder().gossip(gossip).listen("127.0.0.1:0").start().unwrap();
    service.node().wait_joined(LONG).unwrap();
    service
}

/// Starts the commands that print streams, and waits until they have subscribed.
fn start_streams(agent: &Agent, node: &Node) -> Vec<Process> {
    let mut streams = Vec::new();
    for command in [&["events"][..], &["watch", ""], &["shared", "watch"], &["subscribe", ESCAPES]]
    {
        streams.extend(FORMS.map(|form| agent.start_command(&[command, form].concat())));
    }
    node.shared().set("first", 0).unwrap();
    let topic = node.topic(ESCAPES).unwrap();
    let mut round = 0;
    for stream in &streams {
        until("a subscription", || {
            round += 1;
            node.set("first", round).unwrap();
            topic.publish_timeout(round, LONG).unwrap();
            stream.lines.recv_timeout(Duration::from_millis(200)).is_ok()
        });
    }
    streams
}

/// Returns the keys that won't expire during the test.
fn write(member: &Service, values: Vec<Vec<u8>>, rng: &mut Rng) -> Vec<String> {
    let node = member.node();
    let shared = node.shared();
    let topic = node.topic(ESCAPES).unwrap();
    let write = |key: &str, bytes: Vec<u8>, ttl: Option<Duration>| {
        let value = Value::from_msgpack(bytes);
        node.set_with(key, value.clone(), SetOptions::new().ttl(ttl)).unwrap();
        shared.set_with(key, value.clone(), SetOptions::new().ttl(ttl)).unwrap();
        topic.publish_timeout(value, LONG).unwrap();
    };
    let ttls = [None, Some(Duration::MAX), Some(Duration::from_millis(1 << 53))];
    let mut keys = texts();
    for text in &keys {
        member.add(pattern_with(text), |_: IgnoredAny| Ok(json!({}))).unwrap();
        write(text, encode(text), None);
    }
    for (n, bytes) in values.into_iter().enumerate() {
        let key = format!("{n}{}", rng.choice(["", ESCAPES]).unwrap());
        write(&key, bytes, rng.choice(ttls).unwrap());
        keys.push(key);
    }
    write("brief", encode(&ESCAPES), Some(Duration::from_nanos(1)));
    write(LAST, encode(&LAST), None);
    keys
}

fn check_commands(agent: &Agent, name: &str, keys: &[String]) {
    let mut members = vec!["members", "--wide"];
    let mut commands = Vec::from(["services", "stats", "health"].map(|name| vec![name]));
    commands.extend([vec!["keys", name], vec!["ping", name], vec!["shared", "list"]]);
    commands.extend([vec!["find", ""], vec!["owners", ESCAPES, "--count", "3"]]);
    let arguments = keys.iter().filter(|key| !key.contains('\0'));
    members.extend(arguments.clone().flat_map(|key| ["--keys", key]));
    // Each key takes four processes, and the lists above show all values.
    for key in arguments.take(8) {
        commands.extend([vec!["get", name, key], vec!["shared", "get", key]]);
    }
    commands.push(members);
    for command in &commands {
        let what = format!("{command:?}");
        assert_json(&what, &agent.run(&[command, &["--json"][..]].concat()).done());
        // In a pipe, `get` and `keys` print strings unchanged.
        let mut plain = program(command);
        plain.env("GRAPEVINE_CONTROL", &agent.control).env("NO_COLOR", "1");
        assert_harmless(&what, &in_terminal(&mut plain));
    }
}

/// The page needs a token if the tests run with keys.
fn with_page(args: &[&str]) -> (Agent, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, TOKEN).unwrap();
    let http = ["--http", "127.0.0.1:0", "--http-token-file", file.path().to_str().unwrap()];
    (Agent::start(&[&http, args].concat()), file)
}

fn check_pages(agent: &Agent, member: &Service) {
    let token = format!("Authorization: Bearer {TOKEN}\r\n");
    let addr = agent.ready["http"].as_str().unwrap().parse().unwrap();
    let details = format!("/member?peer={}", member.node().addr());
    for path in ["/state?keys=0,1,__proto__&offers=%1B", "/shared", "/health", &details] {
        let (status, body) = get(addr, path, &token);
        assert_eq!(status, 200, "{path}");
        assert_json(path, &body);
    }
    let (status, metrics) = get(addr, "/metrics", &token);
    assert_eq!(status, 200);
    assert_harmless("/metrics", &metrics);
    assert!(metrics.lines().all(|line| line.starts_with('#') || line.starts_with("grapevine_")));
}

/// Checks what a command has received on its standard input.
fn check_input(file: &Path, last: &str) {
    let what = file.display().to_string();
    until(&what, || lines(file).iter().any(|line| line.contains(last)));
    for line in lines(file) {
        assert_json(&what, &line);
    }
}

fn read_to_last(mut next_line: impl FnMut() -> String) {
    loop {
        let line = next_line();
        assert_harmless("a stream", &line);
        if line.contains(LAST) {
            return;
        }
    }
}

fn assert_json(what: &str, text: &str) {
    assert_harmless(what, text);
    assert!(json::parse(text).is_ok(), "{what}: {text:.300}");
}

fn assert_harmless(what: &str, text: &str) {
    for line in text.split('\n') {
        let acts = line.contains(|c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{202e}'));
        assert!(!acts && !line.contains("panicked at"), "{what}: {line:?}");
    }
}

fn pattern_with(text: &str) -> Pattern {
    format!("odd:{}", json!(text)).parse().unwrap()
}

fn texts() -> Vec<String> {
    let widest = "🍇".repeat(64);
    ["a\0b", ESCAPES, "__proto__", " ", "\"\\%n</script>e\u{301}\u{10ffff}", &widest]
        .map(String::from)
        .to_vec()
}

fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    Value::encode(value).unwrap().as_msgpack().to_vec()
}

fn small_values() -> Vec<Vec<u8>> {
    let nested = |depth| [vec![0x91; depth], vec![0]].concat();
    vec![
        b"\x92\xca\x7f\xc0\0\0\xca\x7f\x80\0\0".to_vec(), // NaN and infinity
        encode(&(f64::MAX, 5e-324, -0.0, u64::MAX, i64::MIN)),
        encode(&json!({"__proto__": {"": null}, ESCAPES: texts()})),
        b"\x81\xbe$serde_json::private::RawValue\xa1[".to_vec(),
        encode(&""),
        encode(&()),
        nested(63),
        nested(2_000),
        [vec![0x81; 40], vec![0; 41]].concat(), // maps as keys of maps
        b"\x83\x01\x01\x01\x02\xc0\x03".to_vec(), // repeated keys that aren't strings
        b"\xc4\x03\x00\x1b\xff".to_vec(),       // bytes
        b"\xd6\xff\xff\xff\xff\xff".to_vec(),   // an extension type
        b"\xa3\xed\xa0\x80".to_vec(),           // not UTF-8
        b"\xdd\xff\xff\xff\xff".to_vec(),       // a list without its items
        b"\xc1".to_vec(),                       // not MessagePack
        Vec::new(),
    ]
}

fn random_value(rng: &mut Rng, depth: u8) -> Vec<u8> {
    let marker = match rng.u8(..if depth == 0 { 4 } else { 7 }) {
        0 => return rng.choice(small_values()).unwrap(),
        1 => return encode(&String::from_iter((0..20).map(|_| rng.char('\0'..'\u{100}')))),
        2 => return [&[0xcb][..], &rng.u64(..).to_be_bytes()].concat(),
        3 => return vec![rng.u8(..)],
        4 => 0x92, // a list of two items
        _ => 0x81, // a map of one key and its value
    };
    [vec![marker], random_value(rng, depth - 1), random_value(rng, depth - 1)].concat()
}

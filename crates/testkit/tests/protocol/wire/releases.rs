//! This version understands the datagrams of the previous release, and the oldest data directory.
//!
//! Never edit a file in `recorded/`. To record a new release:
//! `cargo test --test protocol -- --ignored record_this_version`.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use grapevine_cluster::internals::{Header, Message, Seal};
use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::{Config, Event, PeerAddr, Value};
use grapevine_testkit::nodes::{addr, at};
use grapevine_testkit::{Net, checked_sim, ms, secs, with};

use super::vectors::vectors;

const DATAGRAMS: &str = include_str!("recorded/264d17e3-datagrams.txt");
/// The files of a node whose latest changes were appended to its snapshot.
const OLDEST_DIRECTORY: &str = include_str!("recorded/0.1.0.txt");

pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/protocol/wire/recorded")
}

fn seal() -> Seal {
    Seal::new(&Keyring::new(SecretKey::from_bytes(&[7; 32])), "grapevine")
}

/// A value that needs several datagrams.
pub fn large() -> Vec<u32> {
    (0..900).collect()
}

/// Returns the second word and the bytes of a recording's lines that start with `kind`.
fn recorded(text: &str, kind: &str) -> Vec<(String, Vec<u8>)> {
    let parse = |line: &str| {
        let (word, hex) = line.strip_prefix(kind)?.trim().split_once(' ')?;
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        Some((word.to_owned(), (0..hex.len()).step_by(2).map(byte).collect()))
    };
    let lines: Vec<_> = text.lines().filter_map(parse).collect();
    assert!(!lines.is_empty());
    lines
}

#[test]
fn every_kind_of_message_keeps_its_meaning() {
    let vectors = vectors();
    for (name, datagram) in recorded(DATAGRAMS, "plain") {
        let expected = Message::decode(&vectors[&*name]).unwrap();
        assert_eq!(Message::decode(&datagram), Ok(expected), "{name}");
    }
    for (name, datagram) in recorded(DATAGRAMS, "encrypted") {
        let mut buffer = Vec::new();
        let opened = Message::open(&datagram, &seal(), &mut buffer).unwrap();
        assert_eq!(opened.message, Message::decode(&vectors[&*name]).unwrap().1, "{name}");
    }
}

#[test]
fn newcomer_follows_the_life_of_a_released_member() {
    let datagrams = recorded(DATAGRAMS, "life");
    let old: PeerAddr = datagrams[0].0.parse().unwrap();
    let mut net = Net::new(2);
    let new = net.start_at("10.9.9.9:9000".parse().unwrap(), seeded(old), 0);
    for (_, datagram) in &datagrams {
        // The tokens and request IDs come from a different run.
        let (header, message) = Message::decode(datagram).unwrap();
        let mut open = Vec::new();
        message.encode(&Header { receiver: 0, echo: None, ..header }, &mut open);
        net.inject(new, old.socket_addr(), &open);
        net.tap();
        // A request may have to wait until an earlier one has timed out.
        net.run_for(if let Message::Delta(_) = message { ms(250) } else { ms(1) });
        for (_, _, sent) in net.tapped() {
            net.note_request(new, &sent);
        }
    }
    let seen = net.take_events(new).into_iter().filter_map(|event| match event {
        Event::Update { key, value, .. } if &*key == "large" => {
            Some(format!("large {}", value.decode::<Vec<u32>>().unwrap() == large()))
        }
        Event::Update { key, value, ttl, .. } => Some(format!("{key} {value} {}", ttl.is_some())),
        Event::Delete { key, .. } => Some(format!("{key} deleted")),
        Event::PeerAlive { name, .. } => Some(format!("{name} alive")),
        Event::PeerLeft { name, .. } => Some(format!("{name} left")),
        _ => None,
    });
    let seen: Vec<_> = seen.filter(|it| !it.starts_with("grapevine/")).collect();
    let expected =
        ["port 80 false", "large true", "old alive", "load 0.5 true", "port deleted", "old left"];
    assert_eq!(seen, expected);
}

#[test]
fn node_starts_from_a_released_data_directory() {
    let files = recorded(OLDEST_DIRECTORY, "file");
    let sim = checked_sim(1);
    for (name, content) in files {
        sim.engine().files("data").insert(name.leak(), content);
    }
    sim.run_for(secs(600));
    let peer = sim.start(at(1).seed(addr(9))).unwrap();
    let node = sim.start(at(0).seed(addr(9)).data_dir("data")).unwrap();
    let shared = node.shared();
    node.wait_joined(secs(60)).unwrap();
    assert!(peer.member(node.addr()).is_some(), "it remembers its peer");

    let keys: Vec<_> = shared.list("").unwrap().iter().map(|entry| entry.key.to_string()).collect();
    assert_eq!(keys, ["changed", "large", "lease"]);
    assert_eq!(shared.value("changed").unwrap().unwrap().as_str(), Some("new"));
    assert_eq!(shared.value("large").unwrap().unwrap().decode::<Vec<u32>>().unwrap(), large());
    assert_eq!(shared.value("lease").unwrap().unwrap().decode::<u8>().unwrap(), 1);
    let ttl = shared.entry("lease").unwrap().unwrap().ttl.unwrap();
    assert!(ttl.abs_diff(secs(3_000)) < secs(30), "{ttl:?}");
}

fn seeded(seed: PeerAddr) -> Config {
    with!(Config { seeds: vec![seed.to_string()], ..Config::default() })
}

#[test]
#[ignore = "run it once for each release"]
fn record_this_version() {
    let mut text = String::new();
    let mut add = |kind, word: &str, bytes: &[u8]| {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(text, "{kind} {word} {hex}").unwrap();
    };
    for (name, datagram) in vectors() {
        let Ok((header, message)) = Message::decode(&datagram) else { continue };
        let (mut inner, mut sealed) = (Vec::new(), Vec::new());
        message.encode(&Header { key_id: seal().key_id(), cluster: "", ..header }, &mut inner);
        seal().seal(&inner, &[9; 24], &mut sealed);
        add("plain", name, &datagram);
        add("encrypted", name, &sealed);
    }

    let mut net = Net::new(1);
    let initial = [("port", Value::encode(&80)), ("large", Value::encode(&large()))];
    let initial = initial.map(|(key, value)| (key.to_owned(), value.unwrap())).into();
    let old =
        net.start(with!(Config { name: Some("old".to_owned()), initial, ..Config::default() }));
    net.tap();
    net.start_at("10.9.9.9:9000".parse().unwrap(), seeded(old), 0);
    net.run_for(secs(3));
    net.set_with_ttl(old, "load", &0.5, secs(60));
    net.run_for(secs(1));
    net.delete(old, "port");
    net.run_for(secs(1));
    net.leave(old);
    net.run_for(secs(1));
    for (_, _, datagram) in net.tapped().iter().filter(|(from, ..)| *from == old) {
        add("life", &old.to_string(), datagram);
    }
    let path = folder().join(concat!(env!("CARGO_PKG_VERSION"), "-datagrams.txt"));
    assert!(!path.exists(), "a recording must never be replaced");
    fs::write(path, text).unwrap();
}

//! Checks that encryption keys are erased after use, by using them in every possible way and then
//! searching the process's memory. It runs in its own process because other tests hold keys too.
#![cfg(unix)]

#[macro_use]
extern crate grapevine_watchdog;

#[path = "../../../tests/common/memory.rs"]
mod memory;
#[path = "../../../tests/common/skip.rs"]
mod skip;

use std::fs;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use grapevine_cluster::{Error, MemberFilter, Node};
use grapevine_service::Service;
use hkdf::Hkdf;
use memory::{Needle, search};
use sha2::Sha256;
use tempfile::TempDir;
use zeroize::{Zeroize, Zeroizing};

const LONG: Duration = Duration::from_secs(60);

/// Returns what to search for: the text of a key, its bytes, and the keys derived from it.
fn needles(name: &str, key: &SecretKey) -> Vec<Needle> {
    let text = key.to_base64();
    let mut bytes = Zeroizing::new([0; 32]);
    decode(&text, &mut bytes);
    let mut needles = vec![
        Needle::new(format!("{name} as text"), text.as_bytes()),
        Needle::new(format!("{name} as bytes"), &*bytes),
    ];
    for used_for in ["datagrams", "services"] {
        let mut derived = Zeroizing::new([0; 32]);
        Hkdf::<Sha256>::new(None, &*bytes)
            .expand(format!("grapevine 1 {used_for}").as_bytes(), &mut *derived)
            .unwrap();
        needles.push(Needle::new(format!("{name} for {used_for}"), &*derived));
    }
    overwrite_the_stack();
    needles
}

/// Overwrites what hashing has left on the stack.
#[inline(never)]
fn overwrite_the_stack() {
    let mut below = [0_u8; 64 << 10];
    below.zeroize();
}

/// Decodes Base64 without leaving a copy.
fn decode(text: &str, bytes: &mut [u8; 32]) {
    let mut bits = Zeroizing::new(0_u32);
    let mut at = 0;
    for (n, byte) in text.bytes().filter(|byte| *byte != b'=').enumerate() {
        let digit = match byte {
            b'A'..=b'Z' => byte - b'A',
            b'a'..=b'z' => byte - b'a' + 26,
            b'0'..=b'9' => byte - b'0' + 52,
            b'+' => 62,
            _ => 63,
        };
        *bits = *bits << 6 | u32::from(digit);
        if n % 4 > 0 {
            bytes[at] = (*bits >> (6 - n % 4 * 2)) as u8;
            at += 1;
        }
    }
    assert_eq!(at, 32);
}

fn wait(node: &Node, holds: impl FnMut(&Node) -> bool) {
    assert!(node.wait_until(LONG, holds));
}

/// An empty message or result.
#[derive(serde::Deserialize, serde::Serialize)]
struct Empty {}

/// Uses keys in every possible way, and returns what to search for.
fn have_keys() -> Vec<Needle> {
    let mut all = Vec::new();
    let mut look_for = |name: &str, key: &SecretKey| {
        all.extend(needles(name, key));
        key.clone()
    };

    let generated = look_for("generated", &SecretKey::generate().unwrap());
    let mut text = SecretKey::generate().unwrap().to_base64();
    let parsed = look_for("parsed", &text.parse().unwrap());
    // Invalid keys are erased, too.
    text.replace_range(20..21, "!");
    assert!(text.parse::<SecretKey>().is_err() && text[1..].parse::<SecretKey>().is_err());
    assert!(grapevine_cluster::keyring::parse(text.as_bytes()).is_err());
    text.zeroize();

    let folder = TempDir::new().unwrap();
    let file = KeyFile::new(folder.path().join("keys"));
    let from_file = look_for("from a file", &SecretKey::generate().unwrap());
    let mut ring = Keyring::new(from_file.clone());
    ring.add(parsed.clone()).unwrap();
    file.create(&ring).unwrap();
    assert_eq!(file.load().unwrap(), ring);
    drop(ring.clone());
    drop(format!("{ring:?} {from_file} {:?}", Some(&from_file)));

    // Two nodes communicate and change their keys. A third one has another key.
    let interval = Duration::from_millis(50);
    let first = Node::builder().interval(interval).key_file(file.path()).start().unwrap();
    let watch = file.watch(&first, Duration::from_millis(10)).unwrap();
    let seed = first.addr().to_string();
    let second =
        Node::builder().interval(interval).keyring(ring).seed(seed.clone()).start().unwrap();
    let stranger = Node::builder()
        .interval(interval)
        .keyring(Keyring::new(generated.clone()))
        .seed(seed)
        .start()
        .unwrap();
    wait(&second, |node| node.members(MemberFilter::alive()).len() == 2);
    stranger.set("a", 1).unwrap();
    for n in 0..50 {
        first.set("n", n).unwrap();
        wait(&second, |node| {
            node.value(first.addr(), "n").is_some_and(|value| value.decode::<i32>().unwrap() == n)
        });
    }
    let later = look_for("added later", &SecretKey::generate().unwrap());
    change(&second, |ring| ring.add(later.clone()).map(drop));
    let changed = watch.change(|held| {
        let mut ring = held.take().unwrap().with_encryption(Encryption::Send);
        ring.add(later.clone())?;
        ring.use_key(later.id())?;
        *held = Some(ring);
        Ok(())
    });
    changed.unwrap();
    change(&second, |ring| ring.use_key(later.id()).map(drop));
    for n in 50..100 {
        second.set("n", n).unwrap();
        wait(&first, |node| {
            node.value(second.addr(), "n").is_some_and(|value| value.decode::<i32>().unwrap() == n)
        });
    }
    // Services call each other, first with one key and then with another.
    let service = |ring: &Keyring, seed: Option<grapevine_cluster::PeerAddr>| {
        let gossip = Node::builder().interval(interval).keyring(ring.clone()).seeds(seed);
        Service::builder().gossip(gossip).connect_timeout(Duration::from_millis(500))
    };
    let for_calls = look_for("for calls", &SecretKey::generate().unwrap());
    let ring = Keyring::new(for_calls.clone());
    let provider = service(&ring, None).listen("127.0.0.1:0").start().unwrap();
    provider.add("a:1", |_: Empty| Ok(Empty {})).unwrap();
    let caller = service(&ring, Some(provider.node().addr())).start().unwrap();
    assert!(caller.wait_for("a:1", LONG).is_ok());
    caller.act::<Empty>("a:1").unwrap();
    let replaced = look_for("replaced for calls", &SecretKey::generate().unwrap());
    for node in [provider.node(), caller.node()] {
        change(node, |ring| ring.add(replaced.clone()).map(drop));
    }
    change(caller.node(), |ring| ring.use_key(replaced.id()).map(drop));
    for _ in 0..20 {
        caller.act::<Empty>("a:1").unwrap();
    }
    // A handshake without an answer: services of another cluster are directed to this provider.
    let addr = provider.local_addr().unwrap();
    let ring = Keyring::new(generated.clone());
    let misled = service(&ring, None).listen("127.0.0.1:0").advertise(addr).start().unwrap();
    misled.add("b:1", |_: Empty| Ok(Empty {})).unwrap();
    let outsider = service(&ring, Some(misled.node().addr())).start().unwrap();
    assert!(outsider.wait_for("b:1", LONG).is_ok());
    assert!(outsider.act::<Empty>("b:1").is_err());
    drop((caller, provider, outsider, misled));

    // A key is added through the watched file. Another one is removed.
    let by_watch = look_for("by a watched file", &SecretKey::generate().unwrap());
    let mut ring = file.load().unwrap();
    ring.add(by_watch.clone()).unwrap();
    file.save(&ring).unwrap();
    let deadline = std::time::Instant::now() + LONG;
    while first.security().secret_keys().len() < 4 {
        assert!(std::time::Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(2));
    }
    change(&first, |ring| ring.remove(from_file.id()));
    fs::write(file.path(), "nonsense").unwrap();
    assert!(file.load().is_err());
    drop(watch);
    second.security().set_keyring(None).unwrap();
    second.leave(Duration::from_millis(100)).ok();
    stranger.stop();
    all
}

/// Starts a thread that uses a key and then waits, so that it does not overwrite its stack.
fn waiting_thread(done: Receiver<()>) -> Vec<Needle> {
    let (sender, needles) = channel();
    std::thread::spawn(move || {
        let text = SecretKey::generate().unwrap().to_base64();
        sender.send(self::needles("of a thread that waits", &text.parse().unwrap())).unwrap();
        assert!(text.parse::<SecretKey>().is_ok());
        drop(text);
        drop(sender);
        let _ = done.recv();
    });
    let found = needles.recv().unwrap();
    // The channel is closed when the thread waits.
    assert!(needles.recv().is_err());
    found
}

/// Changes the keyring of a node that has one.
fn change(node: &Node, change: impl FnOnce(&mut Keyring) -> Result<(), Error>) {
    let mut keyring = node.security().keyring().unwrap();
    change(&mut keyring).unwrap();
    node.security().set_keyring(Some(keyring)).unwrap();
}

#[test]
fn nothing_is_left_of_keys_that_were_dropped() {
    if skip::without_proc() {
        return;
    }
    // Keys are used on another thread, whose stack stays in memory for later threads.
    let mut needles = std::thread::spawn(have_keys).join().unwrap();
    let (done, is_done) = channel();
    needles.extend(waiting_thread(is_done));
    assert_eq!(needles.len(), 32);
    let (found, seen) = search("self", &needles);
    drop(done);
    assert!(seen > 1 << 20, "only {seen} bytes were searched");
    println!("{seen} bytes were searched");
    assert!(found.is_empty(), "{found:#?}");
    // A key in use is found once, together with its derived keys. This shows that the search works.
    let key = SecretKey::generate().unwrap();
    let (found, _) = search("self", &self::needles("held", &key));
    let names: Vec<&str> = found.iter().filter_map(|found| found.split(" at ").next()).collect();
    assert_eq!(names, ["held as bytes", "held for datagrams", "held for services"], "{found:#?}");
    drop(key);
}

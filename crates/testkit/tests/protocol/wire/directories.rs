//! The data directories of earlier releases open whole.
//!
//! `recorded/` has a directory for each release, which `record_this_version` writes. Never change
//! one. Every simulation starts on the same date, so the files don't age.

use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Builder, Error, Node, Removal, SetOptions, Value};
use grapevine_testkit::nodes::{addr, at, live_peers};
use grapevine_testkit::{checked_sim, secs};

use super::releases::{folder, large};

/// The peers of the node with seeds, and their names. The first one is the seed.
const PEERS: [(&str, Option<&str>); 4] = [
    ("10.0.0.2:9000", Some("web-1")),
    ("10.0.0.3:9001", None),
    ("[fd00::4]:9000", Some("seed")),
    ("[fd00::5]:9002", None),
];

/// A value of every MessagePack type, and two that aren't MessagePack.
const VALUES: [(&str, &[u8]); 14] = [
    ("nil", b"\xc0"),
    ("true", b"\xc3"),
    ("negative", b"\xd3\x80\0\0\0\0\0\0\0"),
    ("unsigned", b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff"),
    ("float", b"\xcb\x3f\xf8\0\0\0\0\0\0"),
    ("nan32", b"\xca\x7f\xc0\0\0"),
    ("text/ü", b"\xa4\xc3\xa9\r\n"),
    ("bytes", b"\xc4\x02\x01\xff"),
    ("list", b"\x93\x01\xa1a\xc0"),
    ("map", b"\x82\xa1b\x01\xa1a\x90"),
    ("integer_keys", b"\x81\x01\x02"),
    ("extension", b"\xd4\x05\x07"),
    ("not_msgpack", b"\xc1"),
    ("empty", b""),
];

type Member = fn(u8) -> Builder;

/// The directories of nodes without seeds, and the members that they joined.
const JOINED_BY_HAND: [(&str, Member); 2] =
    [("without-seeds", in_shop), ("borrowed-seed", |number| in_shop(number).seed(addr(1)))];

/// The simulated time at which the shared keys are listed, in seconds.
const LISTED_AT: u64 = 600;

#[test]
fn every_shared_key_keeps_its_value_ttl_writer_and_time() {
    for release in releases() {
        let sim = checked_sim(1);
        // These values are older than the recorded ones, so only a lost tombstone lets one win.
        let seed = sim.start(peer(0)).unwrap();
        seed.wait_joined(secs(20)).unwrap();
        for key in ["deleted_in_snapshot", "deleted_in_log", "changed"] {
            seed.shared().set(key, "stale").unwrap();
        }
        sim.run_for(secs(300));
        load(&sim, &release, "with-seeds");
        let node = sim.start(with_seeds()).unwrap();
        let expected = fs::read_to_string(release.join("shared-keys.txt")).unwrap();
        assert_eq!(listing(&sim, &node), expected);
    }
}

#[test]
fn every_shared_key_keeps_its_note_and_version() {
    for release in releases_with_notes() {
        let sim = checked_sim(1);
        // TTLs only keep counting if the clock is later than the last save.
        sim.run_for(secs(300));
        load(&sim, &release, "with-notes");
        let node = sim.start(with_notes()).unwrap();
        let expected = fs::read_to_string(release.join("shared-keys-with-notes.txt")).unwrap();
        assert_eq!(listing_with_notes(&sim, &node), expected);
    }
}

#[test]
fn recorded_versions_still_work_as_conditions() {
    for release in releases_with_notes() {
        let sim = checked_sim(1);
        sim.run_for(secs(LISTED_AT));
        let seed = sim.start(peer(0)).unwrap();
        load(&sim, &release, "with-notes");
        let _node = sim.start(with_notes()).unwrap();
        sim.run_for(secs(60));

        // The seed has no directory, so it has received these records from the node.
        let shared = seed.shared();
        let recorded = fs::read_to_string(release.join("shared-keys-with-notes.txt")).unwrap();
        for line in recorded.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [key, _, _, _, _, version, ..] = words[..] else { panic!("{line}") };
            shared.edit(key).if_version(version).set("edited").unwrap();
            let repeated = shared.edit(key).if_version(version).set("again");
            assert!(matches!(repeated, Err(Error::Conflict { .. })), "{key}");
        }
    }
}

#[test]
fn every_deletion_keeps_its_writer_and_note() {
    for release in releases_with_notes() {
        let sim = checked_sim(1);
        let seed = sim.start(peer(0)).unwrap();
        seed.wait_joined(secs(20)).unwrap();
        for key in ["deleted/in_log", "deleted/in_snapshot"] {
            seed.shared().set(key, "stale").unwrap();
        }
        let watch = seed.shared().watch("deleted/");
        sim.run_for(secs(300));
        load(&sim, &release, "with-notes");
        let _node = sim.start(with_notes()).unwrap();
        sim.run_for(secs(60));

        let mut deletions = Vec::new();
        for change in watch.try_iter() {
            let entry = change.entry();
            if let Some(Removal::Deleted { writer, note, .. }) = &entry.removal {
                deletions.push(format!("{} {writer} {note:?}", entry.key));
            }
        }
        deletions.sort();
        let expected = [
            r#"deleted/in_log 10.0.0.1:9000 Some("rolled back")"#,
            r#"deleted/in_snapshot web-1 Some("no longer used")"#,
        ];
        assert_eq!(deletions, expected);
    }
}

#[test]
fn every_peer_keeps_its_address() {
    for release in releases() {
        for index in 0..PEERS.len() {
            let sim = checked_sim(1);
            load(&sim, &release, "with-seeds");
            let peer = sim.start(peer(index)).unwrap();
            let node = sim.start(with_seeds()).unwrap();
            assert!(sim.run_until(secs(60), || live_peers(&node) == [peer.addr()]), "{index}");
        }
    }
}

#[test]
fn every_peer_keeps_its_name() {
    for release in releases() {
        let sim = checked_sim(1);
        load(&sim, &release, "with-seeds");
        let node = sim.start(with_seeds()).unwrap();
        let mut expected = PEERS.map(|(address, _)| address.to_owned());
        assert_eq!(remembered(&sim, "with-seeds"), expected);

        // A peer that returns with its name at a new address replaces its line.
        let mut moved = Vec::new();
        for (index, number) in [(0, 6), (2, 7)] {
            moved.push(sim.start(peer(index).bind(addr(number)).seed(node.addr())).unwrap());
            expected[index] = addr(number).to_string();
        }
        sim.run_for(secs(120));
        expected.sort();
        assert_eq!(remembered(&sim, "with-seeds"), expected);
    }
}

#[test]
fn node_still_needs_its_seeds_and_encryption() {
    for release in releases() {
        let sim = checked_sim(1);
        load(&sim, &release, "with-seeds");
        let bare = || in_shop(0).data_dir("with-seeds");
        let error = sim.start(bare().keyring(keyring())).unwrap_err().to_string();
        assert!(error.contains("seeds"), "{error}");
        let error = sim.start(bare().seed(addr(1))).unwrap_err().to_string();
        assert!(error.contains("encryption"), "{error}");
    }
}

#[test]
fn node_without_seeds_still_welcomes_the_peers_that_it_joined_by_hand() {
    for release in releases() {
        // The last directory has the same peers, but no `seed` lines.
        for (directory, number) in
            [("without-seeds", 1), ("without-seeds", 2), ("borrowed-seed", 2)]
        {
            let sim = checked_sim(1);
            // This peer remembers the node's address, but wouldn't answer the node by itself.
            let start_peer = || sim.start(in_shop(number).data_dir("peer")).unwrap();
            let earlier = [0, 9].map(|it| sim.start(in_shop(it).seed(addr(9))).unwrap());
            let peer = start_peer();
            peer.join([addr(0)], secs(30)).unwrap();
            sim.run_for(secs(60));
            for node in earlier.iter().chain([&peer]) {
                node.stop();
            }

            load(&sim, &release, directory);
            let peer = start_peer();
            let node = sim.start(in_shop(0).data_dir(directory)).unwrap();
            let has_met = sim.run_until(secs(60), || live_peers(&node) == [peer.addr()]);
            assert_eq!(has_met, directory == "without-seeds", "{directory}, {number}");
        }
    }
}

#[test]
fn node_without_seeds_finds_its_peers_with_the_seed_that_it_borrowed() {
    for release in releases() {
        for number in [1, 2] {
            let sim = checked_sim(1);
            load(&sim, &release, "borrowed-seed");
            let peer = sim.start(in_shop(number).seed(addr(1))).unwrap();
            let node = sim.start(in_shop(0).data_dir("borrowed-seed")).unwrap();
            assert!(sim.run_until(secs(60), || live_peers(&node) == [peer.addr()]), "{number}");
        }
    }
}

#[test]
#[ignore = "run it once for each release"]
fn record_this_version() {
    let release = folder().join(env!("CARGO_PKG_VERSION"));
    fs::create_dir(&release).expect("a recording must never be replaced");

    let sim = checked_sim(1);
    let peers = [0, 1, 2, 3].map(|index| sim.start(peer(index)).unwrap());
    sim.run_for(secs(60));
    let first = peers[0].shared();
    for (key, msgpack) in VALUES {
        first.set(key, Value::from_msgpack(msgpack)).unwrap();
    }
    first.set("large", &large()).unwrap();
    first.set_with("lease_in_snapshot", 1, SetOptions::new().ttl(secs(3_600))).unwrap();
    for key in ["deleted_in_snapshot", "deleted_in_log", "changed"] {
        first.set(key, "old").unwrap();
    }
    first.delete("deleted_in_snapshot").unwrap();
    let node = sim.start(with_seeds()).unwrap();
    sim.run_for(secs(10));
    node.shared().set("changed", "new").unwrap();
    node.shared().set_with("expired", 1, SetOptions::new().ttl(secs(120))).unwrap();
    sim.run_for(secs(5));
    peers[3].shared().set_with("lease_in_log", 2, SetOptions::new().ttl(secs(7_200))).unwrap();
    node.shared().delete("deleted_in_log").unwrap();
    sim.run_for(secs(30));
    save(&sim, &release, "with-seeds");
    fs::write(release.join("shared-keys.txt"), listing(&sim, &node)).unwrap();

    for (directory, others) in JOINED_BY_HAND {
        let sim = checked_sim(1);
        let _first = sim.start(others(1)).unwrap();
        let second = sim.start(others(2).name("web-2")).unwrap();
        let node = sim.start(in_shop(0).data_dir(directory)).unwrap();
        for joiner in [&second, &node] {
            joiner.join([addr(1)], secs(20)).unwrap();
        }
        sim.run_for(secs(60));
        save(&sim, &release, directory);
    }
    record_with_notes(&release);
}

/// Records conditional writes and notes, both in the snapshot and in the log.
fn record_with_notes(release: &Path) {
    let sim = checked_sim(1);
    let seed = sim.start(peer(0)).unwrap();
    sim.run_for(secs(60));
    let first = seed.shared();
    first.set("plain", 1).unwrap();
    first.edit("created").if_absent().note("ann: \"première\" 🍇").set(true).unwrap();
    first.edit("longest_note").note(&"n".repeat(128)).set(&large()).unwrap();
    let lease = first.edit("lease").if_absent().note("held by web-1");
    lease.set_with("web-1", SetOptions::new().ttl(secs(3_600))).unwrap();
    for key in ["edited", "note_dropped", "deleted/in_snapshot", "deleted/in_log", "recreated"] {
        first.edit(key).note("first draft").set("old").unwrap();
    }
    first.edit("deleted/in_snapshot").note("no longer used").delete().unwrap();
    first.delete("recreated").unwrap();

    let node = sim.start(with_notes()).unwrap();
    sim.run_for(secs(10));
    let shared = node.shared();
    let version_of = |key| shared.entry(key).unwrap().unwrap().version;
    shared.edit("edited").if_version(&version_of("edited")).note("bob").set("new").unwrap();
    shared.set("note_dropped", "new").unwrap();
    shared.edit("recreated").if_absent().set("new").unwrap();
    let version = version_of("deleted/in_log");
    shared.edit("deleted/in_log").if_version(&version).note("rolled back").delete().unwrap();
    shared.edit("expired").note("brief").set_with(1, SetOptions::new().ttl(secs(120))).unwrap();

    // Replacing a write from a clock that is an hour ahead gives the record a lead, which is part
    // of its version.
    let ahead = sim.start_with_clock(peer(1), 3_600_000).unwrap();
    ahead.wait_joined(secs(20)).unwrap();
    ahead.shared().set("with_lead", "old").unwrap();
    sim.run_for(secs(5));
    shared.edit("with_lead").if_version(&version_of("with_lead")).set("new").unwrap();
    sim.run_for(secs(30));
    save(&sim, release, "with-notes");
    fs::write(release.join("shared-keys-with-notes.txt"), listing_with_notes(&sim, &node)).unwrap();
}

fn in_shop(number: u8) -> Builder {
    at(number).cluster("shop")
}

fn keyring() -> Keyring {
    Keyring::new(SecretKey::from_bytes(&[7; 32]))
}

fn member_at(address: SocketAddr) -> Builder {
    Node::builder().bind(address).cluster("shop").keyring(keyring()).seed(PEERS[0].0)
}

fn with_seeds() -> Builder {
    member_at(addr(0)).data_dir("with-seeds")
}

fn with_notes() -> Builder {
    member_at(addr(0)).data_dir("with-notes")
}

fn peer(index: usize) -> Builder {
    let (address, name) = PEERS[index];
    let builder = member_at(address.parse().unwrap());
    match name {
        Some(name) => builder.name(name),
        None => builder,
    }
}

fn releases() -> Vec<PathBuf> {
    let paths = fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

/// Every release but 526234cc, which had neither notes nor versions.
fn releases_with_notes() -> Vec<PathBuf> {
    let mut releases = releases();
    releases.retain(|release| !release.ends_with("526234cc"));
    assert!(!releases.is_empty());
    releases
}

fn load(sim: &Sim, release: &Path, directory: &str) {
    for file in fs::read_dir(release.join(directory)).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        sim.engine().files(directory).insert(name.leak(), fs::read(file.path()).unwrap());
    }
}

fn save(sim: &Sim, release: &Path, directory: &str) {
    fs::create_dir(release.join(directory)).unwrap();
    for (name, content) in sim.engine().files(directory).iter() {
        fs::write(release.join(directory).join(name), content).unwrap();
    }
}

fn remembered(sim: &Sim, directory: &str) -> Vec<String> {
    let peers = sim.engine().remembered_peers(directory);
    let mut addresses: Vec<String> = peers.iter().map(ToString::to_string).collect();
    addresses.sort();
    addresses
}

/// Runs until `LISTED_AT`, and returns a line for each shared key.
fn listing(sim: &Sim, node: &Node) -> String {
    sim.run_for(secs(LISTED_AT) - sim.elapsed());
    let mut text = String::new();
    for entry in node.shared().list("").unwrap() {
        let written_ms = entry.written.duration_since(UNIX_EPOCH).unwrap().as_millis();
        let ttl = entry.ttl.map(|ttl| ttl.as_secs_f64().round());
        let hex: String = entry.value.as_msgpack().iter().map(|it| format!("{it:02x}")).collect();
        writeln!(text, "{} {} {written_ms} {ttl:?} 0x{hex}", entry.key, entry.writer).unwrap();
    }
    text
}

/// Like `listing`, with each key's version and note at the end of its line.
fn listing_with_notes(sim: &Sim, node: &Node) -> String {
    let lines = listing(sim, node);
    let mut text = String::new();
    for (line, entry) in lines.lines().zip(node.shared().list("").unwrap()) {
        writeln!(text, "{line} {} {:?}", entry.version, entry.note).unwrap();
    }
    text
}

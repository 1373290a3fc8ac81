//! Checks the test vectors in tests/conformance/VECTORS.md that aren't whole datagrams. Ring
//! positions and topic records are checked by unit tests.

use std::time::Duration;

use grapevine_cluster::internals::{
    Content, Delta, Entry, Instant, Query, RecordsMessage, Remarks, Rumor, SharedRecord, Stamp,
    ValueId, WireContent, WireEntry, generation_hash, put_delta, put_entry, put_range, seed_hash,
};
use grapevine_cluster::{Config, Name, Node, Value};
use grapevine_testkit::forge::{delta, peer};
use grapevine_testkit::{Net, checked_sim, with};

use super::vectors::{GENERATION, keyring, other_record, own_record};

/// The bytes in the table row with this name.
fn documented(name: &str) -> Vec<u8> {
    let text = include_str!("../../../../../tests/conformance/VECTORS.md");
    let (_, rest) = text.split_once(&format!("| {name} | `")).expect(name);
    let (hex, _) = rest.split_once('`').unwrap();
    hex.split(' ').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

#[track_caller]
fn check(name: &str, bytes: impl AsRef<[u8]>) {
    assert_eq!(documented(name), bytes.as_ref(), "{name}");
}

#[test]
fn documented_hashes_are_right() {
    let other = other_record();
    check("The hash of the bytes `abc`", ValueId::of(b"abc").hash.to_be_bytes());
    check("`receiver` for B", generation_hash(other.peer, other.progress.generation).to_be_bytes());
    check(
        "`receiver` for the seed `Gossip.example:9000`",
        seed_hash("Gossip.example:9000").to_be_bytes(),
    );
    check("A's map checksum", own_record().sum.unwrap().to_be_bytes());
    check("A's record hash", own_record().hash().to_be_bytes());
    check("B's record hash", other.hash().to_be_bytes());
    for name in [Name::from("web-1"), Name::from("zürich"), Name::from(other.peer)] {
        check(
            &format!("The weight of `{name}` for `user/17`"),
            name.weight(b"user/17").to_be_bytes(),
        );
    }
}

#[test]
fn documented_shared_records_and_queries_are_right() {
    let stamp = Stamp { timestamp: GENERATION * 1_000, lead: 0, writer: "web-1", keep: 4 };
    let deletion = Stamp { keep: 31_536_000, ..stamp }.encode(None);
    for (key, encoded) in [("mode", stamp.encode(Some(b"\xa4fast"))), ("old", deletion)] {
        let hash = SharedRecord::new(key, &encoded, None).hash();
        check(&format!("The record of `{key}`"), encoded);
        check(&format!("The record hash of `{key}`"), hash.to_be_bytes());
    }
    check("The record of `mode` once it has expired", stamp.encode(None));
    let remarks = Remarks { seen: Some(stamp.timestamp - 1), note: Some("ann") };
    check("A deletion with `seen` and a note", stamp.encode_with(None, remarks));
    check("A query for both keys", Query::Keys(vec!["mode", "old"]).encode());
    let mut ranges = Vec::new();
    put_range(&mut ranges, &(20..51));
    let page = ValueId { size: 51, hash: 0x99b1_8e60_d0a5_3d12 };
    check("A query for the page above, from byte 20", Query::Rest(page, &ranges).encode());
}

#[test]
fn documented_entries_and_deltas_are_right() {
    let encode = |entry: Entry| {
        let mut out = Vec::new();
        put_entry(&mut out, &"k".into(), &entry, 6, Instant::ZERO, true);
        out
    };
    let one = Content::Value(Value::encode(&1).unwrap());
    check("`k` has expired by the sender's clock", encode(Entry::new(7, one, Some(Instant::ZERO))));
    check(
        "The owner's tombstone for the expired `k`",
        encode(Entry::new(7, Content::Expired, None)),
    );

    let entry = documented("`k` = 1, in an update that continues");
    let mut deltas = Vec::new();
    put_delta(&mut deltas, None, own_record().peer, &delta(GENERATION, 6, 7), &entry, GENERATION);
    let rumor = Rumor { deltas: &deltas, ..Rumor::default() };
    let read: Vec<_> = rumor.deltas(GENERATION).flat_map(|it| it.unwrap().entries).collect();
    let content = WireContent::Value(&[1]);
    assert_eq!(read, [Ok(WireEntry { key: "k", version: 7, ttl: None, content, continues: true })]);

    let head = Delta { gc_version: 8, owner_version: 11, ..delta(GENERATION, 6, 8) };
    let mut out = Vec::new();
    put_delta(&mut out, Some(own_record().peer), peer("127.0.0.2:9001"), &head, &[], GENERATION);
    check("The delta", out);

    let records = &documented("A's record with two unknown fields");
    let read: Vec<_> = RecordsMessage { records }.records(GENERATION).collect();
    assert_eq!(read, [Ok(own_record())]);
}

#[test]
fn node_restores_the_documented_files() {
    let mut net = Net::new(1);
    for name in ["peers", "shared-keys"] {
        net.files("data").insert(name, documented(&format!("The file `{name}`")));
    }
    let config = with!(Config { data_dir: Some("data".into()), ..Config::default() });
    net.expect_lies();
    let node = net.start_at(own_record().peer, config, 0);
    assert_eq!(net.remembered_peers("data"), [other_record().peer]);
    let core = net.core(node);
    // The node has marked the TTL as a guess.
    let mode = core.table().get("mode").unwrap();
    assert!(mode.keep().guess.is_some());
    let saved = Stamp { keep: 4, ..mode.stamp() }.encode(mode.value(net.local(node)));
    let old = core.table().get("old").unwrap();
    let sum = SharedRecord::new("mode", &saved, None).hash().wrapping_add(old.hash());
    check("The table sum", sum.to_be_bytes());
    let ttl = core.table().get("mode").unwrap().ttl(net.local(node));
    assert_eq!(ttl, Some(Duration::from_secs(4)));
}

#[test]
fn node_publishes_the_documented_keyring() {
    let sim = checked_sim(1);
    let node = sim.start(Node::builder().keyring(keyring())).unwrap();
    let entry = node.entry(node.addr(), "grapevine/keyring").unwrap();
    check("`grapevine/keyring` with the key above", entry.value.as_msgpack());
}

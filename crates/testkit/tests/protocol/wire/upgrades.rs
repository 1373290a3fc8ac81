//! A node understands the datagrams of later versions, as far as it knows their fields.

use grapevine_cluster::Refusal;
use grapevine_cluster::internals::{
    Message, Record, Rumor, START_MS, SharedRecord, Software, Stamp, put_delta, put_shared,
};
use grapevine_testkit::forge::{Forger, delta, mend, record};
use grapevine_testkit::{Net, config, secs};

/// Five fields: nil, a float, an extension, an array of an integer and a bin, and a nested map.
const FURTHER: &[u8] =
    b"\xc0\xca\0\0\0\0\xd4\x01\xc1\x92\xcf\xff\0\0\0\0\0\0\0\xc4\x02\xc1\xc1\x81\xa4name\x91\xc3";

/// Adds the fields to an array.
fn grown(array: &[u8]) -> Vec<u8> {
    [&[array[0] + 5], &array[1..], FURTHER].concat()
}

#[test]
fn further_fields_at_the_end_of_every_message_are_skipped() {
    for (name, datagram) in super::vectors::vectors() {
        // Further fields follow all known ones, including those that could be left out.
        let omitted: &[u8] = match name {
            "heartbeat" | "compare" => &[0],
            "shared" | "delta" => &[0xc4, 0],
            "rumor" => &[0xc4, 0, 0xc4, 0],
            _ => &[],
        };
        let mut longer = [&datagram[..datagram.len() - 4], omitted, FURTHER, &[0; 4]].concat();
        mend(&mut longer);
        assert_eq!(Message::decode(&longer), Message::decode(&datagram), "{name}");
    }
}

#[test]
fn member_of_a_later_version_spreads_with_its_keys_and_protocols() {
    let mut net = Net::new(1);
    let nodes = net.cluster(3, config());
    net.run_for(secs(5));
    let forger = Forger::new();
    let (owner, software) = (forger.sender, Software { version: [9, 0, 0], protocols: [1, 3] });
    let records = grown(&forger.records(&[Record { software, ..record(owner, START_MS, 4) }]));
    let entry = |key: u8| grown(&[0x95, 0xa1, key, 0xc4, 1, 7, 2, 0xc0, 0xc0]);
    let mut part = Vec::new();
    let entries = [entry(b'a'), entry(b'b')].concat();
    put_delta(&mut part, None, owner, &delta(START_MS, 0, 4), &entries, START_MS);
    // Further fields follow all known ones, so the last three cannot be left out.
    part[0] += 3;
    part.extend([0, 0, 0]);
    let rumor = Rumor { records: &records.repeat(2), deltas: &grown(&part), ..Rumor::default() };
    net.inject(nodes[0], forger.addr(), &forger.encode(&Message::Rumor(rumor)));
    net.run_for(secs(1));
    for at in nodes {
        let info = net.core(at).peer(net.local(at), owner).unwrap();
        assert_eq!((info.keys, info.protocol_min, info.protocol_max), (2, 1, 3));
    }
}

#[test]
fn shared_records_of_a_later_version_spread_unchanged() {
    let mut net = Net::new(1);
    let nodes = net.cluster(3, config());
    net.run_for(secs(5));
    let stamp = Stamp { timestamp: START_MS * 1_000, writer: "later", ..Stamp::default() };
    let mut unknown = stamp.encode(Some(&[7]));
    unknown[1] = 9;
    let records = [
        ("value", grown(&stamp.encode(Some(&[7]))), Some(&[7][..])),
        ("tombstone", grown(&stamp.encode(None)), None),
        ("unknown type", unknown, None),
    ];
    let forger = Forger::new();
    for (key, encoded, value) in records {
        let mut item = Vec::new();
        put_shared(&mut item, key, &SharedRecord::new(key, &encoded, None), net.now());
        let rumor = Rumor { shared: &grown(&item), ..Rumor::default() };
        net.inject(nodes[0], forger.addr(), &forger.encode(&Message::Rumor(rumor)));
        net.run_for(secs(1));
        for at in &nodes {
            let record = net.core(*at).table().get(key).unwrap();
            assert_eq!(record.encoded(), encoded);
            assert_eq!(record.value(net.now()), value, "{key}");
        }
    }
}

#[test]
fn unknown_kinds_cause_neither_a_warning_nor_an_alert() {
    assert!(Refusal::UnknownKind.is_usual());
    let alerts = include_str!("../../../../../packaging/prometheus/alerts.yml");
    let exempt = alerts.lines().find(|line| line.contains("reason!~")).unwrap();
    for (reason, _) in grapevine_cluster::Stats::default().refused.iter() {
        assert_eq!(exempt.contains(reason.as_str()), reason.is_usual(), "{reason:?}");
    }
}

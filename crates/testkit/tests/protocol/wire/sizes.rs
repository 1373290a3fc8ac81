//! Limits on the size of datagrams, and on the answers to strangers.

use std::net::{Ipv6Addr, SocketAddr};

use grapevine_cluster::internals::{Digest, Progress, Record, START_MS};
use grapevine_cluster::{Config, PeerAddr, Value};
use grapevine_testkit::forge::{Forger, record};
use grapevine_testkit::{Net, config, secs, with};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::cases::cases;

proptest! {
    #![proptest_config(cases(25))]

    /// Everything arrives, even with a small limit and long keys.
    #[test]
    fn no_datagram_is_ever_too_large(
        seed: u64,
        max_datagram in prop_oneof![Just(576usize), 576..3_000usize],
        cluster in "[a-zé]{1,32}",
        ipv6: bool,
        entries in vec((1..=256usize, 0..4_000usize), 1..12),
        nodes in 2..16u16,
    ) {
        let mut net = Net::new(seed);
        net.tap();
        let addr = |n: u16| if ipv6 { PeerAddr::from(SocketAddr::from((
            Ipv6Addr::new(0xfd00, 1, 2, 3, 4, 5, 6, n), 9_000,
        ))) } else { PeerAddr::from(SocketAddr::from(([10, 3, 0, n as u8], 9_000))) };
        let config = with!(Config { max_datagram, cluster, seeds: vec![addr(0).to_string()], ..config() });
        for n in 0..nodes {
            net.start_at(addr(n), config.clone(), 0);
        }
        net.faults().loss = 0.02;
        for (n, (key_len, value_len)) in entries.iter().enumerate() {
            let key = format!("{n:k<key_len$}");
            let key = &key[..*key_len.max(&1)];
            net.act(addr(n as u16 % nodes), |node, now, out| {
                node.set(now, key, Value::from_msgpack(vec![n as u8; *value_len]), None, out)
                    .map(drop)
            }).unwrap();
        }
        net.run_for(secs(8));
        net.settle();
        let largest = net.tapped().into_iter().map(|(_, _, datagram)| datagram.len()).max();
        prop_assert!(largest.unwrap() <= max_datagram, "{largest:?} of {max_datagram}");
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn unvalidated_address_gets_three_times_its_bytes_at_most(
        claims: bool, count in 0..20usize, kind in 0..4u8, later in 0..3u64, max_version in 0..50u64,
    ) {
        let generation = START_MS + later * 500;
        let mut net = three_times_net();
        let at = net.running()[0];
        let receiver = grapevine_cluster::internals::generation_hash(at, net.core(at).generation());
        let forger = Forger { receiver, ..Forger::new() };
        let mut records: Vec<Record> = net
            .running()
            .iter()
            .map(|peer| record(*peer, generation, max_version))
            .collect();
        if claims {
            records.push(record(forger.sender, START_MS, max_version));
        }
        records.truncate(count + 1);
        let progress = Progress { generation, max_version, gc_version: 0 };
        let digests: Vec<Digest> = records
            .iter()
            .map(|record| Digest { owner: record.peer, progress, until: 0 })
            .collect();
        let datagram = match kind {
            0 => forger.compare(3, &records),
            1 => forger.rumor(&records),
            2 => forger.heartbeat(max_version),
            _ => forger.digest(3, 64, &digests),
        };
        let sent = net.hand_as_it_is(at, forger.addr(), &datagram);
        let drawn: usize = sent
            .iter()
            .filter(|(to, _)| *to == forger.addr())
            .map(|(_, bytes)| bytes.len())
            .sum();
        prop_assert!(drawn <= 3 * datagram.len(), "{} bytes for {}", drawn, datagram.len());
    }
}

fn three_times_net() -> Net {
    let mut net = Net::new(5);
    let peers = net.cluster(2, config());
    net.run_for(secs(3));
    for n in 0..40 {
        net.set(peers[n % 2], &format!("key{n}"), "something to tell");
    }
    net.run_for(secs(1));
    net
}

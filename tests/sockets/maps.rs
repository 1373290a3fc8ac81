//! Maps and TTLs, over real sockets.

use std::time::Instant;

use grapevine_cluster::Limits;
use grapevine_cluster::{
    Error, Event, EventFilter, EventKind, MemberFilter, Node, SetOptions, Value,
};

use crate::common::secs;
use crate::{LONG, all_alive, arrives, join, quick, with_others};

#[test]
fn a_value_as_large_as_the_limit_arrives_whole() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let second = join(&first);
    all_alive(&[&first, &second]);
    let limit = Limits::default().value_bytes;
    let bytes: Vec<u8> = (0..limit).map(|n| (n * 7 + n / 251) as u8).collect();
    let value = Value::from_msgpack(bytes);
    first.set("large", value.clone()).unwrap();
    assert!(second.wait_until(LONG, |node| node.value(first.addr(), "large").is_some()));
    assert_eq!(second.value(first.addr(), "large"), Some(value));
    let larger = Value::from_msgpack(vec![0; limit + 1]);
    let refused = first.set("larger", larger);
    assert!(matches!(refused, Err(Error::ValueTooLarge { len, limit: most, .. })
            if len == limit + 1 && most == limit));
    assert!(matches!(
        first.set(&"k".repeat(300), 1),
        Err(Error::KeyTooLong { len: 300, limit: 256, .. })
    ));
}

#[test]
fn a_new_member_receives_all_maps() {
    let _others = with_others();
    let first = quick().start().unwrap();
    assert!(first.members(MemberFilter::alive().without_self()).is_empty(), "it has no peers");
    let second = join(&first);
    assert!([&first, &second].iter().all(|node| {
        node.wait_until(LONG, |node| !node.members(MemberFilter::alive().without_self()).is_empty())
    }));
    for n in 0..300 {
        first.set(&format!("key{n}"), n).unwrap();
        second.set(&format!("key{n}"), &vec![n; 20]).unwrap();
    }
    for n in 0..100 {
        first.delete(&format!("key{n}")).unwrap();
    }
    let late = join(&first);
    let keys = |node: &Node| (node.entries(first.addr()).len(), node.entries(second.addr()).len());
    for node in [&late, &second] {
        assert!(node.wait_until(LONG, |node| keys(node) == (200, 300)), "{:?}", keys(node));
    }
    assert_eq!(late.value(first.addr(), "key299").unwrap().decode::<u32>().unwrap(), 299);
    assert_eq!(
        late.value(second.addr(), "key299").unwrap().decode::<Vec<u32>>().unwrap(),
        vec![299; 20]
    );
    // key290 to key299 of two peers, and key29 of one.
    assert!(
        late.wait_until(LONG, |node| node.find("key29").len() == 21),
        "{:?}",
        late.find("key29")
    );
}

#[test]
fn a_key_expires_at_its_owner_and_at_the_peers() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let second = join(&first);
    all_alive(&[&first, &second]);
    let expired = || EventFilter::all().kinds([EventKind::Expire]);
    let here = first.subscribe(expired());
    let there = second.subscribe(expired());
    let set = Instant::now();
    // Long enough to arrive on a busy machine.
    first.set_with("brief", "x", SetOptions::new().ttl(secs(2))).unwrap();
    arrives(&second, &first, "brief", "\"x\"");
    for (node, events) in [(&first, here), (&second, there)] {
        let event = events.recv_timeout(LONG).unwrap();
        assert!(set.elapsed() >= secs(2));
        assert!(
            matches!(&event, Event::Expire { peer, key, value, .. }
            if *peer == first.addr() && &**key == "brief" && value.to_string() == "\"x\""),
            "{event:?}"
        );
        assert_eq!(node.value(first.addr(), "brief"), None);
    }
}

//! Service discovery: `Node::find` and `Node::watch`.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use grapevine_cluster::transport::UdpTransport;
use grapevine_cluster::{
    Builder, Change, Config, Entry, Limits, MemberState, Node, SetOptions, Watch,
};

use crate::common::{ms, secs};
use crate::{LONG, all_alive, join, quick, with_others};

const PREFIX: &str = "service/";

/// A change as `+key value`, `=key value` or `-key value`.
fn shown(change: &Change) -> String {
    let (sign, entry) = match change {
        Change::Added(entry) => ('+', entry),
        Change::Updated(entry) => ('=', entry),
        Change::Removed(entry) => ('-', entry),
    };
    format!("{sign}{} {}", entry.key, entry.value)
}

fn next(watch: &Watch) -> String {
    shown(&watch.recv_timeout(LONG).expect("a change"))
}

fn found(node: &Node) -> Vec<String> {
    let line = |entry: &Entry| format!("{} {}", entry.key, entry.value);
    let mut lines: Vec<String> = node.find(PREFIX).iter().map(line).collect();
    // Members are ordered by their ports, which the system chose.
    lines.sort();
    lines
}

#[test]
fn writes_expiry_and_leaving_are_changes() {
    let _others = with_others();
    let observer = quick().start().unwrap();
    observer.set("service/own", "here").unwrap();
    let member = join(&observer);
    all_alive(&[&observer, &member]);
    let watch = observer.watch(PREFIX);
    assert_eq!(
        next(&watch),
        "+service/own \"here\"",
        "the first changes include the keys of this node"
    );
    assert_eq!(watch.try_recv().ok(), None);

    member.set("service/web", "a").unwrap();
    member.set("other", "a").unwrap();
    assert_eq!(next(&watch), "+service/web \"a\"");
    member.set("service/web", "b").unwrap();
    assert_eq!(next(&watch), "=service/web \"b\"");
    assert_eq!(found(&observer), ["service/own \"here\"", "service/web \"b\""]);

    // Long enough to arrive on a busy machine.
    member.set_with("service/brief", "c", SetOptions::new().ttl(secs(3))).unwrap();
    assert_eq!(next(&watch), "+service/brief \"c\"");
    assert_eq!(next(&watch), "-service/brief \"c\"");
    observer.delete("service/own").unwrap();
    assert_eq!(next(&watch), "-service/own \"here\"");

    member.leave(LONG).unwrap();
    assert_eq!(next(&watch), "-service/web \"b\"");
    assert_eq!(observer.find(PREFIX), []);
    assert_eq!(observer.entries(member.addr()).len(), 2, "its map is still readable");

    let waiting = thread::spawn(move || watch.recv());
    drop(observer);
    assert_eq!(waiting.join().unwrap(), None, "a watch does not keep the node running");
}

#[test]
fn failed_member_is_removed_and_returns_with_the_same_key() {
    let _others = with_others();
    let observer = quick().start().unwrap();
    let watch = observer.watch(PREFIX);
    // Both runs of the member use this socket, so that no other program takes the port between
    // them.
    let socket = Arc::new(UdpTransport::bind("127.0.0.1:0".parse().unwrap()).unwrap());
    let start = || {
        let seeds = vec![observer.addr().to_string()];
        let mut config = Config::default();
        config.interval = ms(100);
        config.seeds = seeds;
        #[cfg(feature = "encryption")]
        {
            config.keyring = crate::keyring();
        }
        let member = Builder::from(config).transport(socket.clone()).start().unwrap();
        member.set("service/web", "a").unwrap();
        member
    };
    let member = start();
    assert_eq!(next(&watch), "+service/web \"a\"");
    assert_eq!(found(&observer), ["service/web \"a\""]);

    member.stop();
    assert_eq!(next(&watch), "-service/web \"a\"");
    assert_eq!(observer.member(member.addr()).unwrap().state, MemberState::Failed);
    assert_eq!(observer.find(PREFIX), []);
    assert!(observer.value(member.addr(), "service/web").is_some(), "its map is still readable");

    let again = start();
    assert_eq!(again.addr(), member.addr());
    assert_eq!(next(&watch), "+service/web \"a\"");
    assert_eq!(found(&observer), ["service/web \"a\""]);
}

#[test]
fn missed_events_lose_no_change() {
    let _others = with_others();
    let mut limits = Limits::default();
    limits.events = 8;
    let node = quick().limits(limits).start().unwrap();
    node.set("service/old", 0).unwrap();
    let watch = node.watch(PREFIX);
    assert_eq!(next(&watch), "+service/old 0");
    node.delete("service/old").unwrap();
    for n in 10..40 {
        node.set(&format!("service/{n}"), n).unwrap();
    }
    let expected = (10..40).map(|n| format!("+service/{n} {n}"));
    let expected: Vec<String> = ["-service/old 0".to_owned()].into_iter().chain(expected).collect();
    assert_eq!(expected.iter().map(|_| next(&watch)).collect::<Vec<_>>(), expected);
    assert_eq!(watch.try_recv().ok(), None);
}

#[test]
fn events_without_a_change_do_not_extend_a_time_out() {
    let _others = with_others();
    let node = quick().start().unwrap();
    node.set("service/web", "a").unwrap();
    let watch = node.watch(PREFIX);
    assert_eq!(next(&watch), "+service/web \"a\"");
    let (writer, started) = (node.clone(), Instant::now());
    // Each write renews the TTL, which is an event, but keeps the value.
    let renew = move || writer.set_with("service/web", "a", SetOptions::new().ttl(LONG)).is_ok();
    let writing = thread::spawn(move || while started.elapsed() < secs(10) && renew() {});
    assert_eq!(watch.recv_timeout(ms(200)).ok(), None);
    assert!((ms(200)..secs(10)).contains(&started.elapsed()), "{:?}", started.elapsed());
    node.stop();
    writing.join().unwrap();
}

/// Each further overflow would cost a search of all entries.
#[test]
fn watch_that_has_overflowed_has_room_again() {
    let _others = with_others();
    let mut config = Config::default();
    config.limits.events = 16;
    let node = Builder::from(config).start().unwrap();
    let watch = node.watch(PREFIX);
    let write = |values: std::ops::Range<u32>| values.for_each(|n| _ = node.set("service/web", n));
    write(0..20);
    assert!(matches!(watch.try_recv().ok(), Some(Change::Added(_))));
    let missed = node.stats().events_missed;
    write(20..30);
    assert!(missed >= 4 && node.stats().events_missed == missed);
    let Some(Change::Updated(entry)) = watch.try_recv().ok() else { panic!("no update") };
    assert_eq!(entry.value.to_string(), "29");
}

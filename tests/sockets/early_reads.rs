//! Reads right after the start, and joins that fail.

use std::net::UdpSocket;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use grapevine_cluster::{Error, Health, MemberFilter, Node};

use crate::common::{ms, secs};
use crate::{LONG, quick, with_others};

/// For how long after the start reads wait.
const WAIT: Duration = secs(10);

#[test]
fn reads_wait_for_the_join() {
    let _others = with_others();
    let first = quick().name("db").initial("port", 5432).start().unwrap();
    first.shared().set("blocked", "eve").unwrap();
    let reads: [fn(&Node) -> bool; 9] = [
        |node| node.shared().get::<String>("blocked").unwrap().is_some(),
        |node| node.shared().list("").unwrap().len() == 1,
        |node| node.get("db", "port").unwrap() == Some(5432),
        |node| node.entries("db").len() == 1,
        |node| node.find("po").len() == 1,
        |node| node.find_key("port").len() == 1,
        |node| node.members(MemberFilter::alive().with_key("port")).len() == 1,
        |node| node.members_with_entries(MemberFilter::alive(), "port").len() == 2,
        |node| node.owners("job", 2, MemberFilter::alive()).len() == 2,
    ];
    let (_seed, node) = without_cluster();
    thread::scope(|scope| {
        let readers = reads.map(|read| {
            scope.spawn({
                let node = &node;
                move || read(node)
            })
        });
        thread::sleep(ms(100));
        node.join([first.addr()], LONG).unwrap();
        assert_eq!(readers.map(|reader| reader.join().unwrap()), [true; 9]);
    });
}

#[test]
fn reads_stop_waiting_ten_seconds_after_the_start() {
    let _others = with_others();
    let directory = tempfile::tempdir().unwrap();
    let with_disk = || quick().data_dir(directory.path().join("data"));
    with_disk().start().unwrap().shared().set("mode", 7).unwrap().wait_replicated(LONG).unwrap();
    let started = Instant::now();
    let (seed, node) = without_cluster();
    let offline = with_disk().seed(seed.local_addr().unwrap()).start().unwrap();

    assert_eq!(offline.shared().get("mode").unwrap(), Some(7));
    assert!(started.elapsed() >= WAIT);
    let waited = Instant::now();
    assert!(matches!(node.shared().get::<u8>("mode"), Err(Error::NotJoined { .. })));
    assert!(matches!(node.shared().entry("mode"), Err(Error::NotJoined { .. })));
    assert!(matches!(node.shared().value("mode"), Err(Error::NotJoined { .. })));
    assert!(matches!(node.shared().list(""), Err(Error::NotJoined { .. })));
    assert_eq!(offline.shared().list("").unwrap().len(), 1);
    assert!(matches!(node.get::<u8>("db", "port"), Err(Error::NotJoined { .. })));
    assert_eq!(node.owners("job", 1, MemberFilter::alive()), []);
    assert_eq!(node.find("role").len(), 1);
    assert!(waited.elapsed() < WAIT);
}

#[test]
fn reads_that_need_no_join_or_would_hold_it_up_do_not_wait() {
    let _others = with_others();
    let started = Instant::now();
    let (_seed, node) = without_cluster();
    assert_eq!(node.get::<u8>(node.addr(), "missing").unwrap(), None);
    assert_eq!(node.entries(node.addr()).len(), 1);
    assert_eq!(node.get::<u8>("db", "grapevine/cache").unwrap(), None);
    assert_eq!(node.find("grapevine/cache").len(), 0);
    assert_eq!(node.members(MemberFilter::alive()).len(), 1);
    assert!(node.wait_until(LONG, |node| node.shared().get::<u8>("mode").unwrap().is_none()));

    let (sender, found) = mpsc::channel();
    let reader = node.clone();
    let look_up = move || {
        let _ = sender.send(reader.find("role").len());
        Ok(Vec::new())
    };
    let prepare = |node: &Node| Ok((node.find("").len(), node.shared().get::<u8>("mode")));
    let (_other, prepared) = quick().seed_lookup("inventory", look_up).start_with(prepare).unwrap();
    assert!(matches!(prepared, (0, Err(Error::NotJoined { .. }))), "{prepared:?}");
    assert_eq!(found.recv_timeout(LONG), Ok(1));
    assert_eq!(node.health(), Health::Joining);
    assert!(started.elapsed() < WAIT);
}

#[test]
fn failed_join_leaves_the_address_as_it_was() {
    let _others = with_others();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = quick().bind("0.0.0.0:0").allow_plaintext(true).start();
    // On a host with several addresses, a node without seeds can't choose one.
    let node = match node {
        Err(Error::Config { .. }) => return,
        other => other.unwrap(),
    };
    let before = node.addr();
    node.join([silent.local_addr().unwrap()], ms(50)).unwrap_err();
    assert_eq!(node.addr(), before);
}

/// Starts a node whose seed never answers. The socket keeps the seed's port reserved.
fn without_cluster() -> (UdpSocket, Node) {
    let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = quick().initial("role", "web").seed(seed.local_addr().unwrap()).start().unwrap();
    (seed, node)
}

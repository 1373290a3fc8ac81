//! Leaving, stopping and dropping.

use std::time::Instant;

use grapevine_cluster::{
    Config, Delivery, DetectorConfig, Error, Event, EventFilter, EventKind, MemberFilter,
    MemberState, Node,
};

use crate::common::{secs, skip};
use crate::{LONG, PROCESS, all_alive, join, quick, until, with_others};

#[test]
fn data_directory_is_used_only_while_the_node_runs() {
    let _others = with_others();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("data");
    let mut config = Config::default();
    config.data_dir = Some(path.clone());
    config.check().unwrap();
    assert!(!path.exists());

    let start = || quick().data_dir(&path).start();
    let first = start().unwrap();
    assert!(matches!(start(), Err(Error::DataDir { .. })));
    first.shared().set("mode", "fast").unwrap();
    first.stop();
    assert!(start().unwrap().shared().value("mode").unwrap().is_some());
}

#[test]
fn peers_list_a_member_that_leaves_as_left() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let (second, third) = (join(&first), join(&first));
    all_alive(&[&first, &second, &third]);
    let events = first.subscribe(EventFilter::all().kinds([EventKind::PeerLeft]));
    third.set("mine", 1).unwrap();
    let started = Instant::now();
    third.leave(LONG).unwrap();
    assert!(started.elapsed() < secs(10), "{:?}", started.elapsed());
    for node in [&first, &second] {
        let left = |node: &Node| {
            node.member(third.addr()).is_some_and(|info| info.state == MemberState::Left)
        };
        assert!(
            node.wait_until(LONG, left),
            "{:?}",
            node.members(MemberFilter::all().without_self())
        );
    }
    assert!(matches!(events.recv_timeout(LONG).ok(), Some(Event::PeerLeft { peer, .. })
            if peer == third.addr()));
    assert!(matches!(third.set("mine", 2), Err(Error::Stopped)));
    assert!(matches!(third.leave(LONG), Err(Error::Stopped)));
    assert!(third.value(third.addr(), "mine").is_some(), "the map is still readable");
}

#[test]
fn a_node_without_peers_leaves_at_once() {
    let _others = with_others();
    // Waiting for an interval or for the timeout would take far too long.
    let node = Node::builder().interval(2 * LONG).start().unwrap();
    let begun = Instant::now();
    node.leave(2 * LONG).unwrap();
    assert!(begun.elapsed() < LONG);
}

/// Returns the names of the nodes' threads. The system cuts names after 15 bytes. Threads that
/// resolve hostnames are not included: they hold nothing of the node, and may take long.
fn node_threads() -> Vec<String> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let names =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    let names = names.map(|name| name.trim().to_owned());
    let mut names: Vec<String> = names
        .filter(|name| name.starts_with("grapevine-") && !name.starts_with("grapevine-resol"))
        .collect();
    names.sort_unstable();
    names
}

#[test]
fn a_node_has_three_threads_until_it_is_dropped() {
    if skip::without_proc() {
        return;
    }
    let _alone = PROCESS.write();
    until("others are gone", || node_threads().is_empty());
    let three = ["grapevine-detec", "grapevine-gossi", "grapevine-recei"];
    let first = quick().start().unwrap();
    until("three threads", || node_threads() == three);
    let second = join(&first);
    all_alive(&[&first, &second]);
    // A thread gets its name only once it runs.
    until("six threads", || node_threads().len() == 6);
    let clone = first.clone();
    drop(first);
    assert_eq!(node_threads().len(), 6, "a clone keeps the node running");
    for node in [clone, second] {
        let (events, started) = (node.subscribe(EventFilter::all()), Instant::now());
        drop(node);
        assert!(started.elapsed() < secs(10), "dropping took {:?}", started.elapsed());
        assert!(matches!(events.iter().last(), Some(Event::Stopped { panicked: None, .. })));
    }
    // The threads were joined, but the system may still list them for a moment.
    until("all threads are gone", || node_threads().is_empty());
}

/// If another handle stops the node during `leave`, the call reports this and not a timeout.
#[test]
fn leave_reports_that_the_node_was_stopped_meanwhile() {
    let _others = with_others();
    let first = quick().start().unwrap();
    // The leave would end by itself as soon as the only peer is reported as failed.
    let mut patient = DetectorConfig::default();
    patient.tolerance = 1_000.0;
    let second = quick().detector(patient).seed(first.addr()).start().unwrap();
    all_alive(&[&first, &second]);
    // No peer is left to confirm the leave.
    first.stop();
    let stopper = second.clone();
    let waiting = std::thread::spawn(move || second.leave(LONG));
    until("it leaves", || matches!(stopper.set("a", 1), Err(Error::Stopped)));
    stopper.stop();
    assert!(matches!(waiting.join().unwrap(), Err(Error::Stopped)));
}

/// The closure of `start_with` may stop the node, or fail.
#[test]
fn a_node_that_is_stopped_before_its_start_never_joins() {
    let _others = with_others();
    let seed = quick().start().unwrap();
    for _ in 0..5 {
        let settings = quick().seed(seed.addr());
        let started = settings.start_with(|node| {
            node.stop();
            Ok(node.subscribe(EventFilter::all()))
        });
        assert!(matches!(&started, Err(Error::Stopped)), "{started:?}");

        let mut kept = None;
        let failed = quick().seed(seed.addr()).start_with(|node| {
            kept = Some(node.clone());
            node.set(&"k".repeat(1_000), 1)
        });
        assert!(matches!(&failed, Err(Error::KeyTooLong { .. })), "{failed:?}");
        assert!(matches!(kept.unwrap().ensure_running(), Err(Error::Stopped)));
    }
    let last = join(&seed);
    all_alive(&[&seed, &last]);
    assert_eq!(
        seed.members(MemberFilter::all().without_self()).len(),
        1,
        "{:?}",
        seed.members(MemberFilter::all().without_self())
    );
}

#[test]
fn dropped_node_leaves_unless_its_thread_panics() {
    let _others = with_others();
    for (panics, expected) in [(false, MemberState::Left), (true, MemberState::Failed)] {
        let observer = Node::builder().interval(secs(1) / 10).start().unwrap();
        let job = Node::builder().interval(secs(1) / 10).seed(observer.addr()).start().unwrap();
        all_alive(&[&observer, &job]);
        let peer = job.addr();
        let _ = std::thread::spawn(move || {
            let _job = job;
            assert!(!panics, "this panic is part of the test");
        })
        .join();
        until("it has ended", || observer.member(peer).is_some_and(|it| it.state == expected));
    }
}

#[test]
fn dropped_node_delivers_its_last_shared_writes_and_messages() {
    let reader = Node::builder().start().unwrap();
    let messages = reader.topic("news").unwrap().subscribe();
    let writer = Node::builder().seed(reader.addr()).start().unwrap();
    for number in 0..20 {
        writer.shared().set(&format!("k{number}"), number).unwrap();
    }
    writer.topic("news").unwrap().publish("last").unwrap();
    drop(writer);
    assert!(matches!(messages.recv_timeout(LONG), Ok(Delivery::Message(_))));
    assert!(reader.wait_until(LONG, |node| node.stats().shared_keys == 20));
}

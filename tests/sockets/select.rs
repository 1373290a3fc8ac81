//! Watches and subscriptions in crossbeam's `select!`.

use std::thread;

use crossbeam_channel::select;
use grapevine_cluster::{Change, Delivery, Event, EventFilter, Limits, TryRecvError};

use crate::{LONG, quick, with_others};

/// The loop reads one item per wakeup and keeps its channels, and the watches' queues overflow.
#[test]
fn one_thread_receives_every_change_and_message_once() {
    const COUNT: usize = 200;
    let _others = with_others();
    let mut limits = Limits::default();
    limits.events = 2;
    let node = quick().limits(limits).start().unwrap();
    let shared = node.shared();
    let topic = node.topic("numbers").unwrap();
    let write = |n: usize| {
        node.set(&format!("k/{n}"), n).unwrap();
        shared.set(&format!("k/{n}"), n).unwrap();
        topic.publish(n).unwrap();
    };
    let messages = topic.subscribe();
    write(0);
    let watch = node.watch("k/");
    let shared_watch = shared.watch("k/");
    let channels = [watch.readable(), shared_watch.readable(), messages.readable()];

    let mut received: [Vec<usize>; 3] = Default::default();
    thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1..COUNT {
                write(n);
            }
        });
        while received.iter().any(|numbers| numbers.len() < COUNT) {
            select! {
                recv(channels[0]) -> _ => if let Ok(Change::Added(entry)) = watch.try_recv() {
                    received[0].push(entry.decode().unwrap());
                },
                recv(channels[1]) -> _ => if let Ok(Change::Added(entry)) = shared_watch.try_recv() {
                    received[1].push(entry.decode().unwrap());
                },
                recv(channels[2]) -> _ => if let Ok(Delivery::Message(it)) = messages.try_recv() {
                    received[2].push(it.decode().unwrap());
                },
                default(LONG) => panic!("no wakeup after {received:?}"),
            }
        }
    });
    for mut numbers in received {
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..COUNT));
    }

    node.stop();
    loop {
        match channels.map(|channel| channel.try_recv()) {
            signals if signals == [Err(TryRecvError::Disconnected); 3] => break,
            signals => assert!(!signals.contains(&Err(TryRecvError::Empty)), "{signals:?}"),
        }
        assert!(watch.try_recv().is_err());
        assert!(shared_watch.try_recv().is_err());
        assert!(messages.try_recv().is_err());
    }
}

#[test]
fn channel_is_ready_until_the_current_state_is_read() {
    let _others = with_others();
    let node = quick().initial("k", 1).start().unwrap();
    let events = node.subscribe(EventFilter::all().with_current_state());
    let watch = node.watch("k");
    // Ignoring a wakeup doesn't lose it.
    for _ in 0..2 {
        assert_eq!(events.readable().try_recv(), Ok(()));
        assert_eq!(watch.readable().try_recv(), Ok(()));
    }
    assert!(matches!(events.try_recv(), Ok(Event::Update { .. })));
    assert_eq!(events.try_recv(), Ok(Event::Ready));
    assert!(matches!(watch.try_recv(), Ok(Change::Added(_))));
    assert_eq!(events.readable().try_recv(), Err(TryRecvError::Empty));
    assert_eq!(watch.readable().try_recv(), Err(TryRecvError::Empty));
}

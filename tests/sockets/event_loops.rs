//! Every kind of descriptor in an `epoll` loop, both edge-triggered and level-triggered.
//!
//! The loops do only what the documentation of `Pollable` asks for: after each wake-up, they read
//! until they get an error.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
#[cfg(feature = "service")]
use std::os::fd::AsRawFd;
use std::os::fd::{AsFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use grapevine::{Change, Event, EventFilter, Limits, Node, TryRecvError};
#[cfg(feature = "service")]
use grapevine::{RecvTimeoutError, host::Task};
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use crate::{LONG, quick, with_others};

const EDGE: EventFlags = EventFlags::IN.union(EventFlags::ET);
const LEVEL: EventFlags = EventFlags::IN;
const SEEDS: u64 = 10;
const ROUNDS: u32 = 20;

struct EventLoop(OwnedFd);

impl EventLoop {
    fn new(source: impl AsFd, trigger: EventFlags) -> EventLoop {
        let epoll = epoll::create(CreateFlags::CLOEXEC).unwrap();
        epoll::add(&epoll, source, EventData::new_u64(0), trigger).unwrap();
        EventLoop(epoll)
    }

    fn wakes_within(&self, timeout: Duration) -> bool {
        let mut ready = [MaybeUninit::uninit()];
        let timeout = timeout.try_into().unwrap();
        let wait = || Ok(!epoll::wait(&self.0, &mut ready, Some(&timeout))?.0.is_empty());
        rustix::io::retry_on_intr(wait).unwrap()
    }

    /// Calls `drain` after each wake-up, until it returns `true`.
    fn run(&self, what: &str, mut drain: impl FnMut() -> bool) {
        let deadline = Instant::now() + LONG;
        loop {
            assert!(self.wakes_within(LONG), "{what}: the loop never wakes up again");
            if drain() {
                return;
            }
            assert!(Instant::now() < deadline, "{what}: the loop spins");
        }
    }

    /// Checks that the wake-ups end once nothing new arrives.
    fn settle(&self, what: &str, mut drain: impl FnMut()) {
        for _ in 0..10 {
            if !self.wakes_within(Duration::ZERO) {
                return;
            }
            drain();
        }
        panic!("{what}: the idle loop spins");
    }
}

/// Reads until the first error. The bindings read with a timeout of zero instead of `try_recv`, so
/// this mixes the two.
macro_rules! drain {
    ($source:expr, $rng:expr) => {{
        let mut items = Vec::new();
        while let Some(item) = match $rng.u8(..8) {
            0 => $source.recv_timeout(Duration::from_micros(50)).ok(),
            1..4 => $source.recv_timeout(Duration::ZERO).ok(),
            _ => $source.try_recv().ok(),
        } {
            items.push(item);
        }
        items
    }};
}

/// Runs a scenario with each seed and each trigger. Its last argument describes the run.
fn for_each_seed(scenario: impl Fn(&mut Rng, EventFlags, &str)) {
    let _others = with_others();
    for seed in 0..SEEDS {
        for trigger in [EDGE, LEVEL] {
            scenario(&mut Rng::with_seed(seed), trigger, &format!("seed {seed}, {trigger:?}"));
        }
    }
}

fn node_with_queues_of(events: usize) -> Node {
    let mut limits = Limits::default();
    limits.events = events;
    quick().limits(limits).start().unwrap()
}

/// Publishes events that change nothing for a watch.
fn renew(node: &Node, times: usize) {
    for _ in 0..times {
        node.set_with_ttl("k/renewed", &0, LONG * 10).unwrap();
    }
}

/// Writes a random burst, and then the number of the round to `k/round`.
fn write_round(node: &Node, mut rng: Rng, round: u32) {
    for _ in 0..rng.usize(..20) {
        let key = format!("k/{}", rng.u8(..4));
        match rng.u8(..6) {
            0 => drop(node.set(&key, &rng.u8(..2)).unwrap()),
            1 => drop(node.delete(&key).unwrap()),
            2 => thread::yield_now(),
            _ => renew(node, rng.usize(..12)),
        }
    }
    node.set("k/round", &round).unwrap();
}

/// Writes rounds while the loop reads them. `read` drains the source, and returns the latest round
/// that it has seen.
fn follow_rounds(
    node: &Node,
    event_loop: &EventLoop,
    rng: &mut Rng,
    what: &str,
    mut read: impl FnMut() -> Option<u32>,
) {
    for round in 0..ROUNDS {
        // Let the loop see an overflow that changes nothing, with nothing after it.
        renew(node, rng.usize(..20));
        event_loop.settle(what, || _ = read());
        let writer = rng.fork();
        thread::scope(|scope| {
            scope.spawn(|| write_round(node, writer, round));
            event_loop.run(what, || read() == Some(round));
        });
        event_loop.settle(what, || _ = read());
    }
}

#[test]
fn watch_wakes_an_edge_triggered_loop_after_an_overflow_that_changes_nothing() {
    let _others = with_others();
    let node = node_with_queues_of(8);
    renew(&node, 1);
    let watch = node.watch("k/").pollable().unwrap();
    let event_loop = EventLoop::new(&watch, EDGE);
    let drain = || while watch.try_recv().is_ok() {};
    event_loop.settle("at first", drain);
    renew(&node, 20);
    event_loop.settle("after the overflow", drain);

    node.set("k/new", &1).unwrap();
    assert!(event_loop.wakes_within(Duration::ZERO));
    assert!(matches!(watch.try_recv(), Ok(Change::Added(entry)) if &*entry.key == "k/new"));
}

#[test]
fn watch_delivers_every_change_and_its_end() {
    for_each_seed(|rng, trigger, what| {
        let node = node_with_queues_of(rng.usize(1..10));
        let watch = node.watch("k/").pollable().unwrap();
        let event_loop = EventLoop::new(&watch, trigger);
        let mut reader = rng.fork();
        let mut view = BTreeMap::new();
        follow_rounds(&node, &event_loop, rng, what, || {
            for change in drain!(watch, reader) {
                match change {
                    Change::Added(it) | Change::Updated(it) => view.insert(it.key, it.value),
                    Change::Removed(it) => view.remove(&it.key),
                };
            }
            view.get("k/round").map(|round| round.decode().unwrap())
        });
        let found = node.find("k/").into_iter().map(|entry| (entry.key, entry.value));
        assert_eq!(view, found.collect(), "{what}");

        renew(&node, 20);
        node.stop();
        event_loop.run(what, || {
            drain!(watch, reader);
            watch.try_recv() == Err(TryRecvError::Disconnected)
        });
    });
}

#[test]
fn subscription_delivers_the_latest_event_and_its_end() {
    for_each_seed(|rng, trigger, what| {
        let node = node_with_queues_of(rng.usize(1..10));
        let filter = EventFilter::all().key_prefix("k/");
        let events =
            if rng.bool() { node.subscribe_with_state(filter) } else { node.subscribe_to(filter) };
        let events = events.pollable().unwrap();
        let event_loop = EventLoop::new(&events, trigger);
        let mut reader = rng.fork();
        let mut round = None;
        follow_rounds(&node, &event_loop, rng, what, || {
            for event in drain!(events, reader) {
                if let Event::Update { key, value, .. } = event
                    && &*key == "k/round"
                {
                    round = round.max(Some(value.decode().unwrap()));
                }
            }
            round
        });

        node.stop();
        event_loop.run(what, || {
            drain!(events, reader);
            events.try_recv() == Err(TryRecvError::Disconnected)
        });
    });
}

#[cfg(feature = "service")]
#[test]
fn task_delivers_its_result() {
    for_each_seed(|rng, trigger, what| {
        let work = Duration::from_micros(rng.u64(..500));
        let task = Task::start(move || thread::sleep(work)).unwrap();
        assert_eq!(task.as_raw_fd(), task.as_fd().as_raw_fd());
        assert!(EventLoop::new(&task, trigger).wakes_within(LONG), "{what}");
        assert_eq!(task.recv_timeout(Duration::ZERO), Ok(()), "{what}");
        assert_eq!(task.recv_timeout(Duration::ZERO), Err(RecvTimeoutError::Disconnected));
    });
}

#[cfg(feature = "service")]
#[test]
fn inbox_delivers_every_call_and_its_end() {
    use grapevine::service::Service;

    for_each_seed(|rng, trigger, what| {
        let service = Service::builder().start().unwrap();
        let inbox = service.inbox(rng.usize(1..4)).pollable().unwrap();
        inbox.add("cmd:echo", None).unwrap();
        let event_loop = EventLoop::new(&inbox, trigger);
        let answer_all = || loop {
            match inbox.recv_timeout(Duration::ZERO) {
                Ok(call) => _ = inbox.answer(call.context.id(), Ok(call.message)),
                Err(error) => return error,
            }
        };
        event_loop.settle(what, || _ = answer_all());

        let make_calls = |mut rng: Rng| {
            for _ in 0..ROUNDS {
                // Some calls expire before they are read, which empties the queue from outside.
                let is_impatient = rng.bool();
                let timeout = if is_impatient { Duration::from_micros(50) } else { LONG };
                let outcome = service.call("cmd:echo").timeout(timeout).send::<serde_json::Value>();
                if let Err(error) = outcome {
                    assert!(is_impatient || error.code() == "overloaded", "{what}: {error}");
                }
            }
        };
        let callers = [rng.fork(), rng.fork(), rng.fork()];
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::scope(|scope| {
                    for rng in callers {
                        scope.spawn(|| make_calls(rng));
                    }
                });
                service.close();
            });
            event_loop.run(what, || answer_all() == RecvTimeoutError::Disconnected);
        });
    });
}

#[cfg(feature = "service")]
#[test]
fn service_events_deliver_every_offer_and_their_end() {
    use grapevine::service::{Service, ServiceEvent};

    let _others = with_others();
    for trigger in [EDGE, LEVEL] {
        let provider = Service::builder().listen("127.0.0.1:0").start().unwrap();
        let observer = Service::builder().start().unwrap();
        observer.node().join_seeds([provider.node().peer()], LONG).unwrap();
        let events = observer.subscribe().pollable().unwrap();
        let event_loop = EventLoop::new(&events, trigger);
        let mut reader = Rng::with_seed(0);
        for count in 1..=5 {
            provider.add(format!("cmd:{count}"), |message: serde_json::Value| Ok(message)).unwrap();
            let is_latest = |event: &ServiceEvent| {
                matches!(event, ServiceEvent::Offered(info) | ServiceEvent::Changed(info)
                    if info.patterns.len() == count)
            };
            event_loop.run("an offer", || drain!(events, reader).iter().any(is_latest));
            event_loop.settle("after an offer", || _ = drain!(events, reader));
        }

        observer.close();
        event_loop.run("the end", || {
            drain!(events, reader);
            matches!(events.try_recv(), Err(TryRecvError::Disconnected))
        });
    }
}

#[cfg(feature = "service")]
#[test]
fn log_delivers_the_latest_line_and_its_end() {
    use grapevine::host::take_log;

    // The log belongs to the whole process.
    let _alone = crate::PROCESS.write();
    for trigger in [EDGE, LEVEL] {
        let lines = take_log(log::LevelFilter::Error).pollable().unwrap();
        let event_loop = EventLoop::new(&lines, trigger);
        let mut rng = Rng::with_seed(0);
        for _ in 0..ROUNDS {
            let count = rng.usize(..3_000);
            thread::scope(|scope| {
                scope.spawn(|| {
                    for _ in 0..count {
                        log::error!("filler");
                    }
                    log::error!("last");
                });
                event_loop.run("a line", || drain!(lines, rng).iter().any(|it| it.text == "last"));
            });
            event_loop.settle("after a line", || _ = drain!(lines, rng));
        }

        take_log(log::LevelFilter::Off);
        event_loop.run("the end", || matches!(lines.try_recv(), Err(TryRecvError::Disconnected)));
    }
}

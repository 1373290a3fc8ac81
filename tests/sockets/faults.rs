//! Transports that fail, and threads that panic.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use grapevine_cluster::transport::{Transport, UdpTransport};
use grapevine_cluster::{
    Builder, Config, Error, Event, EventFilter, MemberFilter, Node, SetOptions,
};
use parking_lot::Mutex;

use crate::common::{ms, secs};
use crate::{LONG, all_alive, arrives, join, until, with_others};

/// A UDP transport that can fail.
struct Faulty {
    udp: UdpTransport,
    /// The errors that `receive` returns, one after each datagram or all in a row.
    errors: Mutex<VecDeque<io::ErrorKind>>,
    error_is_due: AtomicBool,
    errors_in_a_row: AtomicBool,
    refuse_to_send: AtomicBool,
    lost_interruptions: AtomicU32,
    panic_in: Mutex<Option<&'static str>>,
}

impl Faulty {
    fn new(errors: &[io::ErrorKind]) -> Arc<Faulty> {
        Arc::new(Faulty {
            udp: UdpTransport::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap(),
            errors: Mutex::new(errors.iter().copied().collect()),
            error_is_due: AtomicBool::new(true),
            errors_in_a_row: AtomicBool::new(false),
            refuse_to_send: AtomicBool::new(false),
            lost_interruptions: AtomicU32::new(0),
            panic_in: Mutex::new(None),
        })
    }

    fn start(self: &Arc<Self>, seeds: Vec<String>) -> Node {
        let mut config = Config::default();
        config.interval = ms(100);
        config.seeds = seeds;
        #[cfg(feature = "encryption")]
        {
            config.keyring = crate::keyring();
        }
        Builder::from(config).transport(self.clone()).start().unwrap()
    }

    fn maybe_panic(&self) {
        let mut panic_in = self.panic_in.lock();
        if panic_in.is_some() && *panic_in == thread::current().name() {
            *panic_in = None;
            drop(panic_in);
            panic!("requested by the test");
        }
    }
}

impl Transport for Faulty {
    fn has_fixed_port(&self) -> bool {
        false
    }

    fn local_addr(&self) -> SocketAddr {
        self.udp.local_addr()
    }

    fn can_reach(&self, to: SocketAddr) -> bool {
        self.udp.can_reach(to)
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.maybe_panic();
        if self.refuse_to_send.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        self.udp.send(to, datagram)
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        self.maybe_panic();
        // After a datagram, an error counts as the first one, so the backoff is short.
        if (self.error_is_due.swap(false, Ordering::SeqCst)
            || self.errors_in_a_row.load(Ordering::SeqCst))
            && let Some(kind) = self.errors.lock().pop_front()
        {
            return Err(kind.into());
        }
        let received = self.udp.receive(buffer);
        if matches!(received, Ok(Some(_))) {
            self.error_is_due.store(true, Ordering::SeqCst);
        }
        received
    }

    fn interrupt(&self) {
        // An interruption is a datagram too.
        if self.refuse_to_send.load(Ordering::SeqCst) {
            self.lost_interruptions.fetch_add(1, Ordering::SeqCst);
        } else {
            self.udp.interrupt();
        }
    }
}

/// No kind of receive error may end the receiver thread.
#[test]
fn receive_errors_of_every_kind_are_counted_and_survived() {
    use io::ErrorKind::*;
    let _others = with_others();
    let kinds = [
        NotFound,
        PermissionDenied,
        ConnectionRefused,
        ConnectionReset,
        HostUnreachable,
        NetworkUnreachable,
        ConnectionAborted,
        NotConnected,
        AddrInUse,
        AddrNotAvailable,
        NetworkDown,
        BrokenPipe,
        AlreadyExists,
        WouldBlock,
        NotADirectory,
        IsADirectory,
        DirectoryNotEmpty,
        ReadOnlyFilesystem,
        StaleNetworkFileHandle,
        InvalidInput,
        InvalidData,
        TimedOut,
        WriteZero,
        StorageFull,
        NotSeekable,
        QuotaExceeded,
        FileTooLarge,
        ResourceBusy,
        ExecutableFileBusy,
        Deadlock,
        TooManyLinks,
        ArgumentListTooLong,
        Interrupted,
        Unsupported,
        UnexpectedEof,
        OutOfMemory,
        Other,
    ];
    let faulty = Faulty::new(&kinds);
    let node = faulty.start(Vec::new());
    let other = join(&node);
    until("all errors are counted", || node.stats().receive_errors == kinds.len() as u64);
    node.ensure_running().unwrap();
    other.set("after", "all").unwrap();
    arrives(&node, &other, "after", "\"all\"");
}

/// Windows reports an error for each datagram that a router drops. A backoff after each of these
/// would last for three minutes.
#[test]
fn errors_about_single_peers_do_not_delay_the_receiver() {
    let _others = with_others();
    let faulty = Faulty::new(&[io::ErrorKind::Other; 200]);
    faulty.errors_in_a_row.store(true, Ordering::SeqCst);
    let node = faulty.start(Vec::new());
    all_alive(&[&node, &join(&node)]);
}

/// The backoff is 1, 2, 4 … ms, so that a broken socket does not use a whole core.
#[test]
fn errors_in_a_row_are_backed_off_from() {
    let _others = with_others();
    let faulty = Faulty::new(&[io::ErrorKind::Other; 8 * 256]);
    faulty.errors_in_a_row.store(true, Ordering::SeqCst);
    let started = Instant::now();
    let node = faulty.start(Vec::new());
    until("all errors are counted", || node.stats().receive_errors == 8 * 256);
    assert!(started.elapsed() >= ms(127), "{:?}", started.elapsed());
    all_alive(&[&node, &join(&node)]);
}

#[test]
fn send_errors_are_counted_and_survived() {
    let _others = with_others();
    let faulty = Faulty::new(&[]);
    let node = faulty.start(Vec::new());
    let other = join(&node);
    all_alive(&[&node, &other]);
    faulty.refuse_to_send.store(true, Ordering::SeqCst);
    until("send errors are counted", || node.stats().send_errors > 3);
    faulty.refuse_to_send.store(false, Ordering::SeqCst);
    node.set("after", "all").unwrap();
    arrives(&other, &node, "after", "\"all\"");
}

/// A socket whose IPv6 address was removed cannot interrupt itself. The detector then waits a
/// second each time that it asks the receiver to drain the socket.
#[test]
fn node_that_loses_its_address_reports_its_peers() {
    let _others = with_others();
    let faulty = Faulty::new(&[]);
    let node = faulty.start(Vec::new());
    let others = [join(&node), join(&node), join(&node)];
    all_alive(&[&node, &others[0], &others[1], &others[2]]);
    faulty.refuse_to_send.store(true, Ordering::SeqCst);
    drop(others);
    assert!(
        node.wait_until(LONG, |node| node.members(MemberFilter::alive().without_self()).is_empty())
    );
    let waits = faulty.lost_interruptions.load(Ordering::SeqCst);
    assert!(waits <= 10, "the detector has waited {waits} times");
}

#[test]
fn a_panic_in_a_thread_stops_the_node_and_is_reported() {
    let _others = with_others();
    for name in ["grapevine-receiver", "grapevine-gossip", "grapevine-detector"] {
        let faulty = Faulty::new(&[]);
        let node = faulty.start(Vec::new());
        let other = join(&node);
        all_alive(&[&node, &other]);
        let events = node.subscribe(EventFilter::all().kinds([]));
        let waiter = node.clone();
        let waiting = thread::spawn(move || waiter.wait_until(Duration::MAX, |_| false));
        *faulty.panic_in.lock() = Some(name);
        // The detector expires this key and sends the change immediately, unless rumors of earlier
        // changes are still being sent (100 ms).
        let deadline = Instant::now() + LONG;
        let stopped = loop {
            let _ = node.set_with("brief", "x", SetOptions::new().ttl(ms(200)));
            match events.recv_timeout(ms(300)).ok() {
                Some(event) => break event,
                None => assert!(Instant::now() < deadline, "{name} has not panicked"),
            }
        };
        assert!(matches!(stopped, Event::Stopped { panicked, .. } if panicked == Some(name)));
        let running = node.ensure_running();
        assert!(matches!(running, Err(Error::ThreadPanicked { thread, .. }) if thread == name));
        assert!(matches!(node.set("a", 1), Err(Error::ThreadPanicked { .. })));
        assert!(matches!(node.leave(LONG), Err(Error::ThreadPanicked { .. })));
        assert_eq!(Arc::strong_count(&faulty), 1, "a failed leave frees the port too");
        assert!(!waiting.join().unwrap());
        let started = Instant::now();
        drop(node);
        assert!(started.elapsed() < secs(10));
    }
}

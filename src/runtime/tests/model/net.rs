//! An in-memory network, and nodes that use it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::config::{Config, Limits};
use crate::error::Error;
use crate::event::{EventFilter, EventKind};
use crate::node::MemberFilter;
use crate::node::Node;
use crate::runtime::subscription::Subscription;
use crate::runtime::tests::model::secs;
use crate::runtime::transport::Transport;
use crate::sync::{self, Condvar, Mutex, thread};

/// The bytes and the sender.
type Datagram = (Vec<u8>, SocketAddr);
type Sockets = Arc<UnscheduledMutex<BTreeMap<SocketAddr, Weak<Socket>>>>;

/// The sockets by their addresses.
#[derive(Clone, Default)]
pub(super) struct Net {
    sockets: Sockets,
}

/// A socket: a queue of datagrams, and of interruptions as `None`.
pub(super) struct Socket {
    addr: SocketAddr,
    queue: Mutex<VecDeque<Option<Datagram>>>,
    arrived: Condvar,
    net: Sockets,
    /// The names of threads that panic when they next send or receive.
    pub(super) panics: UnscheduledMutex<Vec<&'static str>>,
    pub(super) receive_errors: UnscheduledMutex<Vec<io::ErrorKind>>,
    /// Called once, by the next thread of the node that sends.
    pub(super) when_sending: UnscheduledMutex<Option<Box<dyn FnOnce() + Send>>>,
}

/// A mutex that shuttle does not schedule, for the test's own data. It is locked only for a moment.
type UnscheduledMutex<T> = std::sync::Mutex<T>;

fn lock<T>(mutex: &UnscheduledMutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

impl Net {
    pub(super) fn bind(&self, port: u16) -> Arc<Socket> {
        let addr = SocketAddr::from(([127, 0, 0, 1], port));
        let socket = Arc::new(Socket {
            addr,
            queue: Mutex::default(),
            arrived: Condvar::new(),
            net: self.sockets.clone(),
            panics: UnscheduledMutex::default(),
            receive_errors: UnscheduledMutex::default(),
            when_sending: UnscheduledMutex::default(),
        });
        lock(&self.sockets).insert(addr, Arc::downgrade(&socket));
        socket
    }
}

impl Socket {
    pub(super) fn arrive(&self, datagram: &[u8], from: SocketAddr) {
        self.push(Some((datagram.to_vec(), from)));
    }

    fn push(&self, item: Option<Datagram>) {
        self.queue.lock().push_back(item);
        self.arrived.notify_one();
    }

    fn maybe_panic(&self) {
        let name = thread::current().name().map(str::to_owned);
        let place = lock(&self.panics).iter().position(|other| Some(*other) == name.as_deref());
        if let Some(place) = place {
            lock(&self.panics).remove(place);
            // With `panic!`, shuttle would report a failure.
            resume_unwind(Box::new("deliberate panic of this test"));
        }
    }
}

impl Transport for Socket {
    fn has_fixed_port(&self) -> bool {
        false
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn can_reach(&self, to: SocketAddr) -> bool {
        to.is_ipv4()
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.maybe_panic();
        let call = thread::current().name().and_then(|_| lock(&self.when_sending).take());
        if let Some(call) = call {
            call();
        }
        let socket = lock(&self.net).get(&to).and_then(Weak::upgrade);
        if let Some(socket) = socket {
            socket.arrive(datagram, self.addr);
        }
        Ok(())
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        self.maybe_panic();
        let error = lock(&self.receive_errors).pop();
        if let Some(error) = error {
            return Err(error.into());
        }
        let deadline = sync::now() + secs(1);
        let mut queue = self.queue.lock();
        loop {
            match queue.pop_front() {
                Some(Some((datagram, from))) => {
                    let len = datagram.len().min(buffer.len());
                    buffer[..len].copy_from_slice(&datagram[..len]);
                    return Ok(Some((len, from)));
                }
                Some(None) => return Ok(None),
                None if self.arrived.wait_until(&mut queue, deadline).timed_out() => {
                    return Ok(None);
                }
                None => {}
            }
        }
    }

    fn interrupt(&self) {
        self.maybe_panic();
        self.push(None);
    }
}

pub(super) fn settings() -> Config {
    Config {
        interval: secs(1),
        limits: Limits { events: 2, ..Limits::default() },
        ..Config::default()
    }
}

pub(super) fn start_with(socket: &Arc<Socket>, config: Config) -> Result<Node, Error> {
    Node::start(config, socket.clone(), Some(crate::runtime::saver::open), |_| Ok(()))
        .map(|(node, ())| node)
}

/// Starts a single node, with a subscription to its map changes. A hasty clock also causes `Paused`
/// events, which are left out.
pub(super) fn alone() -> (Node, Subscription, Arc<Socket>) {
    let socket = Net::default().bind(1);
    let kinds = [EventKind::Update, EventKind::Delete, EventKind::Expire];
    let subscribe = |node: &Node| Ok(node.subscribe(EventFilter::all().kinds(kinds)));
    let (node, events) = Node::start(settings(), socket.clone(), None, subscribe).unwrap();
    (node, events, socket)
}

/// Starts two nodes, and waits until the first sees the second. Also returns the first socket.
pub(super) fn pair() -> (Node, Node, Arc<Socket>) {
    let net = Net::default();
    let (socket, other) = (net.bind(1), net.bind(2));
    let other = start_with(&other, settings()).unwrap();
    let seeds = vec![other.addr().to_string()];
    let node = start_with(&socket, Config { seeds, ..settings() }).unwrap();
    assert!(node.wait_until(Duration::MAX, |node| node.members(&MemberFilter::alive()).len() == 2));
    (node, other, socket)
}

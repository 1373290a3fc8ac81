//! An in-process network for tests that run in real time.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use crate::runtime::transport::Transport;
use crate::sync::{AtomicBool, AtomicU64, Ordering};

/// The maximum number of datagrams queued for one node. As with a socket, any more are dropped.
const INBOX_DATAGRAMS: usize = 4_096;
/// How long [`Transport::receive`] blocks without a datagram.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// An in-process network for testing your application without sockets.
///
/// Its nodes run on their usual threads and in real time, so they work with code that has threads
/// and timers of its own. If yours doesn't, the simulator (the `sim` feature) is faster and
/// deterministic. Datagrams arrive immediately and in order. Clones refer to the same network.
///
/// ```
/// use grapevine_cluster::Node;
/// use grapevine_cluster::transport::MemoryNetwork;
/// use std::time::Duration;
///
/// let network = MemoryNetwork::new();
/// let first = Node::builder().transport(network.bind_any()?).start()?;
/// let second = Node::builder().transport(network.bind_any()?).seed(first.addr()).start()?;
/// second.wait_joined(Duration::from_secs(10))?;
///
/// network.cut(first.local_addr(), second.local_addr());
/// assert!(second.ping(first.addr(), Duration::from_millis(50)).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork(Arc<Mutex<Network>>);

#[derive(Debug, Default)]
struct Network {
    inboxes: HashMap<SocketAddr, Arc<Inbox>>,
    /// The `(sender, receiver)` pairs whose datagrams are dropped.
    cuts: HashSet<(SocketAddr, SocketAddr)>,
    last_port: u16,
}

#[derive(Debug)]
struct Inbox {
    /// `None` only wakes the receiver.
    sender: Sender<Option<Datagram>>,
    dropped: AtomicU64,
}

struct Datagram {
    from: SocketAddr,
    bytes: Vec<u8>,
}

impl MemoryNetwork {
    /// Creates a network without any nodes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a transport on the next free port of 10.0.0.1.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::AddrInUse`] if all ports are taken.
    pub fn bind_any(&self) -> io::Result<Arc<dyn Transport>> {
        self.bind(SocketAddr::from((Ipv4Addr::new(10, 0, 0, 1), 0)))
    }

    /// Creates a transport bound to `addr`, for example to restart a node at its old address.
    ///
    /// Port 0 picks the next free port. The address is released once the transport and every handle
    /// to its node have been dropped.
    ///
    /// As on a real network, nodes on loopback addresses can only form a cluster with each other.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::AddrInUse`] if the address is taken, or
    /// [`io::ErrorKind::AddrNotAvailable`] for an unspecified address such as `0.0.0.0`.
    pub fn bind(&self, mut addr: SocketAddr) -> io::Result<Arc<dyn Transport>> {
        if addr.ip().is_unspecified() {
            let problem = format!("{addr} is unspecified; bind an address like 10.0.0.1:9000");
            return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, problem));
        }
        addr.set_ip(addr.ip().to_canonical());
        let mut network = self.0.lock();
        let has_fixed_port = addr.port() != 0;
        if !has_fixed_port {
            addr = network.next_free_port(addr).ok_or(io::ErrorKind::AddrInUse)?;
        }
        if network.inboxes.contains_key(&addr) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, receiver) = bounded(INBOX_DATAGRAMS);
        let inbox = Arc::new(Inbox { sender, dropped: AtomicU64::new(0) });
        network.inboxes.insert(addr, inbox.clone());
        let is_interrupted = AtomicBool::new(false);
        Ok(Arc::new(Endpoint {
            network: self.clone(),
            addr,
            has_fixed_port,
            inbox,
            receiver,
            is_interrupted,
        }))
    }

    /// Drops all datagrams between two addresses, in both directions, until you call
    /// [`heal`](MemoryNetwork::heal).
    pub fn cut(&self, one: SocketAddr, other: SocketAddr) {
        self.0.lock().cuts.extend([(one, other), (other, one)]);
    }

    /// Restores every link that was cut.
    pub fn heal(&self) {
        self.0.lock().cuts.clear();
    }
}

impl Network {
    /// Cycles through the ports so that a new node is not mistaken for a restart of one that just
    /// stopped.
    fn next_free_port(&mut self, mut addr: SocketAddr) -> Option<SocketAddr> {
        for _ in 0..u16::MAX {
            self.last_port = self.last_port.checked_add(1).unwrap_or(1);
            addr.set_port(self.last_port);
            if !self.inboxes.contains_key(&addr) {
                return Some(addr);
            }
        }
        None
    }
}

struct Endpoint {
    network: MemoryNetwork,
    addr: SocketAddr,
    has_fixed_port: bool,
    inbox: Arc<Inbox>,
    receiver: Receiver<Option<Datagram>>,
    /// Set by an interrupt that found the inbox full.
    is_interrupted: AtomicBool,
}

impl Transport for Endpoint {
    fn is_on_network(&self) -> bool {
        false
    }

    fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    fn has_fixed_port(&self) -> bool {
        self.has_fixed_port
    }

    fn can_reach(&self, _: SocketAddr) -> bool {
        true
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        let network = self.network.0.lock();
        if let Some(inbox) = network.inboxes.get(&to)
            && !network.cuts.contains(&(self.addr, to))
        {
            let datagram = Datagram { from: self.addr, bytes: datagram.to_vec() };
            if inbox.sender.try_send(Some(datagram)).is_err() {
                inbox.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        if self.receiver.is_empty() && self.is_interrupted.swap(false, Ordering::SeqCst) {
            return Ok(None);
        }
        let Ok(Some(Datagram { from, bytes })) = self.receiver.recv_timeout(RECEIVE_TIMEOUT) else {
            return Ok(None);
        };
        let len = bytes.len().min(buffer.len());
        buffer[..len].copy_from_slice(&bytes[..len]);
        Ok(Some((len, from)))
    }

    fn interrupt(&self) {
        if self.inbox.sender.try_send(None).is_err() {
            self.is_interrupted.store(true, Ordering::SeqCst);
        }
    }

    fn dropped(&self) -> Option<u64> {
        Some(self.inbox.dropped.load(Ordering::Relaxed))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.network.0.lock().inboxes.remove(&self.addr);
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn address_is_free_again_after_its_transport_is_dropped() {
        let network = MemoryNetwork::new();
        let first = network.bind_any().unwrap();
        let addr = first.local_addr();
        assert_eq!(network.bind(addr).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        assert_ne!(network.bind_any().unwrap().local_addr(), addr);
        assert_eq!(network.bind(addr).unwrap().local_addr(), addr);
    }

    #[test]
    fn full_inbox_drops_datagrams_and_counts_them() {
        let transport = MemoryNetwork::new().bind_any().unwrap();
        for _ in 0..INBOX_DATAGRAMS + 3 {
            transport.send(transport.local_addr(), b"datagram").unwrap();
        }
        transport.interrupt();
        let received = std::iter::from_fn(|| transport.receive(&mut [0; 4]).unwrap());
        assert_eq!(received.count(), INBOX_DATAGRAMS);
        assert_eq!(transport.dropped(), Some(3));
    }
}

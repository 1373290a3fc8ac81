//! The transport of datagrams: UDP, a [`MemoryNetwork`] for tests, or your own
//! implementation of [`Transport`].
//!
//! A node sends datagrams of up to [`Config::max_datagram`](crate::config::Config::max_datagram)
//! bytes. They may be lost, duplicated or reordered.

mod memory;
mod udp;

use std::io;
use std::net::{IpAddr, SocketAddr};

pub use memory::MemoryNetwork;
pub use udp::UdpTransport;

/// Sends and receives datagrams. [`Builder::transport`](crate::node::builder::Builder::transport)
/// uses it.
///
/// Several threads call the methods at the same time.
pub trait Transport: Send + Sync + 'static {
    /// Returns the address that the transport is bound to.
    fn local_addr(&self) -> SocketAddr;

    /// Returns whether this transport can send to `addr`. A UDP socket for IPv4 only cannot send to
    /// IPv6 addresses, for example.
    fn can_reach(&self, addr: SocketAddr) -> bool;

    /// Sends a datagram without blocking. If that is not possible, drop the datagram or return an
    /// error.
    ///
    /// # Errors
    /// The node counts errors in [`Stats::send_errors`](crate::stats::Stats), and continues.
    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()>;

    /// Tells the transport which address the node advertises, so that it can send from there. The
    /// default does nothing.
    ///
    /// The node calls this at its start, and again if it chooses another address before it has
    /// joined. This call must neither block nor call the node.
    fn set_source(&self, _ip: IpAddr) {}

    /// Waits for a datagram, writes it to `buffer`, and returns its length and sender. A datagram
    /// that is longer than `buffer` is truncated.
    ///
    /// Returns `None` if nothing arrived for about a second, and after [`Transport::interrupt`].
    ///
    /// # Errors
    /// The node counts errors in [`Stats::receive_errors`](crate::stats::Stats), and calls this
    /// again.
    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>>;

    /// Makes [`Transport::receive`] return `None` as soon as it has returned all datagrams that
    /// have already arrived. This call must not block.
    fn interrupt(&self);

    /// Returns the number of datagrams that were dropped because the receive buffer was full.
    /// `None` if that is unknown.
    fn dropped(&self) -> Option<u64> {
        None
    }
}

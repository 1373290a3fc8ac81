//! Sends datagrams with Linux's control messages; see cmsg(3).

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{MsgHdr, SockRef};

const IPPROTO_IP: i32 = 0;
const IP_PKTINFO: i32 = 8;
const IPPROTO_IPV6: i32 = 41;
const IPV6_PKTINFO: i32 = 50;
const IPPROTO_UDP: i32 = 17;
const UDP_SEGMENT: i32 = 103;
/// A control message header consists of a word-sized length, a level and a type.
const WORD: usize = size_of::<usize>();
const HEAD: usize = WORD + 8;

/// Has room for a source address and a segment size.
pub(super) struct Control {
    bytes: [u8; 2 * HEAD + 32],
    len: usize,
}

impl Control {
    /// With a `source`, datagrams are sent from that address; see ip(7) and ipv6(7).
    pub(super) fn new(source: Option<IpAddr>) -> Control {
        let mut control = Control { bytes: [0; 2 * HEAD + 32], len: 0 };
        match source {
            // `in_pktinfo`: an interface, the source address and the destination address.
            Some(IpAddr::V4(ip)) => {
                control.add(IPPROTO_IP, IP_PKTINFO, 12)[4..8].copy_from_slice(&ip.octets());
            }
            // `in6_pktinfo`: the source address and an interface.
            Some(IpAddr::V6(ip)) => {
                control.add(IPPROTO_IPV6, IPV6_PKTINFO, 20)[..16].copy_from_slice(&ip.octets());
            }
            None => {}
        }
        control
    }

    /// Makes the kernel cut the data into datagrams of this size; see udp(7).
    pub(super) fn with_segments(mut self, size: u16) -> Control {
        self.add(IPPROTO_UDP, UDP_SEGMENT, 2).copy_from_slice(&size.to_ne_bytes());
        self
    }

    /// Returns whether the kernel knows [`Control::with_segments`]. One that doesn't would ignore
    /// it, and send a run as one huge datagram.
    ///
    /// Reading the socket option would take `unsafe`, so this checks that a malformed size is
    /// refused. If it isn't, the socket gets an empty datagram at its `own` address.
    pub(super) fn can_segment(socket: &UdpSocket, own: SocketAddr) -> bool {
        let mut control = Control::new(None);
        control.add(IPPROTO_UDP, UDP_SEGMENT, 1);
        control.send(socket, own, &[]).is_err_and(|it| it.kind() == io::ErrorKind::InvalidInput)
    }

    pub(super) fn send(
        &self,
        socket: &UdpSocket,
        to: SocketAddr,
        data: &[u8],
    ) -> io::Result<usize> {
        let to = to.into();
        let buffers = [io::IoSlice::new(data)];
        let message = MsgHdr::new().with_addr(&to).with_buffers(&buffers);
        SockRef::from(socket).sendmsg(&message.with_control(&self.bytes[..self.len]), 0)
    }

    /// Appends a message, and returns its content, which is zero.
    fn add(&mut self, level: i32, kind: i32, content_bytes: usize) -> &mut [u8] {
        let len = HEAD + content_bytes;
        let (head, content) = self.bytes[self.len..][..len].split_at_mut(HEAD);
        head[..WORD].copy_from_slice(&len.to_ne_bytes());
        head[WORD..WORD + 4].copy_from_slice(&level.to_ne_bytes());
        head[WORD + 4..].copy_from_slice(&kind.to_ne_bytes());
        self.len += len.next_multiple_of(WORD);
        content
    }
}

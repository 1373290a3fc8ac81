//! Counts the datagrams that Linux has dropped before a socket could receive them.

use std::fs;
use std::io::Read;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{Domain, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_UDP: u8 = 17;
const INET_DIAG_SKMEMINFO: u16 = 7;
const SK_MEMINFO_DROPS: usize = 8;

const REQUEST_BYTES: usize = 72;
/// Offsets in a response: the last field of `inet_diag_msg`, and the attributes after it.
const INODE_OFFSET: usize = 84;
const ATTRIBUTES_OFFSET: usize = 88;

/// Identifies a socket in the kernel's statistics.
#[derive(Debug)]
pub(super) struct DropCounter {
    local: SocketAddr,
    inode: u64,
}

impl DropCounter {
    /// Returns `None` on other systems than Linux.
    pub(super) fn new(socket: &UdpSocket) -> Option<DropCounter> {
        Some(DropCounter { local: socket.local_addr().ok()?, inode: inode(socket)? })
    }

    pub(super) fn count(&self) -> Option<u64> {
        self.query().or_else(|| self.search_socket_table())
    }

    /// Asks the kernel about this one socket; see sock_diag(7).
    fn query(&self) -> Option<u64> {
        let mut netlink =
            Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into())).ok()?;
        // The kernel has responded by the time that `send` returns.
        netlink.set_nonblocking(true).ok()?;
        netlink.send(&self.request()).ok()?;
        let mut buffer = [0; 512];
        let len = netlink.read(&mut buffer).ok()?;
        let response = &buffer[..len];
        let is_this_socket = u16_at(response, 4)? == SOCK_DIAG_BY_FAMILY
            && u64::from(u32_at(response, INODE_OFFSET)?) == self.inode;
        if !is_this_socket {
            return None;
        }
        // Each attribute starts with its length and its type.
        let mut offset = ATTRIBUTES_OFFSET;
        while u16_at(response, offset + 2)? != INET_DIAG_SKMEMINFO {
            offset += usize::from(u16_at(response, offset)?).max(4).next_multiple_of(4);
        }
        u32_at(response, offset + 4 + SK_MEMINFO_DROPS * 4).map(u64::from)
    }

    fn request(&self) -> [u8; REQUEST_BYTES] {
        let mut request = [0; REQUEST_BYTES];
        // `nlmsghdr`: the length, the type and the flags.
        request[..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
        request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
        // `inet_diag_req_v2`: the family, the protocol and the attributes to include.
        request[16] = i32::from(Domain::for_address(self.local)) as u8;
        request[17] = IPPROTO_UDP;
        request[18] = 1 << (INET_DIAG_SKMEMINFO - 1);
        // `inet_diag_sockid`: the destination of incoming datagrams, and no cookie.
        request[26..28].copy_from_slice(&self.local.port().to_be_bytes());
        match self.local.ip() {
            IpAddr::V4(ip) => request[44..48].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => request[44..60].copy_from_slice(&ip.octets()),
        }
        request[64..].fill(0xff);
        request
    }

    /// The fallback for kernels without `udp_diag`, and for sandboxes without netlink. It is slow
    /// on a host with many sockets.
    fn search_socket_table(&self) -> Option<u64> {
        const INODE: usize = 9;
        const DROPS: usize = 12;
        let column = |line: &str, index| line.split_whitespace().nth(index)?.parse().ok();
        let path = if self.local.is_ipv4() { "/proc/self/net/udp" } else { "/proc/self/net/udp6" };
        let table = fs::read_to_string(path).ok()?;
        column(table.lines().find(|line| column(line, INODE) == Some(self.inode))?, DROPS)
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(target_os = "linux")]
fn inode(socket: &UdpSocket) -> Option<u64> {
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::MetadataExt;
    let file = fs::File::from(OwnedFd::from(socket.try_clone().ok()?));
    file.metadata().ok().map(|metadata| metadata.ino())
}

#[cfg(not(target_os = "linux"))]
fn inode(_: &UdpSocket) -> Option<u64> {
    None
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::test_support::skip;

    #[test]
    fn query_agrees_with_the_socket_table() {
        if skip::without_proc() || skip::without_ipv6() {
            return;
        }
        // An emulator may not pass netlink through.
        let netlink = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()));
        // `ss` only knows a socket's memory if the kernel has `udp_diag`.
        let _any = UdpSocket::bind("127.0.0.1:0").unwrap();
        let listing =
            Command::new("ss").arg("-uamn").output().map(|it| it.stdout).unwrap_or_default();
        let has_udp_diag = netlink.is_ok() && String::from_utf8_lossy(&listing).contains("skmem");
        if skip::unless(has_udp_diag, "ss and udp_diag") {
            return;
        }
        for addr in ["127.0.0.1:0", "0.0.0.0:0", "[::1]:0", "[::]:0"] {
            let socket = UdpSocket::bind(addr).unwrap();
            let counter = DropCounter::new(&socket).unwrap();
            assert_eq!(counter.query(), Some(0), "{addr}");
            for _ in 0..10_000 {
                socket.send_to(&[7; 1_400], counter.local).unwrap();
            }
            let before = counter.query();
            // A line can go missing from the table while other tests close their sockets.
            let listed = (0..10).find_map(|_| counter.search_socket_table());
            assert!(Some(0) < before && before <= listed && listed <= counter.query(), "{addr}");
        }
    }
}

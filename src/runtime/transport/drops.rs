//! Counts the datagrams that Linux has dropped before a socket could receive them.

use std::fs;
use std::net::IpAddr;

use socket2::Socket;

/// Without unsafe code, a socket's count is only available from a table of all the host's sockets,
/// which is slow to read if there are many. The host's total is cheap to read, so the table is
/// consulted only after the total has changed.
#[derive(Debug)]
pub(super) struct DropCounter {
    table: &'static str,
    /// Identifies the socket in the table.
    inode: u64,
    count: u64,
    /// The host's total when `count` was read.
    host_total: u64,
}

impl DropCounter {
    /// Creates the counter for a socket that is about to be bound to `ip`. Returns `None` if the
    /// system has no such statistics.
    pub(super) fn new(socket: &Socket, ip: IpAddr) -> Option<DropCounter> {
        let table = if ip.is_ipv4() { "/proc/self/net/udp" } else { "/proc/self/net/udp6" };
        Some(DropCounter { table, inode: inode(socket)?, count: 0, host_total: host_total()? })
    }

    pub(super) fn count(&mut self) -> Option<u64> {
        self.count_at(host_total()?)
    }

    fn count_at(&mut self, host_total: u64) -> Option<u64> {
        if host_total != self.host_total {
            self.count = self.read_table()?;
            self.host_total = host_total;
        }
        Some(self.count)
    }

    fn read_table(&self) -> Option<u64> {
        const INODE: usize = 9;
        const DROPS: usize = 12;
        let table = fs::read_to_string(self.table).ok()?;
        column(table.lines().find(|line| column(line, INODE) == Some(self.inode))?, DROPS)
    }
}

/// The drops of all UDP sockets in this network namespace (`udpInErrors` in RFC 4113).
fn host_total() -> Option<u64> {
    let counter = |path: &str, prefix: &str, index| {
        let text = fs::read_to_string(path).ok()?;
        text.lines().filter(|line| line.starts_with(prefix)).find_map(|line| column(line, index))
    };
    let ipv4 = counter("/proc/self/net/snmp", "Udp:", 3)?;
    let ipv6 = counter("/proc/self/net/snmp6", "Udp6InErrors", 1).unwrap_or(0);
    Some(ipv4.wrapping_add(ipv6))
}

fn column(line: &str, index: usize) -> Option<u64> {
    line.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(unix)]
fn inode(socket: &Socket) -> Option<u64> {
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::MetadataExt;
    let file = fs::File::from(OwnedFd::from(socket.try_clone().ok()?));
    file.metadata().ok().map(|metadata| metadata.ino())
}

#[cfg(not(unix))]
fn inode(_: &Socket) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_table_is_read_only_after_the_host_has_dropped_something() {
        let mut counter = DropCounter { table: "missing", inode: 1, count: 3, host_total: 10 };
        assert_eq!(counter.count_at(10), Some(3));
        assert_eq!(counter.count_at(11), None);
    }
}

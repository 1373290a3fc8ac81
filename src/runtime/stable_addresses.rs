//! Finds the stable IPv6 address behind a temporary one (RFC 8981). The system prefers to send from
//! a temporary address, but that expires within days, and would take the node's identity with it.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

// The `IFA_F_` flags of Linux.
const TEMPORARY: u32 = 0x01;
const DUPLICATE: u32 = 0x08;
const DEPRECATED: u32 = 0x20;
const PERMANENT: u32 = 0x80;

/// This host's IPv6 addresses. Only Linux says which are temporary, so elsewhere there are none.
pub(super) struct StableAddresses(Vec<Row>);

struct Row {
    ip: Ipv6Addr,
    interface: u32,
    prefix_length: u32,
    flags: u32,
}

impl StableAddresses {
    /// Reads the addresses that a socket can use if it is bound to `bound`.
    pub(super) fn read(bound: SocketAddr) -> StableAddresses {
        // systemd's `ProcSubset=pid` hides `/proc/net`, but not this path.
        let table = bound.is_ipv6().then(|| std::fs::read_to_string("/proc/self/net/if_inet6"));
        StableAddresses::parse(&table.and_then(Result::ok).unwrap_or_default())
    }

    /// Returns the best stable address in the same subnet if `ip` is temporary, and otherwise `ip`.
    pub(super) fn for_address(&self, ip: IpAddr) -> IpAddr {
        let Some(temporary) = self.0.iter().find(|row| row.ip == ip && row.has(TEMPORARY)) else {
            return ip;
        };
        let stable = self.0.iter().filter(|row| row.is_stable() && row.is_beside(temporary));
        let best = stable.min_by_key(|row| (row.has(DEPRECATED), !row.has(PERMANENT), row.ip));
        best.map_or(ip, |row| row.ip.into())
    }

    fn parse(table: &str) -> StableAddresses {
        StableAddresses(table.lines().filter_map(Row::parse).collect())
    }
}

impl Row {
    /// A line has the address, interface, prefix length, scope and flags, all in hexadecimal.
    fn parse(line: &str) -> Option<Row> {
        let mut fields = line.split_whitespace();
        let ip = u128::from_str_radix(fields.next()?, 16).ok()?.into();
        let mut number = || u32::from_str_radix(fields.next()?, 16).ok();
        let interface = number()?;
        let prefix_length = number()?;
        let _scope = number()?;
        Some(Row { ip, interface, prefix_length, flags: number()? })
    }

    fn has(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }

    fn is_stable(&self) -> bool {
        !self.has(TEMPORARY) && !self.has(DUPLICATE)
    }

    /// Whether it is in the subnet of a temporary address, which always has a 64-bit prefix.
    fn is_beside(&self, temporary: &Row) -> bool {
        self.interface == temporary.interface
            && self.prefix_length == temporary.prefix_length
            && self.ip.segments()[..4] == temporary.ip.segments()[..4]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row lacks the first 15 bytes of its address. `fd00::ff` is temporary.
    fn replacement(rows: &[&str], ip: &str) -> String {
        let line = |row: &&str| format!("fd0000000000000000000000000000{row} eth0\n");
        let table: String = rows.iter().chain(&["ff 02 40 00 01"]).map(line).collect();
        StableAddresses::parse(&table).for_address(ip.parse().unwrap()).to_string()
    }

    #[test]
    fn temporary_address_gives_way_to_the_best_stable_one() {
        // Deprecated, automatic, and static but still tentative.
        let rows = ["05 02 40 00 a0", "06 02 40 00 00", "07 02 40 00 c0"];
        for (count, best) in [(1, "fd00::5"), (2, "fd00::6"), (3, "fd00::7")] {
            assert_eq!(replacement(&rows[..count], "fd00::ff"), best);
        }
        assert_eq!(replacement(&rows, "fd00::5"), "fd00::5");
    }

    #[test]
    fn temporary_address_stays_if_its_subnet_has_no_stable_one() {
        // Temporary, a duplicate, on another interface, and a floating address.
        let rows = ["01 02 40 00 21", "02 02 40 00 c8", "03 03 40 00 80", "04 02 80 00 80"];
        assert_eq!(replacement(&rows, "fd00::ff"), "fd00::ff");
    }
}

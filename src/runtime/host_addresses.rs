//! Checks whether an address belongs to this host.

use std::net::{IpAddr, UdpSocket};

use if_addrs::Interface;

/// Returns whether this host has the address `ip`.
///
/// Being able to bind it isn't enough, because hosts with a floating address set
/// `ip_nonlocal_bind`. But that is all there is to go by in a sandbox that can't list interfaces.
pub fn is_address_of_host(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let is_listed = |interfaces: Vec<Interface>| interfaces.iter().any(|it| it.ip() == ip);
    UdpSocket::bind((ip, 0)).is_ok()
        && (ip.is_loopback() || if_addrs::get_if_addrs().map_or(true, is_listed))
}

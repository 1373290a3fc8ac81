//! A host: a network namespace with an interface, addresses, firewall rules, and at most one node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::commands::{self, ip, nft};
use crate::node::{Dump, Figures, Inbox, Order, Setup};
use crate::process::{Process, Seen};
use crate::resolver::Resolver;

/// The port of every node. Each host has its own address, so the ports do not collide.
pub const PORT: u16 = 9_000;
/// The nft table with the faults.
const TABLE: &str = "faults";
/// The nft table that translates addresses.
const TRANSLATION: &str = "translation";

/// The address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

pub struct Host {
    pub namespace: String,
    pub ip: IpAddr,
    node: Option<Process>,
    /// `None` if the scenario uses no hostnames.
    resolver: Option<Resolver>,
    /// The events of every process that ran here.
    events: Arc<Mutex<Vec<Seen>>>,
    /// The entries that the node has set.
    pub written: BTreeMap<String, String>,
}

impl Host {
    /// Creates the namespace and connects it to the switch, which is a bridge in a namespace.
    pub fn plug_in(namespace: String, switch: &str, number: u8, family: Family) -> Host {
        let ip_address = address(family, number);
        let host = Host {
            namespace,
            ip: ip_address,
            node: None,
            resolver: None,
            events: Arc::default(),
            written: BTreeMap::new(),
        };
        let name = &host.namespace;
        ip(&format!("netns add {name}")).unwrap();
        ip(&format!("link add port{number} netns {switch} type veth peer name eth0 netns {name}"))
            .unwrap();
        ip(&format!("-n {switch} link set port{number} master bridge up")).unwrap();
        ip(&format!("-n {name} link set lo up")).unwrap();
        ip(&format!("-n {name} link set eth0 up")).unwrap();
        host.add_address(ip_address);
        host
    }

    /// The identity of the node, unless it advertises another address.
    pub fn peer(&self) -> String {
        SocketAddr::new(self.ip, PORT).to_string()
    }

    pub fn add_address(&self, address: IpAddr) {
        // Without `nodad`, IPv6 checks for duplicates, which takes a second.
        let options = if address.is_ipv4() { "" } else { "nodad" };
        let length = prefix_length(address);
        ip(&format!("-n {} addr add {address}/{length} dev eth0 {options}", self.namespace))
            .unwrap();
    }

    /// Turns on IPv6 privacy extensions, and waits until the host has a temporary address.
    pub fn add_temporary_address(&self) {
        let name = &self.namespace;
        let script = "cd /proc/sys/net/ipv6/conf/eth0; echo 2 > use_tempaddr; echo 0 > accept_dad";
        let status = Command::new("ip").args(["netns", "exec", name, "sh", "-c", script]).status();
        assert!(status.unwrap().success());
        self.remove_address(self.ip);
        ip(&format!("-n {name} addr add {}/64 dev eth0 nodad mngtmpaddr", self.ip)).unwrap();
        let start = Instant::now();
        while ip(&format!("-n {name} -6 addr show temporary -tentative")).unwrap().is_empty() {
            assert!(start.elapsed() < Duration::from_secs(30), "{name} has no temporary address");
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn remove_address(&self, address: IpAddr) {
        let length = prefix_length(address);
        ip(&format!("-n {} addr del {address}/{length} dev eth0", self.namespace)).unwrap();
    }

    /// Adds an interface with an address that no other host can reach, as Docker does.
    pub fn add_container_bridge(&self) {
        let name = &self.namespace;
        ip(&format!("-n {name} link add docker0 type bridge")).unwrap();
        ip(&format!("-n {name} addr add 172.17.0.1/16 dev docker0")).unwrap();
        ip(&format!("-n {name} link set docker0 up")).unwrap();
    }

    /// Gives the nodes that start from now on a DNS server that never answers.
    pub fn silence_dns(&mut self) {
        let script = "table inet dns {
            chain incoming {
                type filter hook input priority 0;
                udp dport 53 drop
            }
        }";
        nft(&self.namespace, script).unwrap();
        self.resolver = Some(Resolver::new());
    }

    /// Lets a hostname resolve after [`Host::silence_dns`].
    pub fn add_hostname(&self, hostname: &str, address: IpAddr) {
        self.resolver.as_ref().expect("the host has its own resolver").add(hostname, address);
    }

    pub fn set_interface(&self, state: &str) {
        ip(&format!("-n {} link set eth0 {state}", self.namespace)).unwrap();
    }

    pub fn set_mtu(&self, bytes: u32) {
        ip(&format!("-n {} link set eth0 mtu {bytes}", self.namespace)).unwrap();
    }

    /// Whether the interface carries packets. This takes a moment after it is set up.
    pub fn is_up(&self) -> bool {
        ip(&format!("-n {} -o link show eth0", self.namespace)).unwrap().contains("state UP")
    }

    pub fn start(&mut self, setup: &Setup) {
        // The previous process has to exit first, because it uses the address.
        self.kill();
        let setup = Setup { initial: self.written.clone(), ..setup.clone() };
        let resolver = self.resolver.as_ref();
        self.node = Some(Process::start(&self.namespace, resolver, &setup, self.events.clone()));
    }

    /// Kills the node, as in a crash.
    pub fn kill(&mut self) {
        self.node = None;
    }

    /// Lets the process stop its node and exit, and waits for that.
    pub fn end(&mut self) {
        self.node.take().expect("a node runs on this host").end();
    }

    pub fn signal(&self, signal: &str) {
        self.node.as_ref().expect("a node runs on this host").signal(signal);
    }

    pub fn set(&mut self, key: &str, value: &str) {
        let _: u64 = self.node().order(&Order::Set(key.to_owned(), value.to_owned()));
        self.written.insert(key.to_owned(), value.to_owned());
    }

    pub fn delete(&mut self, key: &str) {
        let deleted: Option<u64> = self.node().order(&Order::Delete(key.to_owned()));
        assert!(deleted.is_some(), "there was no {key}");
        self.written.remove(key);
    }

    /// Writes shared keys, all at once.
    pub fn import(&mut self, entries: BTreeMap<String, String>) {
        self.node().order(&Order::Import(entries))
    }

    pub fn subscribe(&mut self) {
        self.node().order(&Order::Subscribe)
    }

    pub fn publish(&mut self, count: u64) {
        self.node().order(&Order::Publish(count))
    }

    pub fn inbox(&mut self) -> Inbox {
        self.node().order(&Order::Inbox)
    }

    /// Leaves and starts again with this advertised address. Returns whether the peers confirmed
    /// that it left.
    pub fn advertise(&mut self, addr: SocketAddr) -> bool {
        self.node().order(&Order::Advertise(addr))
    }

    pub fn dump(&mut self) -> Dump {
        self.node().order(&Order::Dump)
    }

    pub fn health(&mut self) -> String {
        self.node().order(&Order::Health)
    }

    pub fn figures(&mut self) -> Figures {
        self.node().order(&Order::Figures)
    }

    pub fn events(&self) -> Vec<Seen> {
        self.events.lock().clone()
    }

    /// Replaces the firewall rules. They apply to datagrams that the node receives from other
    /// hosts, and to those that it sends. Rules can use the counters `caught` and `passed`.
    pub fn set_rules(&self, incoming: &[String], outgoing: &[String]) {
        self.remove_rules();
        let (incoming, outgoing) = (incoming.join("\n"), outgoing.join("\n"));
        let script = format!(
            "table inet {TABLE} {{
                counter caught {{ }}
                counter passed {{ }}
                counter unreachable {{ }}
                chain incoming {{
                    type filter hook input priority 0;
                    iifname lo accept
                    icmp type destination-unreachable counter name unreachable
                    icmpv6 type destination-unreachable counter name unreachable
                    udp dport != {PORT} accept
                    meta l4proto != udp accept
                    {incoming}
                    counter name passed
                }}
                chain outgoing {{
                    type filter hook output priority 0;
                    {outgoing}
                }}
            }}"
        );
        nft(&self.namespace, &script).unwrap();
    }

    /// Changes the source port of all datagrams that the node sends, like a NAT router. Replies to
    /// that port reach the node.
    pub fn translate(&self, port: u16) {
        let script = format!(
            "table inet {TRANSLATION} {{
                counter translated {{ }}
                chain leaving {{
                    type nat hook postrouting priority 100;
                    oifname eth0 udp sport {PORT} counter name translated masquerade to :{port}
                }}
            }}"
        );
        nft(&self.namespace, &script).unwrap();
    }

    /// The number of peers to which translated datagrams were sent.
    pub fn translated(&self) -> u64 {
        commands::packets(&self.namespace, TRANSLATION, "translated").unwrap()
    }

    pub fn remove_rules(&self) {
        // Deleting a missing table is an error, so add it first.
        nft(&self.namespace, &format!("add table inet {TABLE}; delete table inet {TABLE}"))
            .unwrap();
    }

    /// Returns the packets that `caught`, `passed` or `unreachable` has counted.
    pub fn packets(&self, counter: &str) -> u64 {
        commands::packets(&self.namespace, TABLE, counter).unwrap()
    }

    fn node(&mut self) -> &mut Process {
        self.node.as_mut().expect("a node runs on this host")
    }
}

/// The address of a host. Numbers without a host, up to 250, are unused addresses.
pub fn address(family: Family, number: u8) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(10, 77, 0, number).into(),
        Family::V6 => Ipv6Addr::new(0xfd00, 0x77, 0, 0, 0, 0, 0, number.into()).into(),
    }
}

/// A rule that drops and counts packets from these addresses.
pub fn drop_from(addresses: &[IpAddr]) -> String {
    format!("{} counter name caught drop", from(addresses))
}

/// The beginning of a rule for packets from these addresses, which are of one family.
pub fn from(addresses: &[IpAddr]) -> String {
    let family = if addresses[0].is_ipv4() { "ip" } else { "ip6" };
    let list: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    format!("{family} saddr {{ {} }}", list.join(", "))
}

fn prefix_length(address: IpAddr) -> u8 {
    if address.is_ipv4() { 24 } else { 64 }
}

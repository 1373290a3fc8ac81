//! Member identity and state.

use std::fmt;
use std::hash::Hasher;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use siphasher::sip::SipHasher13;
use strum::IntoStaticStr;

/// A member's advertised address and port, which identify it in the cluster.
///
/// An IPv4 address equals its IPv4-mapped IPv6 form. A `PeerAddr` serializes as a string.
///
/// ```
/// use grapevine_cluster::PeerAddr;
///
/// let peer: PeerAddr = "127.0.0.1:9000".parse()?;
/// assert_eq!(peer, "[::ffff:127.0.0.1]:9000".parse()?);
/// assert_eq!(peer.to_string(), "127.0.0.1:9000");
/// # Ok::<(), grapevine_cluster::ParsePeerAddrError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
// 18 bytes instead of 24: a node stores the identity of each peer twice.
#[repr(Rust, packed(2))]
pub struct PeerAddr {
    // Integers compare faster than byte arrays, and an idle node spends much of its time comparing
    // addresses.
    ip_high: u64,
    ip_low: u64,
    port: u16,
}

impl PeerAddr {
    /// Sorts before every member.
    pub(crate) const LOWEST: PeerAddr = PeerAddr { ip_high: 0, ip_low: 0, port: 0 };

    /// Returns the IP address. An IPv4-mapped IPv6 address is returned as IPv4.
    pub fn ip(&self) -> IpAddr {
        Ipv6Addr::from(self.ip_bits()).to_canonical()
    }

    /// Returns the gossip port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The same as `SocketAddr::from`, for chains of calls in our crates. Not public API.
    #[doc(hidden)]
    pub fn socket_addr(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), self.port)
    }

    /// Explains why this address is unusable for a member, or returns `None` if it is fine.
    pub(crate) fn unreachable_because(&self) -> Option<&'static str> {
        let ip = self.ip();
        if self.port == 0 {
            return Some("the port is 0");
        }
        if ip.is_unspecified() {
            return Some("the address is unspecified");
        }
        if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) {
            return Some("the address is multicast or broadcast");
        }
        match ip {
            IpAddr::V6(v6) if v6.is_unicast_link_local() => {
                Some("a link-local address is valid on one host only")
            }
            _ => None,
        }
    }

    /// The encoding in datagrams: 6 bytes for IPv4, 18 for IPv6.
    pub(crate) fn to_wire(self) -> PeerBytes {
        let mut bytes = [0; 18];
        bytes[..16].copy_from_slice(&self.ip_bits().to_be_bytes());
        bytes[16..].copy_from_slice(&self.port.to_be_bytes());
        PeerBytes { bytes, start: if self.is_ipv4() { 12 } else { 0 } }
    }

    /// Decodes an address. `None` for a wrong length, or an IPv4 address in the long form.
    pub(crate) fn from_wire(bytes: &[u8]) -> Option<PeerAddr> {
        if let Ok([a, b, c, d, port @ ..]) = <[u8; 6]>::try_from(bytes) {
            let addr = (Ipv4Addr::new(a, b, c, d), u16::from_be_bytes(port));
            return Some(PeerAddr::from(SocketAddr::from(addr)));
        }
        let bytes = <[u8; 18]>::try_from(bytes).ok()?;
        let (ip, port) = bytes.split_first_chunk::<16>()?;
        let addr = (Ipv6Addr::from(*ip), u16::from_be_bytes([port[0], port[1]]));
        Some(PeerAddr::from(SocketAddr::from(addr))).filter(|peer| !peer.is_ipv4())
    }

    /// The XOR of the last four bytes of two encoded addresses. `None` if earlier bytes differ.
    pub(crate) fn difference(self, other: PeerAddr) -> Option<u32> {
        let ip = u16::try_from(self.ip_bits() ^ other.ip_bits()).ok()?;
        Some(u32::from(ip) << 16 | u32::from(self.port ^ other.port))
    }

    /// Reconstructs an address from its [difference](PeerAddr::difference) to this one.
    pub(crate) fn with_difference(self, difference: u32) -> PeerAddr {
        let ip_low = self.ip_low ^ u64::from(difference >> 16);
        PeerAddr { ip_low, port: self.port ^ difference as u16, ..self }
    }

    fn ip_bits(self) -> u128 {
        u128::from(self.ip_high) << 64 | u128::from(self.ip_low)
    }

    fn is_ipv4(self) -> bool {
        self.ip_high == 0 && self.ip_low >> 32 == 0xffff
    }
}

/// An address as encoded in datagrams.
pub(crate) struct PeerBytes {
    bytes: [u8; 18],
    start: usize,
}

impl std::ops::Deref for PeerBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl From<PeerAddr> for SocketAddr {
    fn from(peer: PeerAddr) -> SocketAddr {
        peer.socket_addr()
    }
}

impl From<SocketAddr> for PeerAddr {
    fn from(addr: SocketAddr) -> PeerAddr {
        let ip = match addr.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        let ip = u128::from(ip);
        PeerAddr { ip_high: (ip >> 64) as u64, ip_low: ip as u64, port: addr.port() }
    }
}

/// The error returned when a string can't be parsed as a [`PeerAddr`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected ADDRESS:PORT, like 127.0.0.1:9001 or [::1]:9001")]
pub struct ParsePeerAddrError(());

impl FromStr for PeerAddr {
    type Err = ParsePeerAddrError;

    fn from_str(text: &str) -> Result<PeerAddr, Self::Err> {
        text.parse::<SocketAddr>().map(PeerAddr::from).map_err(|_| ParsePeerAddrError(()))
    }
}

impl fmt::Display for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket_addr().fmt(f)
    }
}

impl fmt::Debug for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket_addr().fmt(f)
    }
}

impl Serialize for PeerAddr {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PeerAddr {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<PeerAddr, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// A member's [configured name](crate::Builder::name), or its address if it doesn't have
/// one. Serializes as a string.
///
/// Methods that look up a member accept a name, an address string or a [`PeerAddr`]. You can always
/// look up a member by address, even if it has a name.
///
/// ```
/// let node = grapevine_cluster::Node::builder().name("web-1").initial("role", "web").start()?;
/// assert_eq!(node.name(), "web-1");
/// assert_eq!(node.entry("web-1", "role"), node.entry(node.addr(), "role"));
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Form);

/// Addresses aren't stored as strings, so unnamed members need no allocation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Form {
    Address(PeerAddr),
    Given(Arc<str>),
}

impl Name {
    /// The longest name in bytes, as in DNS and Kubernetes.
    const MAX_BYTES: usize = 253;

    /// Validates a configured name.
    pub(crate) fn given(text: &str) -> Result<Name, String> {
        if !(1..=Name::MAX_BYTES).contains(&text.len()) {
            Err(format!("the name is {} bytes long; use 1 to 253 bytes", text.len()))
        } else if !text.chars().all(|c| c.is_ascii_graphic() || c.is_alphanumeric()) {
            Err(format!("{text:?} contains a space or special character; use a name like web-1"))
        } else if text.parse::<PeerAddr>().is_ok() {
            Err(format!("{text} is an address, which may belong to another member; omit the name"))
        } else {
            Ok(Name(Form::Given(text.into())))
        }
    }

    /// Validates the name that a peer claims. Names decide who owns a key, so all members have to
    /// accept the same ones, whichever version of Unicode they know.
    pub(crate) fn claimed(text: &str) -> Option<Name> {
        let is_invisible = |c: char| {
            matches!(c, '\0'..=' ' | '\u{7f}'..='\u{a0}' | '\u{2000}'..='\u{206f}')
                || matches!(c, '\u{ad}' | '\u{61c}' | '\u{1680}' | '\u{3000}' | '\u{feff}')
        };
        let is_valid = (1..=Name::MAX_BYTES).contains(&text.len())
            && !text.chars().any(is_invisible)
            && text.parse::<PeerAddr>().is_err();
        is_valid.then(|| Name(Form::Given(text.into())))
    }

    /// Whether a name from the network is safe to show. This accepts more than [`Name::given`],
    /// whose idea of a letter depends on the version of Unicode.
    pub(crate) fn is_printable(text: &str) -> bool {
        text.len() <= Name::MAX_BYTES && !text.chars().any(char::is_control)
    }

    /// Returns the address if this name is one, or `None` for a configured name.
    pub fn as_addr(&self) -> Option<PeerAddr> {
        if let Form::Address(peer) = self.0 { Some(peer) } else { None }
    }

    /// Returns the configured name, or `None` for an address.
    pub(crate) fn as_given(&self) -> Option<&str> {
        if let Form::Given(text) = &self.0 { Some(text) } else { None }
    }

    /// Returns this member's rendezvous hashing weight for `key` (Thaler and Ravishankar, "Using
    /// name-based mappings to increase hit rates", 1998).
    ///
    /// The member with the highest weight [owns](crate::node::Node::owners) the key. The result is
    /// stable across releases.
    #[doc(hidden)]
    pub fn weight(&self, key: &[u8]) -> u64 {
        match &self.0 {
            Form::Address(peer) => weights_for(key)(&peer.to_string()),
            Form::Given(text) => weights_for(key)(text),
        }
    }

    /// The name with the address, for logs: `web-1 (10.0.0.7:9000)`.
    pub(crate) fn at(&self, peer: PeerAddr) -> String {
        if self.as_addr().is_some() { peer.to_string() } else { format!("{self} ({peer})") }
    }
}

/// Returns [`Name::weight`] as a function of the name, which hashes the key only once.
pub(crate) fn weights_for(key: &[u8]) -> impl Fn(&str) -> u64 {
    let mut keyed = SipHasher13::new();
    keyed.write(&(key.len() as u64).to_le_bytes());
    keyed.write(key);
    move |name| {
        let mut hasher = keyed;
        hasher.write(name.as_bytes());
        hasher.finish()
    }
}

impl From<PeerAddr> for Name {
    fn from(peer: PeerAddr) -> Name {
        Name(Form::Address(peer))
    }
}

impl From<&str> for Name {
    fn from(text: &str) -> Name {
        text.parse::<PeerAddr>().map_or_else(|_| Name(Form::Given(text.into())), Name::from)
    }
}

impl From<&String> for Name {
    fn from(text: &String) -> Name {
        Name::from(text.as_str())
    }
}

impl From<String> for Name {
    fn from(text: String) -> Name {
        Name::from(text.as_str())
    }
}

impl From<&PeerAddr> for Name {
    fn from(peer: &PeerAddr) -> Name {
        Name::from(*peer)
    }
}

impl From<SocketAddr> for Name {
    fn from(addr: SocketAddr) -> Name {
        Name::from(PeerAddr::from(addr))
    }
}

impl From<&Name> for Name {
    fn from(name: &Name) -> Name {
        name.clone()
    }
}

impl PartialEq<&str> for Name {
    fn eq(&self, text: &&str) -> bool {
        match &self.0 {
            Form::Address(peer) => text.parse() == Ok(*peer),
            Form::Given(given) => **given == **text,
        }
    }
}

impl PartialEq<str> for Name {
    fn eq(&self, text: &str) -> bool {
        *self == text
    }
}

impl PartialEq<String> for Name {
    fn eq(&self, text: &String) -> bool {
        *self == text.as_str()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Form::Address(peer) => peer.fmt(f),
            Form::Given(text) => f.pad(text),
        }
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
        Ok(String::deserialize(deserializer)?.as_str().into())
    }
}

/// A member's state as this node sees it. Different nodes may briefly disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum MemberState {
    /// The peer is participating in the cluster.
    Alive,
    /// The peer stopped without leaving, or cannot be reached.
    Failed,
    /// The peer has left the cluster.
    Left,
    /// The peer was removed together with its map, so
    /// [`Node::members`](crate::node::Node::members) doesn't list it.
    Forgotten,
    /// The peer is new or has returned, and this node is waiting for its keys or for a sign of
    /// life. That usually takes a few round trips.
    Joining,
}

impl MemberState {
    /// Returns the lowercase name: `joining`, `alive`, `failed`, `left` or `forgotten`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A snapshot of what this node knows about a member.
///
/// When serialized, durations become `since_ms` and `last_heartbeat_ms` fields in whole
/// milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// The member's advertised address.
    pub peer: PeerAddr,
    /// The member's name.
    pub name: Name,
    /// The member's [zone](crate::Builder::zone), if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The member's start time in milliseconds since the Unix epoch, or a higher number if its
    /// peers remember a later start. It increases with every restart.
    pub generation: u64,
    /// Whether the member is this node.
    #[serde(rename = "self")]
    pub is_self: bool,
    /// The member's current state.
    pub state: MemberState,
    /// Whether the member still counts as alive but may have failed. Either an observer has raised
    /// a suspicion that the member can still refute, or this node is
    /// [isolated](crate::event::Event::Isolated).
    pub suspected: bool,
    /// Whether another member claimed the same name first. A duplicate is left out of
    /// [`find`](crate::node::Node::find), watches, events and [`owners`](crate::node::Node::owners)
    /// until the name passes to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub duplicate: bool,
    /// The time since the member last changed state or restarted.
    #[serde(rename = "since_ms", serialize_with = "milliseconds")]
    pub since: Duration,
    /// The time since the member's last heartbeat, or `None` if this node isn't one of its
    /// observers.
    ///
    /// Each member sends heartbeats to only a few other members, called its observers.
    #[serde(
        rename = "last_heartbeat_ms",
        serialize_with = "milliseconds_if_any",
        skip_serializing_if = "Option::is_none"
    )]
    pub last_heartbeat: Option<Duration>,
    /// The suspicion level φ, or `None` if this node isn't one of the member's observers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phi: Option<f64>,
    /// What this node has measured about its path to the member. `None` if it has no measurement,
    /// or the member is [`indirect`](Member::indirect), has failed or has left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathStats>,
    /// Whether this node hasn't heard from the member for about ten intervals and at least ten
    /// seconds, although other members still do. A firewall rule or a route is probably missing.
    ///
    /// Only the member's observers can tell, so `false` doesn't mean that the path works. Use
    /// [`Node::ping`](crate::node::Node::ping) to find out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub indirect: bool,
    /// The latest version of the member's map that has reached this node.
    pub version: u64,
    /// How many of the member's keys this node can read, not counting reserved keys.
    pub keys: usize,
    /// UDP payload bytes that this node has sent to the member, or 0 for this node itself.
    pub bytes_sent: u64,
    /// UDP payload bytes that this node has received from the member, or 0 for this node itself.
    pub bytes_received: u64,
    /// The Grapevine version that the member is running, such as `0.1.0`.
    pub software: String,
    /// The oldest protocol version that the member supports.
    pub protocol_min: u8,
    /// The newest protocol version that the member supports.
    pub protocol_max: u8,
}

/// Measurements of the network path from this node to a peer, as found in [`Member::path`].
///
/// They come from traffic that the node sends anyway, so it only has them for the peers that it has
/// dealt with in the last five minutes. Use [`Node::ping`](crate::node::Node::ping) for any other.
/// They are meant for diagnosis, and how they are derived may change in any release.
///
/// When serialized, the durations become `rtt_ms` and `min_rtt_ms`, which have fractions, and
/// `age_ms`.
///
/// ```
/// # let node = grapevine_cluster::Node::builder().start()?;
/// for member in node.members(&grapevine_cluster::MemberFilter::alive()) {
///     if let Some(path) = member.path.filter(|path| path.congested) {
///         println!("{} takes {:?} instead of {:?}", member.name, path.rtt, path.min_rtt);
///     }
/// }
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PathStats {
    /// The smoothed round-trip time (RFC 9002, section 5.3). It includes waiting in queues, and for
    /// the CPU at either end.
    #[serde(rename = "rtt_ms", serialize_with = "fractional_milliseconds")]
    pub rtt: Duration,
    /// The shortest recent round-trip time, which is never more than `rtt`.
    #[serde(rename = "min_rtt_ms", serialize_with = "fractional_milliseconds")]
    pub min_rtt: Duration,
    /// Whether the path has shown signs of a long or overflowing queue in the last few seconds, in
    /// either direction, and whoever has filled it.
    pub congested: bool,
    /// The time since the latest measurement.
    #[serde(rename = "age_ms", serialize_with = "milliseconds")]
    pub age: Duration,
}

fn fractional_milliseconds<S: Serializer>(
    time: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_micros() as f64 / 1_000.0)
}

/// Writes a duration in milliseconds, rounded up.
pub fn milliseconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(whole_milliseconds(*time))
}

/// Converts a duration to milliseconds, rounding up so that a live entry never shows a TTL of 0.
pub fn whole_milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

/// Like [`milliseconds`], for an optional duration.
///
/// # Errors
/// Returns the error of the serializer.
pub fn milliseconds_if_any<S: Serializer>(
    time: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    milliseconds(&time.unwrap_or_default(), serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_address_is_restored_from_its_difference() {
        let [one, near, far] = ["10.1.2.3:80", "10.1.7.9:9000", "10.2.2.3:80"]
            .map(|it| it.parse::<PeerAddr>().unwrap());
        assert_eq!(one.with_difference(one.difference(near).unwrap()), near);
        assert_eq!(one.difference(far), None);
    }

    #[test]
    fn one_peer_has_one_spelling() {
        let plain: PeerAddr = "10.1.2.3:80".parse().unwrap();
        let mapped: PeerAddr = "[::ffff:10.1.2.3]:80".parse().unwrap();
        assert_eq!(plain, mapped);
        assert_eq!(plain.to_wire().len(), 6);
        assert_eq!(PeerAddr::from_wire(&plain.to_wire()), Some(plain));
        let six: PeerAddr = "[2001:db8::1]:9000".parse().unwrap();
        assert_eq!(six.to_wire().len(), 18);
        assert_eq!(PeerAddr::from_wire(&six.to_wire()), Some(six));
        assert_eq!(six.to_string(), "[2001:db8::1]:9000");
    }

    #[test]
    fn wire_form_is_canonical() {
        let plain: PeerAddr = "10.1.2.3:80".parse().unwrap();
        let long = plain.to_wire().bytes;
        assert_eq!(
            PeerAddr::from_wire(&long),
            None,
            "a mapped address in the long form would be a second spelling"
        );
        for len in (0..40).filter(|len| *len != 6 && *len != 18) {
            assert_eq!(PeerAddr::from_wire(&vec![1; len]), None);
        }
    }

    #[test]
    fn unreachable_addresses_are_recognized() {
        for bad in [
            "0.0.0.0:1",
            "[::]:1",
            "1.2.3.4:0",
            "224.0.0.1:5",
            "255.255.255.255:5",
            "[ff02::1]:5",
            "[fe80::1]:5",
        ] {
            assert!(bad.parse::<PeerAddr>().unwrap().unreachable_because().is_some(), "{bad}");
        }
        for good in ["127.0.0.1:1", "[::1]:1", "10.0.0.1:9000", "[2001:db8::1]:65535"] {
            assert_eq!(good.parse::<PeerAddr>().unwrap().unreachable_because(), None, "{good}");
        }
    }

    #[test]
    fn scope_and_flow_are_not_part_of_the_identity() {
        let addr = SocketAddr::V6(std::net::SocketAddrV6::new(Ipv6Addr::LOCALHOST, 7, 3, 9));
        assert_eq!(PeerAddr::from(addr), "[::1]:7".parse().unwrap());
    }

    #[test]
    fn peers_accept_every_valid_name_and_the_letters_of_later_unicode_versions() {
        for letter in ('\0'..='\u{ffff}').filter(|c| c.is_alphanumeric() || c.is_ascii_graphic()) {
            assert!(Name::claimed(&letter.to_string()).is_some(), "{letter:?}");
        }
        assert!(Name::claimed("\u{40000}").is_some());
        for text in ["", "a b", "a\n", "a\u{9b}", "a\u{202e}", "10.0.0.1:1"] {
            assert_eq!(Name::claimed(text), None);
        }
    }
}

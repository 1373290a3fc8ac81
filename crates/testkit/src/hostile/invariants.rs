//! The invariants of a node for any input, besides those that the simulator checks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use grapevine_cluster::internals::{
    Content, Core, Entry, Instant, Map, Message, Output, Peer, START_MS, Span, Status,
};
use grapevine_cluster::{Config, EventKind, Key, MemberState, PeerAddr};

/// Claims up to 2^52 ms ahead of the clock are accepted, and a node takes a slightly higher
/// generation than the claimed one. No run lasts a day.
const MAX_GENERATION: u64 = START_MS + (1 << 52) + 86_400_000;

/// The state of a node before a datagram.
pub struct Before {
    entries: Vec<(Key, Entry)>,
    progress: (u64, u64),
    held: usize,
    /// Generation, status and version of each copy. Forgotten peers are left out, because a
    /// datagram may remove such a peer and introduce it again.
    copies: BTreeMap<PeerAddr, (u64, Status, u64)>,
    is_member: bool,
    /// Whether a member with this address was validated earlier.
    is_validated: bool,
    from: SocketAddr,
    len: usize,
}

impl Before {
    pub fn of(node: &Core, now: Instant, from: SocketAddr, len: usize) -> Before {
        let member = node.members().get(PeerAddr::from(from));
        Before {
            entries: own_entries(node),
            progress: own_progress(node),
            held: node.members().iter().map(|(_, member)| member.map().len()).sum(),
            copies: node
                .members()
                .iter()
                .filter(|(_, member)| member.state() != MemberState::Forgotten)
                .map(|(peer, member)| (peer, numbers(member)))
                .collect(),
            is_member: member.is_some(),
            is_validated: member.is_some_and(|member| member.contact.validated_until > now),
            from,
            len,
        }
    }

    /// The bytes sent to the datagram's source in response. Rumors to a member don't count.
    fn drawn(&self, node: &Core, out: &Output) -> usize {
        let is_member = self.is_member || node.members().get(PeerAddr::from(self.from)).is_some();
        let sent = out.datagrams().filter(|(to, _)| *to == self.from).map(|(_, bytes)| bytes);
        sent.filter(|bytes| !is_member || is_an_answer(bytes)).map(<[u8]>::len).sum()
    }
}

/// The entries that its application wrote. Tombstones are left out, because a new generation
/// removes them.
fn own_entries(node: &Core) -> Vec<(Key, Entry)> {
    let entries = node.members().own().map().iter();
    let entries = entries.filter(|(_, entry)| matches!(entry.content, Content::Value(_)));
    entries.map(|(key, entry)| (key.clone(), entry.clone())).collect()
}

fn numbers(member: &Peer) -> (u64, Status, u64) {
    let progress = member.progress();
    (progress.generation, member.status(), progress.max_version)
}

fn own_progress(node: &Core) -> (u64, u64) {
    let progress = node.members().own().progress();
    (progress.max_version, progress.gc_version)
}

pub fn of_a_datagram(node: &Core, now: Instant, before: &Before, datagram: &[u8], out: &Output) {
    assert!(own_entries(node) == before.entries, "the node's own map changed");
    assert_eq!(own_progress(node), before.progress, "the node's own version or GC version changed");
    let own_change =
        out.events.iter().find(|event| event.peer() == Some(node.me()) && event.key().is_some());
    assert!(own_change.is_none(), "{own_change:?}");

    let limits = &node.config().limits;
    let datagrams = out.datagrams().count();
    // The credit of a request, the answers to a comparison, probes of new members, and rumors.
    let most = limits.transfer_datagrams + 1 + 16 + 32 + 2 * node.config().fanout;
    // A node that leaves may also inform all live members.
    let most = most + if node.has_left() { node.members().len() } else { 0 };
    assert!(datagrams <= most, "{datagrams} datagrams for one");
    // Each event takes at least a byte of the datagram, or removes an entry.
    let events = out.events.len();
    assert!(events <= before.len + before.held, "{events} events for {} bytes", before.len);
    assert!(out.log.len() <= before.len, "{} lines for the log", out.log.len());
    let drawn = before.drawn(node, out);
    let is_validated = before.is_validated
        || Message::decode(datagram).is_ok_and(|(header, _)| header.echo.is_some());
    assert!(
        drawn <= 3 * datagram.len() || is_validated,
        "{drawn} bytes for {} to an unvalidated address",
        datagram.len()
    );
    for (peer, member) in node.members().iter() {
        of_progress(peer, before.copies.get(&peer).copied(), numbers(member), datagram, out);
    }
    of_the_state(node, now);
}

/// Generations and statuses never decrease, and no copy skips a gap.
fn of_progress(
    peer: PeerAddr,
    before: Option<(u64, Status, u64)>,
    (generation, status, max_version): (u64, Status, u64),
    datagram: &[u8],
    out: &Output,
) {
    let was_forgotten = || {
        out.events
            .iter()
            .any(|event| event.kind() == EventKind::PeerForgotten && event.peer() == Some(peer))
    };
    let before = before.filter(|_| !was_forgotten());
    if let Some((old_generation, old_status, _)) = before {
        let old = (old_generation, old_status);
        let new = (generation, status);
        assert!(new >= old, "{peer} went back from {old:?} to {new:?}");
    }
    let held = before.filter(|(old, ..)| *old == generation).map_or(0, |(.., held)| held);
    if max_version > held {
        let reached = reached(datagram, peer, generation, held);
        assert!(
            max_version <= reached,
            "the copy of {peer} went from {held} to {max_version}, but only {reached} was sent"
        );
    }
}

/// The version that a copy at version `held` reaches by this datagram.
fn reached(datagram: &[u8], owner: PeerAddr, generation: u64, held: u64) -> u64 {
    // Version 1 is the start of a run, and has no entry.
    let held = held.max(1);
    let Ok((header, message)) = Message::decode(datagram) else { return held };
    let deltas = match &message {
        Message::Rumor(rumor) => rumor.deltas(header.generation),
        Message::Delta(delta) => delta.deltas(header.generation),
        _ => return held,
    };
    let parts =
        deltas.flatten().filter(|part| part.owner == owner && part.delta.generation == generation);
    parts.fold(held, |held, part| {
        if part.delta.from > held {
            return held;
        }
        part.delta.to.max(held)
    })
}

/// Whether a datagram answers another. A node sends the other kinds to any member that it lists,
/// such as the digests with which it completes a join.
fn is_an_answer(datagram: &[u8]) -> bool {
    let message = Message::decode(datagram).map(|(_, message)| message);
    !matches!(
        message,
        Ok(Message::Rumor(_) | Message::Heartbeat(_) | Message::Probe(_) | Message::Digest(_))
    )
}

pub fn of_generations(node: &Core, before: u64) {
    let generation = node.generation();
    assert!(generation >= before, "the generation went back");
    assert!(generation <= MAX_GENERATION, "the generation has run away to {generation}");
}

pub fn of_what_is_sent(node: &Core, datagram: &[u8]) {
    let (header, message) = Message::decode(datagram)
        .unwrap_or_else(|refusal| panic!("the node sent an invalid datagram: {refusal}"));
    assert_eq!((header.cluster, header.sender), (node.config().cluster.as_str(), node.me()));
    // The node may have taken a higher generation since.
    assert!(header.generation <= node.generation());
    assert!(message.is_well_formed(), "the node sent a malformed {message:?}");
}

/// Limits the number of timer calls. Heartbeats, probes, rumors and repeated requests need some in
/// each interval, and TTL expiry needs one per millisecond.
pub fn of_timers(config: &Config, passed: Duration, calls: u64) {
    let millis = passed.as_millis() as u64;
    let intervals = millis / (config.interval.as_millis() as u64).max(1) + 1;
    let most = 16 + 2 * millis + 30 * intervals;
    assert!(calls <= most, "{calls} calls in {passed:?}");
}

/// Checks that redundant data agree.
pub fn of_the_state(node: &Core, now: Instant) {
    let members = node.members();
    let mut bytes = 0;
    for (peer, member) in members.iter() {
        assert!(is_reachable(peer.socket_addr()), "{peer}");
        of_a_copy(node, peer, member);
        bytes += member.map().bytes();
        let phi = node.peer(now, peer).and_then(|info| info.phi).unwrap_or_default();
        assert!(phi.is_finite() && phi >= 0.0, "phi is {phi}");
    }
    assert_eq!(members.copied_bytes(), bytes);
    for state in
        [MemberState::Alive, MemberState::Failed, MemberState::Left, MemberState::Forgotten]
    {
        let mut listed = members.in_state(state).to_vec();
        listed.sort_unstable();
        let found =
            members.iter().filter(|(_, member)| member.state() == state).map(|(peer, _)| peer);
        assert_eq!(listed, found.collect::<Vec<_>>(), "{state}");
    }
    assert_eq!(members.fingerprint(), members.sum(Span::ALL), "the fingerprint is out of step");
}

/// Recounts [`Map::bytes`]: each key counts once, with the larger of its held and awaited values.
pub fn bytes_of(map: &Map) -> usize {
    let mut largest = std::collections::BTreeMap::new();
    for (key, entry) in map.iter().chain(map.awaited()) {
        let size = largest.entry(key).or_default();
        *size = entry.content.size().max(*size);
    }
    largest.iter().map(|(key, size)| key.len() + size + Entry::OVERHEAD).sum()
}

fn of_a_copy(node: &Core, owner: PeerAddr, member: &Peer) {
    let limits = &node.config().limits;
    let map = member.map();
    let progress = member.progress();
    for (key, entry) in map.iter().chain(map.awaited()) {
        let value = entry.content.size();
        let header = if key.starts_with("grapevine/") { 256 } else { 0 };
        assert!(
            key.len() <= 256 && value <= limits.value_bytes + header,
            "{} and {value} bytes",
            key.len()
        );
    }
    assert_eq!(map.bytes(), bytes_of(map), "bytes of {owner}'s map");
    let confirmed: Vec<u64> = map.after(0).map(|(_, entry)| entry.version).collect();
    assert!(
        confirmed.windows(2).all(|pair| pair[0] < pair[1]),
        "{owner}'s versions are out of order"
    );
    assert!(
        confirmed.last().is_none_or(|last| *last <= progress.max_version),
        "{owner}'s entries are beyond its maximum"
    );
    assert!(confirmed.len() == map.len() || map.has_stale(), "an entry of {owner} is in no index");
    let is_incomplete = !map.has_all_values() || map.omitted() != Default::default();
    assert_eq!(node.members().awaiting().any(|peer| peer == owner), is_incomplete);
    assert!(member.last_servable() <= progress.max_version);
}

/// Whether a member can have this address.
fn is_reachable(addr: SocketAddr) -> bool {
    let is_special = match addr.ip() {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    addr.port() != 0 && !addr.ip().is_unspecified() && !addr.ip().is_multicast() && !is_special
}

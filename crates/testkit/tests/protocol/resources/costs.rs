//! The cost of a datagram depends on its own size, not on the size of the copied maps.

use std::ops::Range;
use std::time::{Duration, Instant as Clock};

use grapevine_cluster::internals::{
    Core, Delta, DeltaMessage, Instant, Message, Output, Progress, Record, START_MS,
    generation_hash,
};
use grapevine_cluster::{Config, PeerAddr, Refusal};
use grapevine_testkit::forge::{Forger, peer, whole};
use grapevine_testkit::{forge, ms, with};

/// The numbers of keys in a large copy, near the limit, and in a small one.
const MANY: u64 = 60_000;
const FEW: u64 = 60;
/// The number of forged items in one datagram.
const TIMES: u64 = 40;

/// A node with a copy of a map.
struct Holder {
    node: Core,
    /// Its peer, which sends all datagrams.
    forger: Forger<'static>,
    /// The id of its last request for entries.
    digest: u32,
    now: Instant,
    out: Output,
}

/// The cost of one datagram.
#[derive(Clone, Copy, Debug)]
struct Cost {
    allocations: usize,
    time: Duration,
}

impl Holder {
    fn of(keys: u64) -> Holder {
        // Large datagrams fill the copy quickly.
        let config =
            with!(Config { max_datagram: 65_507, send_budget: 1 << 20, ..Config::default() });
        let me = peer("10.0.0.2:9000");
        let node = Core::new(config, me, Instant::ZERO, START_MS, 1).unwrap();
        let forger = Forger { receiver: generation_hash(me, START_MS), ..Forger::new() };
        let mut holder = Holder { node, forger, digest: 0, now: Instant::ZERO, out: Output::new() };
        holder.receive(&forger.digest(1, 0, &[]));
        holder.inject(|forger, _| forger.rumor(&[record(0)]));
        for from in (0..keys).step_by(1_000) {
            let to = keys.min(from + 1_000);
            let part = Delta { owner_version: keys, ..forge::delta(START_MS, from, to) };
            holder.inject(|forger, id| delta(forger, id, &[(part, from + 1..to + 1)]));
        }
        assert_eq!(holder.node.map(owner()).map_or(0, |map| map.len()) as u64, keys);
        holder
    }

    /// Hands a datagram to the node, and returns its cost. `datagram` gets the id of the pending
    /// request for entries.
    fn inject(&mut self, datagram: impl Fn(&Forger<'_>, u32) -> Vec<u8>) -> Cost {
        self.now = self.now + ms(1);
        if matches!(Message::decode(&datagram(&self.forger, 0)), Ok((_, Message::Delta(_)))) {
            // Claim newer versions, so that the node requests entries.
            let progress = Progress { max_version: u64::MAX, ..record(0).progress };
            self.receive(&self.forger.rumor(&[Record { progress, ..record(0) }]));
        }
        let datagram = datagram(&self.forger, self.digest);
        let start = Clock::now();
        let counted = allocation_counter::measure(|| self.receive(&datagram));
        Cost { time: start.elapsed(), allocations: counted.count_total as usize }
    }

    fn receive(&mut self, datagram: &[u8]) {
        self.out.clear();
        self.node.handle_datagram(self.now, self.forger.addr(), datagram, &mut self.out);
        let from = self.forger.addr();
        for (_, datagram) in self.out.datagrams().filter(|(to, _)| *to == from) {
            let (header, message) = Message::decode(datagram).expect("a datagram");
            self.forger.echo = header.token.or(self.forger.echo);
            if let Message::Digest(digest) = message {
                self.digest = digest.id;
            }
        }
    }

    /// Returns the lowest cost of ten datagrams. The first one may free memory of earlier ones.
    fn cheapest(&mut self, lie: impl Fn(&Forger<'_>, u32, u64) -> Vec<u8>) -> Cost {
        let costs: Vec<Cost> =
            (1..=10).map(|n| self.inject(|forger, id| lie(forger, id, n * TIMES))).collect();
        assert_eq!(self.node.stats().refused.get(Refusal::Unsolicited), 0);
        let allocations = costs.iter().map(|cost| cost.allocations).min().unwrap_or_default();
        Cost { allocations, time: costs.iter().map(|cost| cost.time).min().unwrap_or_default() }
    }
}

fn owner() -> PeerAddr {
    peer("10.0.0.4:9000")
}

fn record(later: u64) -> Record {
    forge::record(owner(), START_MS + later, 2)
}

/// An answer with a delta for each range of versions. Each version has a key of its own.
fn delta(forger: &Forger<'_>, request_id: u32, parts: &[(Delta, Range<u64>)]) -> Vec<u8> {
    let part = |(delta, versions): &(Delta, Range<u64>)| {
        let keys: Vec<String> = versions.clone().map(|version| version.to_string()).collect();
        let entries: Vec<_> =
            versions.clone().zip(&keys).map(|(version, key)| (&**key, version, "x")).collect();
        forger.part(owner(), *delta, &entries)
    };
    let deltas: Vec<u8> = parts.iter().flat_map(part).collect();
    forger.encode(&Message::Delta(DeltaMessage {
        fragment: whole(request_id),
        deltas: &deltas,
        referral: None,
    }))
}

/// Checks that a forged datagram costs about the same for both copies. The factor of 20 allows for
/// noise: a walk through all keys would take 1,000 times as long.
fn assert_alike(lie: impl Fn(&Forger<'_>, u32, u64) -> Vec<u8> + Copy) {
    let (few, many) = (Holder::of(FEW).cheapest(lie), Holder::of(MANY).cheapest(lie));
    assert!(
        many.allocations <= few.allocations + 10,
        "with {FEW} keys {few:?}, with {MANY} {many:?}"
    );
    let least = few.time.max(Duration::from_micros(100));
    assert!(many.time <= 20 * least, "with {FEW} keys {few:?}, with {MANY} {many:?}");
}

#[test]
#[ignore = "slow"]
fn forged_datagram_costs_no_more_for_a_large_map() {
    // Records of ever later runs. Each marks all entries as stale.
    assert_alike(|forger, _, n| forger.rumor(&(n..n + TIMES).map(record).collect::<Vec<_>>()));
    // A GC version above all versions of the copy, higher each time. Each begins a transfer.
    assert_alike(|forger, id, n| {
        let head = |later| {
            let (gc_version, owner_version) = (MANY + later, u64::MAX >> 1);
            (Delta { gc_version, owner_version, ..forge::delta(START_MS, 0, 0) }, 0..0)
        };
        delta(forger, id, &(n..n + TIMES).map(head).collect::<Vec<_>>())
    });
}

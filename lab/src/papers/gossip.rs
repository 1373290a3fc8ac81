//! Participants that reconcile using the library's code. Message size is counted in entries, as in
//! the paper.
//!
//! The maps are [`OwnMap`] and [`Replica`]. [`Progress::answer_from`] and [`Progress::offer`]
//! decide what is sent, and [`Replica::apply`] processes it. This file adds only the size of
//! messages and the two orders of the paper.

use std::cmp::Reverse;

use fastrand::Rng;
use grapevine_cluster::internals::Instant;
use grapevine_cluster::internals::{Delta, DeltaEntry, Map, OwnMap, Progress, Replica};
use grapevine_cluster::{Error, Key, Limits, Value};

/// The size of a message without a limit.
pub const UNLIMITED: usize = usize::MAX;

/// The order of the entries if not all of them fit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Sends all entries from the owner with the largest backlog first, as the library does.
    Depth,
    /// The first waiting entry of every owner, then the second of every owner.
    Breadth,
}

/// The maps and copies of all participants. The first ones own a map.
pub struct Participants {
    own: Vec<OwnMap>,
    /// The copies, by holder and then by owner.
    copies: Vec<Vec<Replica>>,
    /// The keys, whose names are numbers.
    keys: Vec<Key>,
    written: u64,
    limits: Limits,
}

/// A message from one participant to another.
#[derive(Default)]
struct Message {
    /// The deltas with their owners.
    deltas: Vec<(usize, Delta, Vec<DeltaEntry>)>,
    overflowed: bool,
}

impl Participants {
    /// Creates participants with empty maps. Each owner can write this number of keys.
    pub fn new(participants: usize, owners: usize, keys: usize) -> Participants {
        Participants {
            own: vec![OwnMap::new(1); owners],
            copies: vec![vec![Replica::default(); owners]; participants],
            keys: (0..keys).map(|key| Key::from(key.to_string())).collect(),
            written: 0,
            limits: Limits::default(),
        }
    }

    /// Writes one key of an owner. Returns the version.
    pub fn write(&mut self, owner: usize, key: usize) -> Result<u64, Error> {
        self.written += 1;
        self.own[owner].set(&self.keys[key], Value::encode(&self.written)?, None);
        Ok(self.own[owner].progress().max_version)
    }

    /// Calls `stale` for each key that is out of date at `holder`, passing the version it holds (0
    /// for none). By the paper's invariant, a holder has all of an owner's entries up to its
    /// highest version, which [`Self::agree`] checks.
    pub fn each_stale(&self, holder: usize, owner: usize, mut stale: impl FnMut(&Key, u64)) {
        let held = self.map(holder, owner);
        for (key, _) in self.own[owner].map().after(self.progress(holder, owner).max_version) {
            stale(key, held.get(key).map_or(0, |entry| entry.version));
        }
    }

    /// Whether a participant has reached the latest version of an owner.
    pub fn is_current(&self, holder: usize, owner: usize) -> bool {
        self.progress(holder, owner) == self.own[owner].progress()
    }

    /// Whether all participants have all entries.
    pub fn agree(&self) -> bool {
        let holds = |check: &dyn Fn(usize, usize) -> bool| {
            (0..self.copies.len())
                .all(|holder| (0..self.own.len()).all(|owner| check(holder, owner)))
        };
        holds(&|holder, owner| self.is_current(holder, owner))
            && holds(&|holder, owner| {
                self.map(holder, owner).iter().eq(self.own[owner].map().iter())
            })
    }

    /// Returns a random participant other than this one.
    pub fn partner(&self, of: usize, rng: &mut Rng) -> usize {
        let drawn = rng.usize(..self.copies.len() - 1);
        if drawn < of { drawn } else { drawn + 1 }
    }

    /// `p` exchanges with `q`: a digest, the answer, and the entries that the answer requested.
    /// Each message has room for this number of entries. Returns whether `p`'s message overflowed,
    /// and whether `q`'s did.
    pub fn exchange(
        &mut self,
        p: usize,
        q: usize,
        room: usize,
        order: Order,
        rng: &mut Rng,
    ) -> (bool, bool) {
        let q_overflowed = self.send(q, p, room, order, rng);
        let p_overflowed = self.send(p, q, room, order, rng);
        (p_overflowed, q_overflowed)
    }

    fn send(&mut self, from: usize, to: usize, room: usize, order: Order, rng: &mut Rng) -> bool {
        let mut waiting = Vec::new();
        for owner in 0..self.own.len() {
            if let Some(start) = self.progress(from, owner).answer_from(&self.progress(to, owner)) {
                waiting.push((self.map(from, owner).after(start).count(), owner));
            }
        }
        let mut message = Message::default();
        match order {
            Order::Depth => {
                rng.shuffle(&mut waiting);
                waiting.sort_by_key(|(entries, _)| Reverse(*entries));
                let mut left = room;
                for (_, owner) in waiting {
                    left -= self.put(&mut message, from, to, owner, left);
                }
            }
            Order::Breadth => {
                let shares = breadth_shares(&waiting, room, rng);
                for ((_, owner), share) in waiting.into_iter().zip(shares) {
                    self.put(&mut message, from, to, owner, share);
                }
            }
        }
        for (owner, delta, entries) in message.deltas {
            let copy = &mut self.copies[to][owner];
            copy.apply(Instant::ZERO, &delta, entries.into_iter(), &self.limits, |_| (), |_| ());
        }
        message.overflowed
    }

    /// Adds up to `room` of an owner's entries that the receiver is missing, and returns how many.
    fn put(
        &self,
        message: &mut Message,
        from: usize,
        to: usize,
        owner: usize,
        room: usize,
    ) -> usize {
        let mine = self.progress(from, owner);
        let theirs = self.progress(to, owner);
        let last =
            if from == owner { mine.max_version } else { self.copies[from][owner].last_servable() };
        let mut entries = Vec::new();
        let offer = mine.offer(self.map(from, owner), last, &theirs, |key, entry| {
            let fits = entries.len() < room;
            if fits {
                let key = key.clone();
                let content = entry.content.clone();
                entries.push(DeltaEntry {
                    key,
                    version: entry.version,
                    content,
                    ttl: None,
                    continues: false,
                });
            }
            fits
        });
        let Some(offer) = offer else { return 0 };
        message.overflowed |= offer.cut.is_some();
        let put = entries.len();
        if offer.delta.to > offer.delta.from {
            message.deltas.push((owner, offer.delta, entries));
        }
        put
    }

    fn progress(&self, holder: usize, owner: usize) -> Progress {
        if holder == owner {
            self.own[owner].progress()
        } else {
            self.copies[holder][owner].progress()
        }
    }

    fn map(&self, holder: usize, owner: usize) -> &Map {
        if holder == owner { self.own[owner].map() } else { self.copies[holder][owner].map() }
    }
}

/// Returns the number of entries of each owner if all first entries go before all second ones. At
/// each rank, the owners are in a new random order.
fn breadth_shares(waiting: &[(usize, usize)], room: usize, rng: &mut Rng) -> Vec<usize> {
    let mut shares = vec![0; waiting.len()];
    let mut left = room;
    let mut ranked: Vec<usize> = (0..waiting.len()).collect();
    for rank in 0.. {
        ranked.retain(|at| waiting[*at].0 > rank);
        if ranked.is_empty() || left == 0 {
            break;
        }
        rng.shuffle(&mut ranked);
        for at in ranked.iter().take(left) {
            shares[*at] += 1;
        }
        left -= ranked.len().min(left);
    }
    shares
}

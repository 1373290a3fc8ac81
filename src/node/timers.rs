//! Periodic work: heartbeats, joining through seeds, and contacting failed peers.

use std::net::SocketAddr;
use std::time::Duration;

use log::Level;

use crate::instant::Instant;
use crate::node::{Core, Output};
use crate::peer::{Peer, PeerState};
use crate::protocol::wire::Message;

/// A node warns if no seed has answered after this time.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);
/// The addresses of one seed that are tried at once.
const ADDRESSES_PER_SEED: usize = 3;
/// The most addresses that are kept for one seed.
const MAX_ADDRESSES: usize = 16;
/// The highest average number of failed peers that are contacted in one interval.
const MAX_CONTACTED: f64 = 32.0;

impl Core {
    /// Does the work that is due: heartbeats, joining, rumors, repeated requests. Call it at
    /// [`Core::next_gossip`]; an earlier or later call does no harm.
    pub fn gossip(&mut self, now: Instant, out: &mut Output) {
        self.enter(now, out);
        if now >= self.next_heartbeat {
            if self.has_left() {
                self.announce_leave(now, self.config.fanout, out);
            } else {
                self.next_heartbeat = self.next_heartbeat + self.config.interval;
                if self.next_heartbeat <= now {
                    // Skip the heartbeats that were due in a pause.
                    self.next_heartbeat = now + self.config.interval;
                }
                self.beat(now, out);
            }
        }
        if self.next_join.is_some_and(|due| now >= due) {
            self.join(now, out);
        }
        while let Some(transfer) = self.transfers.overdue(now) {
            if transfer.has_used_all_attempts() {
                self.give_up(now, &transfer, out);
            } else {
                self.stats.retries += 1;
                self.request_again(now, transfer, out);
            }
        }
        self.finish(now, out);
    }

    fn beat(&mut self, now: Instant, out: &mut Output) {
        self.stats.heartbeats += 1;
        self.heartbeat += 1;
        let heartbeat = self.own_heartbeat();
        for watcher in self.watchers.of_this_node() {
            let path = self.path_to(now, watcher.addr()).bare();
            self.send(&path, &Message::Heartbeat(heartbeat), out);
        }
        self.contact_failed(now, out);
        self.warn_of_seeds(now, out);
    }

    /// Contacts some peers that have failed, and at times a seed, so that the halves of a cluster
    /// find each other after a partition.
    ///
    /// All members together contact each seed about once in an interval. They contact a peer that
    /// failed n intervals ago with the probability 1/n, and at least one failed peer.
    fn contact_failed(&mut self, now: Instant, out: &mut Output) {
        let alive = self.members.alive().len();
        let failed = self.members.in_state(PeerState::Failed);
        let chance = |peer: &Peer| {
            let age = self.members.get(*peer).map_or(Duration::ZERO, |member| now - member.since());
            (self.config.interval.as_secs_f64() / age.as_secs_f64())
                .clamp(1.0 / failed.len() as f64, 1.0)
        };
        let chances: Vec<f64> = failed.iter().map(chance).collect();
        let scale = (MAX_CONTACTED / chances.iter().sum::<f64>()).min(1.0 / (alive + 1) as f64);
        let is_drawn =
            |(peer, chance): (&Peer, f64)| (self.rng.f64() < chance * scale).then_some(*peer);
        let drawn: Vec<Peer> = failed.iter().zip(chances).filter_map(is_drawn).collect();
        let (peers, seeds) = (alive + failed.len(), self.seeds.len());
        for peer in drawn {
            self.meet(now, peer.addr(), out);
        }
        if seeds > 0 && (alive == 0 || self.rng.f64() * (peers as f64) < seeds as f64) {
            let index = self.rng.usize(..seeds);
            self.try_seed(now, index, out);
        }
    }

    /// Takes the addresses that the name of a seed was resolved to, and contacts the new ones.
    pub fn seed_resolved(
        &mut self,
        now: Instant,
        index: usize,
        addrs: &[SocketAddr],
        out: &mut Output,
    ) {
        self.enter(now, out);
        let Some(seed) = self.seeds.get_mut(index) else { return };
        let new: Vec<SocketAddr> =
            addrs.iter().filter(|addr| !seed.contains(addr)).copied().collect();
        seed.clear();
        seed.extend_from_slice(&addrs[..addrs.len().min(MAX_ADDRESSES)]);
        for addr in new.into_iter().take(ADDRESSES_PER_SEED) {
            self.meet(now, addr, out);
        }
        self.finish(now, out);
    }

    /// Contacts all seeds soon after the start, with growing pauses of up to one interval. Once
    /// this node has live peers, it compares its records with a random one instead, because many
    /// nodes may start together.
    fn join(&mut self, now: Instant, out: &mut Output) {
        match self.rng.choice(self.members.alive()).copied() {
            Some(peer) => self.meet(now, peer.addr(), out),
            None => (0..self.seeds.len()).for_each(|index| self.try_seed(now, index, out)),
        }
        self.join_pause *= 2;
        self.next_join = (self.join_pause < self.config.interval).then(|| now + self.join_pause);
    }

    fn try_seed(&mut self, now: Instant, index: usize, out: &mut Output) {
        let Some(seed) = self.seeds.get(index) else { return };
        let mut addrs = seed.clone();
        self.rng.shuffle(&mut addrs);
        for addr in addrs.into_iter().take(ADDRESSES_PER_SEED) {
            self.meet(now, addr, out);
        }
        out.resolve.push(index);
    }

    /// Logs that no seed has answered since the start, with the likely causes.
    pub(super) fn warn_of_seeds(&mut self, now: Instant, out: &mut Output) {
        let me = self.me().addr();
        // The first node of a cluster may have itself as its seed.
        let is_alone = self.members.is_empty() && self.seeds.iter().any(|seed| seed[..] != [me]);
        if !is_alone
            || now - self.started < SEED_TIMEOUT
            || !self.limits.seed_warnings.allows_once_a_minute(now)
        {
            return;
        }
        let seeds = self.config.seeds.join(", ");
        let is_seed = |is_loopback| {
            self.seeds.iter().flatten().any(|addr| addr.ip().is_loopback() == is_loopback)
        };
        let cause = match me.ip().is_loopback() {
            true if is_seed(false) => {
                "this node has a loopback address, which other hosts cannot reach (bind it to an \
                 address of this host); or "
            }
            false if is_seed(true) => {
                "the seed has a loopback address, which other hosts cannot reach (bind it to an \
                 address of its host); or "
            }
            _ => "",
        };
        let text = format!(
            "no seed has answered ({seeds}): {cause}no node runs there, a firewall blocks UDP, or \
             the cluster has another name or other keys; will retry"
        );
        out.log(Level::Warn, text);
    }
}

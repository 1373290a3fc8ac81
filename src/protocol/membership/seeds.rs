//! Finding the cluster: through seeds at the start, and also through failed peers after a
//! partition.

use std::net::SocketAddr;
use std::time::Duration;

use log::Level;

use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};

/// The back-off after the first attempt to reach the seeds. It doubles up to one interval.
const FIRST_BACKOFF: Duration = Duration::from_millis(50);
/// A node warns if no seed has answered after this time.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);
/// The addresses of one seed that are tried at once.
const ADDRESSES_PER_SEED: usize = 3;
/// The most addresses that are kept for one seed.
const MAX_ADDRESSES: usize = 16;
/// The highest average number of failed peers that are contacted in one interval.
const MAX_CONTACTED: f64 = 32.0;

/// Decides which addresses to contact, and when.
#[derive(Debug)]
pub(crate) struct Seeds {
    /// The addresses of each seed, as its name was last resolved.
    addrs: Vec<Vec<SocketAddr>>,
    started: Instant,
    next_join: Option<Instant>,
    backoff: Duration,
    warnings: Limiter,
}

impl Seeds {
    pub(crate) fn new(cx: &Context) -> Self {
        let addrs = vec![Vec::new(); cx.config.seeds.len()];
        let backoff = FIRST_BACKOFF.min(cx.config.interval);
        let next_join = (!addrs.is_empty()).then_some(cx.now + backoff);
        Seeds { addrs, started: cx.now, next_join, backoff, warnings: Limiter::default() }
    }

    /// The start of this node.
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// Takes the addresses that the name of a seed was resolved to, and contacts the new ones.
    pub(crate) fn resolved(&mut self, cx: &mut Context, index: usize, addrs: &[SocketAddr]) {
        let Some(seed) = self.addrs.get_mut(index) else { return };
        let new = addrs.iter().filter(|addr| !seed.contains(addr));
        new.take(ADDRESSES_PER_SEED).for_each(|addr| cx.notify(Notice::Join(*addr)));
        *seed = addrs[..addrs.len().min(MAX_ADDRESSES)].to_vec();
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_join
    }

    /// Contacts all seeds soon after the start. Once this node has live peers, it contacts a random
    /// one instead, because many nodes may start together.
    pub(crate) fn handle_deadline(&mut self, cx: &mut Context) {
        if self.next_join.is_none_or(|due| cx.now < due) {
            return;
        }
        match cx.sample(1).pop() {
            Some(peer) => cx.notify(Notice::Join(peer.addr())),
            None => (0..self.addrs.len()).for_each(|index| self.try_seed(cx, index)),
        }
        self.backoff *= 2;
        self.next_join = (self.backoff < cx.config.interval).then(|| cx.now + self.backoff);
    }

    /// Contacts some peers that have failed, and at times a seed.
    ///
    /// All members together contact each seed about once in an interval. They contact a peer that
    /// failed n intervals ago with the probability 1/n, and at least one failed peer.
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let (alive, failed) = (cx.members.alive().len(), cx.members.in_state(PeerState::Failed));
        let chance = |peer: &Peer| {
            let age = cx.now - cx.members.get(*peer).map_or(cx.now, |member| member.since());
            (*peer, cx.config.interval.div_duration_f64(age).clamp(1.0 / failed.len() as f64, 1.0))
        };
        let chances: Vec<(Peer, f64)> = failed.iter().map(chance).collect();
        let sum: f64 = chances.iter().map(|(_, chance)| chance).sum();
        let scale = (MAX_CONTACTED / sum).min(1.0 / (alive + 1) as f64);
        let (peers, seeds) = (alive + failed.len(), self.addrs.len());
        for (peer, chance) in chances {
            if cx.rng.f64() < chance * scale {
                cx.notify(Notice::Join(peer.addr()));
            }
        }
        if seeds > 0 && (alive == 0 || cx.rng.usize(..peers) < seeds) {
            let index = cx.rng.usize(..seeds);
            self.try_seed(cx, index);
        }
        self.warn(cx);
    }

    fn try_seed(&mut self, cx: &mut Context, index: usize) {
        let addrs = &mut self.addrs[index];
        cx.rng.shuffle(addrs);
        addrs.iter().take(ADDRESSES_PER_SEED).for_each(|addr| cx.notify(Notice::Join(*addr)));
        cx.out.resolve.push(index);
    }

    /// Logs that no seed has answered since the start, with the likely causes.
    fn warn(&mut self, cx: &mut Context) {
        let me = cx.me().addr();
        // The first node of a cluster may have itself as its seed.
        let is_alone = cx.members.is_empty() && self.addrs.iter().any(|seed| seed[..] != [me]);
        let is_late = is_alone && cx.now - self.started >= SEED_TIMEOUT;
        if !is_late || !self.warnings.allows_once_a_minute(cx.now) {
            return;
        }
        let seeds = cx.config.seeds.join(", ");
        let is_seed = |is_loopback| {
            self.addrs.iter().flatten().any(|addr| addr.ip().is_loopback() == is_loopback)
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
        cx.out.log(Level::Warn, text);
    }
}

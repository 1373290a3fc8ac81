//! Finding the cluster: through seeds at the start, and also through failed peers after a
//! partition.

use std::net::SocketAddr;
use std::time::Duration;

use log::Level;

use crate::config::seed_with_port;
use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Answer, Context, Notice};
use crate::protocol::membership::join::Join;
use crate::protocol::wire::Heartbeat;

/// A node warns if no seed has answered after this time.
const SEED_TIMEOUT: Duration = Duration::from_secs(5);
/// The highest average number of failed peers that are contacted in one interval.
const MAX_CONTACTED: f64 = 32.0;
/// The mean time between two lookups of a seed in a settled cluster, in intervals. It is longer if
/// there are more members, so that all together make one lookup in an interval at most.
const LOOKUP_INTERVALS: usize = 60;
/// The same for a node whose peers have all failed.
const ISOLATED_LOOKUP_INTERVALS: usize = 5;

/// Identifies a join that a program has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JoinId(u64);

/// Decides which addresses to contact, and when.
#[derive(Debug)]
pub(crate) struct Seeds {
    /// The join through the seeds of the settings.
    first: Join,
    /// The joins for which calls of the program wait.
    later: Vec<(JoinId, Join)>,
    last_id: u64,
    started: Instant,
    /// The number of intervals since the last lookup, and that between two lookups.
    lookups: (usize, usize),
    warnings: Limiter,
}

impl Seeds {
    pub(crate) fn new(cx: &mut Context) -> Self {
        let names = cx.config.seeds.iter().flat_map(|seed| seed_with_port(seed)).collect();
        let first = Join::new(cx, names, true);
        cx.has_joined = first.is_done;
        let (later, warnings) = Default::default();
        Seeds { first, later, last_id: 0, started: cx.now, lookups: (0, 1), warnings }
    }

    /// The start of this node.
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    fn joins(&mut self) -> impl Iterator<Item = &mut Join> {
        std::iter::once(&mut self.first).chain(self.later.iter_mut().map(|(_, join)| join))
    }

    /// Begins a join through these seeds, which are `HOST:PORT`.
    pub(crate) fn begin(&mut self, cx: &mut Context, seeds: Vec<String>) -> JoinId {
        self.last_id += 1;
        let mut join = Join::new(cx, seeds, false);
        join.handle_deadline(cx);
        self.later.push((JoinId(self.last_id), join));
        JoinId(self.last_id)
    }

    pub(crate) fn end(&mut self, id: JoinId) {
        self.later.retain(|(other, _)| *other != id);
    }

    fn get(&self, id: Option<JoinId>) -> &Join {
        let later = self.later.iter().find(|(other, _)| Some(*other) == id);
        later.map_or(&self.first, |(_, join)| join)
    }

    /// Whether a join has ended. `None` stands for the first one.
    pub(crate) fn is_done(&self, id: Option<JoinId>) -> bool {
        self.get(id).is_done
    }

    /// Says why a join has not ended.
    pub(crate) fn report(&self, cx: &Context, id: Option<JoinId>) -> String {
        self.get(id).report(cx)
    }

    /// Whether this node may be the restart of a member that others look for at its address: it has
    /// no cluster, and its seeds lead to none.
    pub(crate) fn is_open(&self, cx: &Context) -> bool {
        cx.members.is_empty() && (!self.first.has_other_seeds() || self.first.has_waited(cx.now))
    }

    /// Takes the addresses that the name of a seed was resolved to, or the reason for none.
    pub(crate) fn resolved(
        &mut self,
        cx: &mut Context,
        name: &str,
        result: Result<&[SocketAddr], &str>,
    ) {
        self.joins().for_each(|join| join.resolved(cx, name, result));
    }

    pub(crate) fn address_changed(&mut self, cx: &Context) {
        for join in self.joins() {
            join.address_changed(cx);
        }
    }

    pub(crate) fn answered(&mut self, to: Peer, answer: &Answer) {
        self.joins().for_each(|join| join.answered(to, answer));
    }

    pub(crate) fn handle_heartbeat(&mut self, cx: &Context, peer: Peer, heartbeat: &Heartbeat) {
        self.joins().for_each(|join| join.handle_heartbeat(cx, peer, heartbeat));
    }

    /// Ends the joins that are complete; see [`Join::finish`].
    pub(crate) fn finish(&mut self, cx: &mut Context, is_fetching: impl Fn(Instant) -> bool) {
        let ended = self.joins().map(|join| join.finish(cx, &is_fetching)).filter(|it| *it).count();
        cx.out.has_joined |= ended > 0;
        if self.first.is_done && !std::mem::replace(&mut cx.has_joined, true) {
            let text = match cx.members.alive().len() {
                0 => "no other seed has answered, so this node starts the cluster".to_owned(),
                peers => format!("joined a cluster of {} members", peers + 1),
            };
            cx.out.log(Level::Info, text);
        }
    }

    pub(crate) fn next_deadline(&self, cx: &Context) -> Option<Instant> {
        let joins = std::iter::once(&self.first).chain(self.later.iter().map(|(_, join)| join));
        joins.filter_map(|join| join.next_deadline(cx)).min()
    }

    pub(crate) fn handle_deadline(&mut self, cx: &mut Context) {
        self.joins().for_each(|join| join.handle_deadline(cx));
    }

    /// Contacts some peers that have failed, and at times a seed.
    ///
    /// All members together contact each seed about once in an interval. They contact a peer that
    /// failed n intervals ago with the probability 1/n, and at least one failed peer.
    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        let (alive, failed) = (cx.members.alive().len(), cx.members.in_state(PeerState::Failed));
        let chance = |peer: &Peer| {
            let age = cx.now - cx.members.get(*peer).map_or(cx.now, |member| member.since());
            let chance = cx.config.interval.div_duration_f64(age).min(1.0);
            (*peer, chance.max(1.0 / failed.len() as f64))
        };
        let chances: Vec<(Peer, f64)> = failed.iter().map(chance).collect();
        let sum: f64 = chances.iter().map(|(_, chance)| chance).sum();
        let scale = (MAX_CONTACTED / sum).min(1.0 / (alive + 1) as f64);
        let (peers, seeds) = (alive + failed.len(), self.first.seeds.len());
        for (peer, chance) in chances {
            if cx.rng.f64() < chance * scale {
                cx.notify(Notice::Compare(peer));
            }
        }
        if self.first.is_done && seeds > 0 {
            if alive == 0 || cx.rng.usize(..alive) < seeds {
                let seed = &mut self.first.seeds[cx.rng.usize(..seeds)];
                seed.contact(cx, usize::from(seed.is_addr));
            }
            self.look_up(cx, alive == 0 && peers > 0);
        }
        self.warn(cx);
    }

    /// Resolves the names of seeds again, each time after twice as many intervals.
    fn look_up(&mut self, cx: &mut Context, is_isolated: bool) {
        let longest = match is_isolated {
            true => ISOLATED_LOOKUP_INTERVALS,
            false => LOOKUP_INTERVALS.max(cx.members.alive().len()),
        };
        let (passed, gap) = (self.lookups.0 + 1, self.lookups.1.min(longest * 3 / 2));
        self.lookups = (passed, gap);
        if passed >= gap {
            let names = self.first.seeds.iter().filter(|seed| !seed.is_addr);
            cx.out.resolve.extend(names.map(|seed| seed.name.clone()));
            // Members that started together spread out.
            self.lookups = (0, (gap * 2).min(cx.rng.usize(longest / 2..=longest * 3 / 2)));
        }
    }

    /// Logs that no seed has answered since the start, with the likely causes.
    fn warn(&mut self, cx: &mut Context) {
        // The first node of a cluster may have itself as its seed.
        let is_alone = cx.members.is_empty() && self.first.has_other_seeds();
        let is_late = is_alone && cx.now - self.started >= SEED_TIMEOUT;
        if is_late && self.warnings.allows_once_a_minute(cx.now) {
            let text = format!("no seed has answered: {}; will retry", self.first.report(cx));
            cx.out.log(Level::Warn, text);
        }
    }
}

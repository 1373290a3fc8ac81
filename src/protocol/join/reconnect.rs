//! Keeps looking for failed peers and lost seeds, because they may be the other half of a split
//! cluster.
//!
//! The search for a lost seed never backs off. A seed that knows only itself can't tell a restart
//! from a first start, so it has to be found before it gives up and starts a new cluster. Backing
//! off would save a few datagrams per second, but would split the cluster after a long outage.

use std::time::Duration;

use fastrand::Rng;

use crate::config::Config;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::context::{Context, Notice};
use crate::protocol::join::borrowed_seeds::BorrowedSeeds;
use crate::protocol::join::contacts::{Contacts, as_seed, is_own_seed};
use crate::protocol::join::pacing::{REUSE_WHILE_NEEDED, ROUTINE_REUSE};
use crate::protocol::join::remembered::Remembered;
use crate::protocol::join::seed::Seed;
use crate::protocol::state::Members;

/// How many members look for a lost seed in each interval, on average. A restarted seed waits for
/// three intervals, so in a large cluster it is missed with a probability of e⁻¹². In a small
/// cluster every member looks.
const SEARCHERS: usize = 4;
/// The maximum number of lost seeds that one member looks for per interval.
const MAX_LOST_SEEDS: usize = 8;
/// How many of a seed's addresses are contacted at a time once the node knows all members.
const CONTACTS_PER_SEED: usize = 6;
/// Caps the average number of failed peers that a member contacts per interval.
const MAX_FAILED_CONTACTS: f64 = 32.0;
/// The average number of intervals between routine seed checks. Larger clusters use a longer
/// period, so that the cluster as a whole makes about one check per interval.
const ROUTINE_INTERVALS: usize = 60;
/// An outage of all seeds is reported once it has lasted this long, and for this many routine
/// checks. Time alone proves nothing, because a member of a large cluster rarely looks.
const MIN_OUTAGE: Duration = Duration::from_secs(180);
const MIN_OUTAGE_CHECKS: usize = 3;
/// The time between warnings about the same outage. It does no harm until a node starts.
const OUTAGE_REMINDER: Duration = Duration::from_secs(3_600);

#[derive(Debug)]
pub(super) struct Reconnect {
    /// The live peers that had stopped answering this node at the last interval.
    silent: Vec<PeerAddr>,
    intervals_since_routine: usize,
    intervals_between_routines: usize,
    /// One of this node's last peers, if they have all failed. This outlasts the grace period.
    pub(super) lost_peer: Option<PeerAddr>,
    outage: Option<Outage>,
}

/// A time in which none of the seeds works.
#[derive(Debug)]
struct Outage {
    since: Instant,
    routine_checks: usize,
    warnings: Limiter,
}

impl Reconnect {
    pub(super) fn new() -> Self {
        Reconnect {
            silent: Vec::new(),
            intervals_since_routine: 0,
            intervals_between_routines: 1,
            lost_peer: None,
            outage: None,
        }
    }

    /// Notes who is missing. `silent` are the live peers that have stopped answering this node.
    pub(super) fn handle_interval(&mut self, members: &Members, silent: Vec<PeerAddr>) {
        self.silent = silent;
        let failed = members.in_state(MemberState::Failed).last().copied();
        self.lost_peer = failed.or(self.lost_peer).filter(|_| members.alive().is_empty());
    }

    /// Contacts the seeds that are [lost](Reconnect::is_lost), and occasionally the other seeds too.
    /// A lost seed may restart at any moment, and would start a second cluster unless this one
    /// finds it first.
    pub(super) fn look_for_seeds(
        &mut self,
        cx: &mut Context,
        contacts: &mut Contacts,
        seeds: &mut [Seed],
        borrowed_seeds: &BorrowedSeeds,
        remembered: Option<&mut Remembered>,
    ) {
        let peers = cx.members.alive().len();
        let is_searcher = cx.rng.usize(..=peers) < SEARCHERS;
        let is_routine = self.is_routine_due(peers, &mut cx.rng);
        // This comes first, because contacting an address again discards its last answer.
        if self.is_outage(cx, seeds) {
            let outage = self.outage.get_or_insert(Outage {
                since: cx.now,
                routine_checks: 0,
                warnings: Limiter::default(),
            });
            if is_routine {
                outage.routine_checks += 1;
            }
        } else {
            self.outage = None;
        }
        let mut are_all_lost = true;
        let mut due = Vec::new();
        for (index, seed) in seeds.iter().enumerate() {
            let is_lost = self.is_lost(seed, &cx.members);
            if !is_lost {
                are_all_lost = false;
            }
            // Only the seed's observers know that it has gone silent, so they start looking first.
            let is_observer = seed.members().any(|peer| self.silent.contains(&peer));
            let is_wanted = is_lost && (is_searcher || is_observer);
            if is_routine || is_wanted {
                due.push(index);
            }
        }
        cx.rng.shuffle(&mut due);
        due.truncate(MAX_LOST_SEEDS);
        for index in due {
            let seed = &mut seeds[index];
            let is_lost = self.is_lost(seed, &cx.members);
            let longest_reuse = if is_lost { REUSE_WHILE_NEEDED } else { ROUTINE_REUSE };
            if seed.needs_lookup(cx.now, longest_reuse) {
                self.look_up_seed(cx, contacts, seed);
                if is_lost && seed.has_recent_result(cx.now) {
                    // The contact that followed that result may have been lost.
                    self.contact_seed(cx, contacts, seed);
                }
            } else if is_lost || !seed.is_paced() {
                // A routine check can wait for a fresh result.
                self.contact_seed(cx, contacts, seed);
            }
        }
        borrowed_seeds.ask_if_needed(cx, contacts);
        if is_searcher {
            look_for_peers_without_seeds(cx, contacts, seeds);
            borrowed_seeds.look_for_cluster(cx, contacts);
        }
        let needs_stand_ins = are_all_lost || peers == 0;
        if needs_stand_ins
            && is_searcher
            && let Some(remembered) = remembered
        {
            remembered.contact(cx, contacts, 1);
        }
    }

    /// How long no seed has worked, if a warning about that is due.
    pub(super) fn outage_to_report(&mut self, now: Instant) -> Option<Duration> {
        let outage = self.outage.as_mut()?;
        let length = now - outage.since;
        let is_long = outage.routine_checks >= MIN_OUTAGE_CHECKS && length >= MIN_OUTAGE;
        (is_long && outage.warnings.allows(now, OUTAGE_REMINDER, 1)).then_some(length)
    }

    /// Whether no seed would work for a node that starts now, and so has no earlier lookups to go
    /// by. A node that is cut off from its peers can't tell.
    fn is_outage(&self, cx: &Context, seeds: &[Seed]) -> bool {
        let members = &cx.members;
        let is_useless =
            |seed: &Seed| self.is_lost(seed, members) || seed.lookup_problem(cx.now).is_some();
        let expects_peers = !members.alive().is_empty() || self.lost_peer.is_some();
        let hears_peer =
            || members.alive().iter().any(|it| is_in_touch(members, &self.silent, *it));
        !seeds.is_empty() && seeds.iter().all(is_useless) && (!expects_peers || hears_peer())
    }

    /// Whether a seed leads to no live member.
    fn is_lost(&self, seed: &Seed, members: &Members) -> bool {
        let leads_to_peer = seed.members().any(|peer| is_in_touch(members, &self.silent, peer));
        !leads_to_peer && !seed.includes(members.me())
    }

    /// Counts an interval, and returns whether a routine check is due. Checks are frequent at
    /// first, then back off.
    fn is_routine_due(&mut self, peers: usize, rng: &mut Rng) -> bool {
        self.intervals_since_routine += 1;
        if self.intervals_since_routine < self.intervals_between_routines {
            return false;
        }
        // Jitter spreads out members that started together.
        let mean = ROUTINE_INTERVALS.max(peers);
        let longest = rng.usize(mean / 2..=mean * 3 / 2);
        self.intervals_since_routine = 0;
        self.intervals_between_routines = (self.intervals_between_routines * 2).min(longest);
        true
    }

    /// Requests a lookup. Only a fresh result is safe to use, because an old address may belong to
    /// another cluster by now. If the lookups fail, or return more addresses than can be contacted
    /// in one go, this node also looks for a member that it used to know at one of them.
    fn look_up_seed(&self, cx: &mut Context, contacts: &mut Contacts, seed: &mut Seed) {
        let was_answered = seed.look_up(cx);
        let mut known: Vec<PeerAddr> = seed.addresses().collect();
        if was_answered && known.len() <= CONTACTS_PER_SEED {
            return;
        }
        known.retain(|peer| {
            cx.members.get(*peer).is_some() && !is_in_touch(&cx.members, &self.silent, *peer)
        });
        if let Some(peer) = cx.rng.choice(known) {
            contacts.try_old_address(cx, peer.socket_addr());
        }
    }

    pub(super) fn contact_seed(&self, cx: &mut Context, contacts: &mut Contacts, seed: &mut Seed) {
        let is_in_touch = |members: &Members, peer| is_in_touch(members, &self.silent, peer);
        seed.contact(cx, contacts, CONTACTS_PER_SEED, is_in_touch);
    }
}

/// Contacts some of the failed peers. The live members share this work.
pub(super) fn look_for_failed_peers(cx: &mut Context, contacts: &mut Contacts) {
    let chances = contact_chances(cx.now, &cx.members, &cx.config);
    let expected_contacts: f64 = chances.iter().map(|(_, chance)| chance).sum();
    let live_members = cx.members.alive().len() + 1;
    let own_share = (1.0 / live_members as f64).min(MAX_FAILED_CONTACTS / expected_contacts);
    for (peer, chance) in chances {
        if cx.rng.f64() < chance * own_share {
            look_for(cx, contacts, peer);
        }
    }
}

/// Contacts a member's last known address, asking either for the same run or for a node with
/// the same seed. The same run answers both, unless it has forgotten this node.
fn look_for(cx: &mut Context, contacts: &mut Contacts, peer: PeerAddr) {
    if cx.rng.u8(..4) == 0 {
        cx.notify(Notice::Compare(peer));
    } else {
        contacts.try_old_address(cx, peer.socket_addr());
    }
}

/// Contacts the latest departed peers that have no seeds. They depend on being found like a
/// seed, even if they aren't in anyone's list.
fn look_for_peers_without_seeds(cx: &mut Context, contacts: &mut Contacts, seeds: &[Seed]) {
    for state in [MemberState::Failed, MemberState::Left] {
        let is_wanted = |peer: &PeerAddr| {
            let is_listed = || seeds.iter().any(|seed| seed.includes(*peer));
            is_own_seed(&cx.members, *peer) && !is_listed()
        };
        let departed = cx.members.in_state(state).iter().rev().copied();
        let wanted: Vec<PeerAddr> = departed.filter(is_wanted).take(MAX_LOST_SEEDS).collect();
        for peer in wanted {
            contacts.send(cx, peer.socket_addr(), as_seed(peer));
        }
    }
}

/// The failed peers, each with the probability that some member contacts it in this interval.
///
/// That is 1/n for a peer that failed n intervals ago, but high enough that the cluster contacts at
/// least one failed peer in each interval, on average. The latest failures get half a contact, a
/// quarter and so on, so that members that are long dead can't delay the end of a partition.
fn contact_chances(now: Instant, members: &Members, config: &Config) -> Vec<(PeerAddr, f64)> {
    let age =
        |peer: PeerAddr| members.get(peer).map_or(Duration::ZERO, |member| now - member.since());
    let mut failed = members.in_state(MemberState::Failed).to_vec();
    failed.reverse();
    // A peer may have been forgotten only because this node couldn't reach it.
    for &peer in members.in_state(MemberState::Forgotten).iter().rev() {
        if age(peer) >= config.grace {
            break;
        }
        if members.is_out_of_reach(peer) {
            failed.push(peer);
        }
    }
    let min_chance = 1.0 / failed.len() as f64;
    let chance = |peer| config.interval.div_duration_f64(age(peer)).min(1.0).max(min_chance);
    let halves = std::iter::successors(Some(0.5), |half| Some(half / 2.0));
    failed.into_iter().zip(halves).map(|(peer, half)| (peer, chance(peer).max(half))).collect()
}

/// Whether a peer is alive, and nothing suggests otherwise.
fn is_in_touch(members: &Members, silent: &[PeerAddr], peer: PeerAddr) -> bool {
    let is_suspected = members.get(peer).is_some_and(|member| member.is_suspected());
    members.is_alive(peer) && !is_suspected && !silent.contains(&peer)
}

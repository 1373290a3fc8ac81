//! Where members run, which zones they claim, and the checks of everything that depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::with_core;
use grapevine_cluster::{MemberFilter, Node, PeerAddr};
use strum::VariantArray;

use crate::checker::Rule;
use crate::torture::coverage::Operation;
use crate::torture::excuse::Excuse;
use crate::torture::plan::{Fault, FaultKind, SITES, pick, site_of};
use crate::torture::run::Run;

/// Long enough for a network that counts as healthy.
const PING_TIMEOUT: Duration = Duration::from_millis(400);
/// How much a clock can be off in either direction, with a margin.
const DRIFT: f64 = 0.06;

/// What members are told about their zones. It has no effect on where they really run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Zoning {
    /// No member has a zone.
    Unused,
    /// Each member has the zone of its site.
    Right,
    /// The same, but every other member has none.
    Incomplete,
    /// One member has a zone to itself, and the rest share one.
    Uneven,
    /// Each zone has members at all sites.
    Wrong,
    /// No two members have the same zone, and the names are as long as they can be.
    AllDifferent,
}

impl Zoning {
    pub(super) fn random(rng: &mut Rng) -> Zoning {
        use Zoning::{AllDifferent, Incomplete, Right, Uneven, Unused, Wrong};
        pick(rng, [Unused, Unused, Unused, Right, Right, Incomplete, Uneven, Wrong, AllDifferent])
    }

    /// The `zone` setting of a member.
    pub(super) fn zone_of(self, member: usize) -> Option<String> {
        match self {
            Zoning::Unused => None,
            Zoning::Incomplete if member % 2 == 1 => None,
            Zoning::Right | Zoning::Incomplete => Some(zone_name(site_of(member))),
            Zoning::Uneven => Some(zone_name(if member == 1 { 1 } else { 0 })),
            Zoning::Wrong => Some(zone_name(member / SITES)),
            Zoning::AllDifferent => Some(format!("{member:032}")),
        }
    }
}

/// Draws the zone of any site, or none.
pub(super) fn random_zone(rng: &mut Rng) -> Option<String> {
    Some(rng.usize(..=SITES)).filter(|site| *site < SITES).map(zone_name)
}

fn zone_name(site: usize) -> String {
    format!("zone-{site}")
}

impl Run<'_> {
    /// Checks the zone in which one process lists another.
    pub(super) fn check_zone(&mut self, id: usize, other: usize) {
        let reader = &self.processes[id];
        let other = &self.processes[other];
        let Some(info) = reader.node.member(other.peer) else { return };
        if info.generation == other.node.generation() {
            let real = with_core(&other.node, |core, _| core.config().zone.clone());
            let problem = (info.zone != real)
                .then(|| format!("it lists {} in {:?}, not {real:?}", other.peer, info.zone));
            self.check(Rule::ZonesAreReported, id, problem);
        }
    }

    /// Checks that three spread owners are in as many zones as there are.
    pub(super) fn check_spread_owners(&mut self, id: usize) {
        self.count(Operation::SpreadOwners);
        let node = &self.processes[id].node;
        let all = node.owners("any key", usize::MAX, MemberFilter::alive());
        let spread = node.spread_owners("any key", 3, MemberFilter::alive());
        let is_spread = spread.len() == all.len().min(3)
            && spread.first() == all.first()
            && count_zones(node, &spread) == count_zones(node, &all).min(3);
        let problem = (!is_spread).then(|| format!("it picks {spread:?} of {all:?}"));
        self.check(Rule::OwnersAreSpread, id, problem);
    }

    /// Lets one random member ping another.
    pub(super) fn ping(&mut self, rng: &mut Rng) {
        let members = [(); 2].map(|()| rng.usize(..self.members.len()));
        let [Some(id), Some(other)] = members.map(|member| self.awake(member)) else { return };
        let from = &self.processes[id];
        let to = &self.processes[other];
        if id == other || !from.lists_as_alive(to) || !to.lists_as_alive(from) {
            return;
        }
        let began = self.now();
        let generations = || [from.node.generation(), to.node.generation()];
        let before = generations();
        let links = self.torture.links.between(from.member, to.member);
        let overflows = || self.sim.engine().statistics().overflowed;
        let earlier_overflows = overflows();
        let result = from.node.ping(to.peer, PING_TIMEOUT + links.loaded_round_trip());
        let crosses_a_link = !(links.of(0).is_lan() && links.of(1).is_lan());
        let was_dropped = result.is_err() && crosses_a_link && overflows() > earlier_overflows;
        let is_right = match result {
            Ok(round_trip) => {
                let on_links =
                    if links.is_one_site() { Duration::ZERO } else { links.steady_round_trip() };
                let shortest = on_links + self.shortest_round_trip(from.member, to.member);
                // A recorder's copy of the answer may bypass both the sites and the links.
                let may_be_copy = self.torture.plan.has(FaultKind::Recorder);
                let took = self.now() - began;
                (may_be_copy || round_trip >= shortest.mul_f64(1.0 - DRIFT))
                    && round_trip.abs_diff(took) <= took.mul_f64(DRIFT)
            }
            Err(_) => !self.is_network_healthy(began) || generations() != before,
        };
        let problem = format!("a ping of {} took {:?}: {result:?}", to.peer, self.now() - began);
        self.count(Operation::Ping);
        let excuse = was_dropped.then_some(Excuse::DroppedPing);
        let problem = (!is_right).then_some(problem);
        self.check_unless(excuse, Rule::PingsMeasureTheRoundTrip, id, problem);
        self.look_everywhere();
    }

    /// The round trip that the distance between two members causes.
    fn shortest_round_trip(&self, one: usize, other: usize) -> Duration {
        let one_way = self.active_faults().filter_map(|fault| match fault {
            Fault::BetweenSites(faults) if site_of(one) != site_of(other) => {
                Some(faults.delay.start)
            }
            _ => None,
        });
        one_way.max().unwrap_or_default() * 2
    }
}

fn count_zones(node: &Node, members: &[PeerAddr]) -> usize {
    let zones = members.iter().filter_map(|peer| node.member(*peer)).map(|info| info.zone);
    zones.collect::<BTreeSet<_>>().len()
}

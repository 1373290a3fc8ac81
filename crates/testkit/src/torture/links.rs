//! Deployments whose links are always slow or long, and the time that such links need.
//!
//! Links are part of the deployment rather than a fault. A check that assumes a LAN adds the time
//! that follows from their delays and rates. For data, that is 12 round trips, one full queue, and
//! four times as long as the data takes at the link's rate, or at 256 kB per round trip if that is
//! less.
//!
//! Rates go down to 256 kbit/s and may differ by direction, queues hold up to 2 s of traffic, and
//! round trips take up to 1.5 s. Two links in three have jitter or deliver in bursts, which delays
//! a datagram by up to 150 ms. In some runs, up to five members share one link, whose rate is the
//! sum of theirs. The other members are on a LAN. The scenarios in
//! `tests/protocol/detection/bursts.rs` cover slower links, down to 64 kbit/s.
//!
//! The runs avoid deployments that no protocol could serve, so `Links::random` fits the links to
//! the heartbeat interval and to the ordinary writes. Write loops and bursts aren't limited,
//! because they end. But the holder of a lease only writes a burst of keys if the links carry it
//! before the lease runs out.

use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose};
use grapevine_cluster::sim::{Link, Sim};
use grapevine_cluster::{Config, PeerAddr};
use strum::VariantArray;

use crate::torture::coverage::{Coverage, Item};
use crate::torture::plan::{log_uniform, pick};
use crate::{ms, secs};

/// 256 kbit/s.
const SLOWEST_RATE: u64 = 32_000;
/// The rate of a link that is only long: 10 Mbit/s.
const FAST_RATE: u64 = 1_250_000;
/// A steady load may fill one part in this many of the slowest link.
const HEADROOM: f64 = 8.0;
/// Behind a link with a longer round trip, a publisher may have to send a copy to each peer.
const FORWARDING_ROUND_TRIP: Duration = ms(600);
/// Moving a byte may cost this many, because of headers, duplicates and the steady load.
const BYTES_PER_BYTE: f64 = 4.0;
/// What `limits.transfer_datagrams` allows by default, however fast a link is.
const BYTES_PER_ROUND_TRIP: f64 = 256_000.0;
/// The round trips that it may take to find out what is missing, to open a window, and to repeat
/// what a full queue has dropped.
const ROUND_TRIPS: u32 = 12;
/// The most members that share a link.
const LARGEST_SITE: usize = 5;

/// The links of all members, by their numbers. It is empty if they all share a LAN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links(Vec<Access>);

/// How one host is connected to the LAN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    uplink: Link,
    downlink: Link,
    /// How many other members share these links. The rates are each member's share.
    mates: u64,
}

/// What the coverage counts about links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(super) enum Trait {
    /// Any deployment with links.
    Any,
    /// A link has the lowest rate.
    Slowest,
    /// Two members have a round trip of more than a second.
    Long,
    Asymmetric,
    Jitter,
    Bursts,
    /// Several members are behind the same links.
    Shared,
    /// At least two other members share a LAN.
    BesideLan,
    WithoutLan,
}

impl Links {
    /// Whether the random run with this seed has links by default. Every third one does, so that
    /// even a few seeds include one.
    pub fn are_default_for(seed: u64) -> bool {
        seed.is_multiple_of(3)
    }

    /// Draws links that can serve a cluster with this heartbeat interval, whose applications write
    /// `load` bytes per second in all.
    ///
    /// No round trip is longer than 1.5 intervals and no queue longer than two, because a failure
    /// detector has to be set up for its network. Every link is [`HEADROOM`] times as fast as the
    /// load.
    pub(super) fn random(seed: u64, members: usize, interval: Duration, load: f64) -> Links {
        let mut rng = Draws::new(seed, [u64::MAX, 5]).rng(Purpose::Plan);
        let remote = pick(&mut rng, [1, 1, members / 2, members.saturating_sub(2), members]).max(1);
        let unit = interval.min(secs(1));
        // A round trip crosses four links if both members are remote, and otherwise two.
        let longest_delay = unit * 3 / 2 / if remote > 1 { 4 } else { 2 };
        let slowest_rate = SLOWEST_RATE.max((load * HEADROOM) as u64);
        let mut hosts = vec![Access::default(); members];
        for host in hosts.iter_mut().take(remote) {
            *host = Access::random(slowest_rate, longest_delay, unit * 2, &mut rng);
        }
        let mut radio_rng = Draws::new(seed, [u64::MAX, 7]).rng(Purpose::Plan);
        for host in hosts.iter_mut().take(remote) {
            host.make_uneven(
                (unit * 3 / 20).min(longest_delay.saturating_sub(host.uplink.delay)),
                &mut radio_rng,
            );
        }
        rng.shuffle(&mut hosts);
        if members > 2 && remote > 1 && rng.u8(..4) == 0 {
            form_site(&mut hosts, rng.usize(2..=remote.min(members - 1).min(LARGEST_SITE)));
        }
        Links(hosts)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The links of a member. Members that were added later are on the LAN.
    pub(super) fn of(&self, member: usize) -> Access {
        self.0.get(member).copied().unwrap_or_default()
    }

    /// Gives an address the links of the member that is about to start there, or else puts it on
    /// the LAN.
    pub(super) fn connect(&self, sim: &Sim, member: Option<usize>, address: PeerAddr) {
        if self.is_empty() {
            return;
        }
        let Access { uplink, downlink, mates } = member.map(|it| self.of(it)).unwrap_or_default();
        if mates == 0 {
            return sim.set_links(address, uplink, downlink);
        }
        let for_all = |mut link: Link| {
            link.bytes_per_second = link.bytes_per_second.map(|share| share * (mates + 1));
            link
        };
        let gateway = "192.0.2.254:1".parse().expect("an address");
        sim.set_links(gateway, for_all(uplink), for_all(downlink));
        sim.engine().share_links(address, gateway);
    }

    /// The links of these members alone.
    pub(super) fn between(&self, one: usize, other: usize) -> Links {
        Links(vec![self.of(one), self.of(other)])
    }

    /// Whether the members reach each other without the links that they share.
    pub(super) fn is_one_site(&self) -> bool {
        self.0.iter().all(|host| host.mates > 0)
    }

    /// The lowest rate of any link in bytes per second, which is infinite on a LAN.
    pub(super) fn rate(&self) -> f64 {
        self.0.iter().map(Access::rate).fold(f64::INFINITY, f64::min)
    }

    /// The share of a load, given in bytes per second, that the links can carry for good.
    pub(super) fn share_of(&self, load: f64) -> f64 {
        (self.rate() / HEADROOM / load).min(1.0)
    }

    /// Like [`Links::share_of`], for the messages of one member with this many peers. "Slow links"
    /// in SHARING_RULES.md states the limit.
    pub(super) fn share_of_messages(&self, load: f64, host: Option<usize>, peers: usize) -> f64 {
        let share = self.share_of(load);
        let Some(publisher) = host else { return share };
        let others = (0..self.len()).filter(|other| *other != publisher);
        let round_trip = others.map(|other| self.between(publisher, other).round_trip()).max();
        if round_trip <= Some(FORWARDING_ROUND_TRIP) {
            return share;
        }
        share.min(self.of(publisher).rate() / BYTES_PER_BYTE / peers as f64 / load)
    }

    /// Whether two members talk across a slow link that several members share, and whose queue can
    /// hold a datagram for longer than this.
    pub(super) fn cross_shared_queue(&self, one: usize, other: usize, time: Duration) -> bool {
        let pair = self.between(one, other);
        let has_such_queue = |host: &Access| {
            let queue = drain_time(host.uplink).max(drain_time(host.downlink));
            host.mates > 0 && host.rate() < FAST_RATE as f64 && queue > time
        };
        !pair.is_one_site() && pair.0.iter().any(has_such_queue)
    }

    /// The longest round trip between two members while all queues are empty.
    pub(super) fn round_trip(&self) -> Duration {
        self.worst_pair(transit_time)
    }

    /// The same without any jitter or bursts.
    pub(super) fn steady_round_trip(&self) -> Duration {
        self.worst_pair(|link| link.delay)
    }

    /// The longest round trip between two members while all queues are full.
    pub(super) fn loaded_round_trip(&self) -> Duration {
        self.worst_pair(|link| transit_time(link) + drain_time(link))
    }

    /// How much longer than on a LAN it may take to get this many bytes to every member.
    pub(super) fn time_for(&self, bytes: usize) -> Duration {
        let links = self.0.iter().flat_map(|host| [host.uplink, host.downlink]);
        let queue = links.map(drain_time).max().unwrap_or_default();
        let rate = self.rate().min(BYTES_PER_ROUND_TRIP / self.round_trip().as_secs_f64());
        let sending = Duration::from_secs_f64(bytes as f64 * BYTES_PER_BYTE / rate);
        self.round_trip() * ROUND_TRIPS + queue + sending
    }

    /// Like [`Links::time_for`], for a member with these settings and datagrams of this size.
    pub(super) fn time_to_fetch(&self, bytes: usize, config: &Config, datagram: usize) -> Duration {
        // Some members are set up to fetch only a few small datagrams per round trip, of which
        // headers and the other transfers take half.
        let window = config.limits.transfer_datagrams * datagram;
        self.time_for(bytes) + self.round_trip() * (bytes * 2 / window) as u32
    }

    /// How many remote members a change may pass through, if each passes it on to two others.
    pub(super) fn hops(&self) -> usize {
        let remote = self.0.iter().filter(|host| !host.is_lan()).count();
        remote.next_power_of_two().ilog2() as usize
    }

    pub(super) fn count(&self, coverage: &mut Coverage) {
        if self.is_empty() {
            return;
        }
        let on_lan = self.0.iter().filter(|host| host.is_lan()).count();
        let traits = [
            (Trait::Any, true),
            (Trait::Slowest, self.rate() <= SLOWEST_RATE as f64),
            (Trait::Long, self.round_trip() > secs(1)),
            (Trait::Asymmetric, self.0.iter().any(|host| host.uplink != host.downlink)),
            (Trait::Jitter, self.0.iter().any(|host| !host.uplink.jitter.is_zero())),
            (Trait::Bursts, self.0.iter().any(|host| !host.uplink.gap.is_zero())),
            (Trait::Shared, self.0.iter().any(|host| host.mates > 0)),
            (Trait::BesideLan, on_lan >= 2),
            (Trait::WithoutLan, on_lan == 0),
        ];
        for (kind, applies) in traits {
            if applies {
                coverage.count(Item::Links(kind));
            }
        }
    }

    /// Adds up a time over the uplinks and downlinks of the two members for which it is longest.
    fn worst_pair(&self, time: impl Fn(Link) -> Duration) -> Duration {
        let mut times: Vec<_> =
            self.0.iter().map(|it| time(it.uplink) + time(it.downlink)).collect();
        times.sort();
        times.iter().rev().take(2).sum()
    }
}

impl Access {
    pub(super) fn is_lan(&self) -> bool {
        *self == Access::default()
    }

    /// The rate of the slower direction in bytes per second, which is infinite on the LAN.
    pub(super) fn rate(&self) -> f64 {
        let rates = [self.uplink, self.downlink].into_iter().flat_map(|it| it.bytes_per_second);
        rates.min().map_or(f64::INFINITY, |rate| rate as f64)
    }

    /// Gives two hosts in three jitter or bursts, which delay a datagram by up to `longest`.
    fn make_uneven(&mut self, longest: Duration, rng: &mut Rng) {
        let delay = longest / pick(rng, [1, 1, 3]);
        let burst = delay.mul_f64(pick(rng, [0.1, 1.0, 4.0]));
        let kind = rng.usize(..3);
        for link in [&mut self.uplink, &mut self.downlink] {
            *link = [*link, link.with_jitter(delay), link.with_bursts(burst, delay)][kind];
        }
    }

    /// Draws links that are slow, long or both.
    fn random(
        slowest_rate: u64,
        longest_delay: Duration,
        longest_queue: Duration,
        rng: &mut Rng,
    ) -> Access {
        let slow = slowest_rate * pick(rng, [1, 1, 2, 4]);
        let short = log_uniform(rng, ms(2), ms(40));
        let long = longest_delay.mul_f64(pick(rng, [0.2, 0.5, 1.0, 1.0]));
        let fast = FAST_RATE.max(slow);
        let (rate, delay) = pick(rng, [(slow, short), (slow, short), (slow, long), (fast, long)]);
        let queue = longest_queue / pick(rng, [1, 1, 4, 10]);
        let link = Link::UNLIMITED.with_delay(delay).with_queue(queue);
        let (up, down) = pick(rng, [(1, 1), (1, 1), (1, 1), (1, 4), (1, 8), (4, 1)]);
        Access {
            uplink: link.with_bytes_per_second(rate * up),
            downlink: link.with_bytes_per_second(rate * down),
            mates: 0,
        }
    }
}

/// Puts this many remote hosts behind the links of the first one.
fn form_site(hosts: &mut [Access], size: usize) {
    let mut shared = None;
    for host in hosts.iter_mut().filter(|host| !host.is_lan()).take(size) {
        *host = *shared.get_or_insert(Access { mates: size as u64 - 1, ..*host });
    }
}

/// The longest time that a link takes while its queue is empty.
fn transit_time(link: Link) -> Duration {
    link.delay + link.jitter + link.gap
}

/// How long a link takes to send a full queue.
fn drain_time(link: Link) -> Duration {
    if link.bytes_per_second.is_some() { link.queue } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_links_reach_their_limits_but_never_exceed_them() {
        let draw = |interval, load| -> Vec<Links> {
            (0..200)
                .map(|seed| Links::random(seed, 1 + seed as usize % 8, interval, load))
                .collect()
        };
        let longest = |all: &[Links]| all.iter().map(Links::round_trip).max();
        let slowest = |all: &[Links]| all.iter().map(|links| links.rate() as u64).min();

        let quiet = draw(secs(2), 100.0);
        assert_eq!(longest(&quiet), Some(ms(1_500)));
        assert_eq!(slowest(&quiet), Some(32_000));

        let demanding = draw(ms(400), 10_000.0);
        assert_eq!(longest(&demanding), Some(ms(600)));
        assert_eq!(slowest(&demanding), Some(80_000));
    }
}

//! The overload trial, which follows every run that has [`Links`].
//!
//! A new cluster with default settings starts on the same links, and one member publishes a modest,
//! steady load. Bursts and outages then overload the links, one at a time. After each of them,
//! every member has to catch up in a time that fits its link, and traffic has to return to what it
//! was before. The trial uses only the public API.
//!
//! The steady load is up to 20 messages a second. They come from the best-connected member or, in
//! every fourth run, from the second slowest. The members may or may not have zones.
//!
//! First the slowest member restarts, and then three overloads follow. Two are drawn from an import
//! of shared keys, many small values, a few large values (100 to 300 kB in each case) and an
//! outage. The last is 45 s of messages that either fill a quarter of the slowest link or exceed
//! it. Throughout, every gap between messages has to be reported, and congestion must not make any
//! member fail.
//!
//! When a member catches up, its data counts once for each of the log₂ n remote members that may
//! have to relay it, and at least twice if it comes from a remote member.

mod cluster;

use std::time::Duration;

use strum::VariantArray;

use crate::checker::Rule;
use crate::secs;
use crate::torture::Outcome;
use crate::torture::coverage::Item;
use crate::torture::excuse::Excuse;
use crate::torture::links::Links;
use crate::torture::plan::pick;
use crate::torture::topics::RETENTION;
use cluster::{Cluster, LEASE_TTL, Played, RENEW_EVERY, Stream};

/// How long catching up may take on a LAN, after a burst and after an outage.
const AFTER_BURST: Duration = secs(5);
const AFTER_OUTAGE: Duration = secs(10);
/// The size of the small and the large values of a burst.
const SMALL_BYTES: usize = 200;
const LARGE_BYTES: usize = 50_000;
/// What its key and its headers add to a value or a message.
const OVERHEAD_BYTES: usize = 50;
/// A shared key is also announced on each of four links.
const ANNOUNCEMENT_BYTES: usize = 4 * 30;
/// How long a stream of messages lasts. That is longer than the TTL of the publisher's lease.
const STREAM_LENGTH: Duration = secs(45);
/// Streams stay well within what a publisher can send by default, which is 200 kB/s.
const FASTEST_STREAM: f64 = 100_000.0;
/// Without zones, a member keeps its direct links for this long after its neighbors were slow.
const DIRECT_LINKS: Duration = secs(60);
/// The period over which traffic is measured.
const WINDOW: Duration = secs(10);
/// Traffic is back to normal at this multiple of what it was, plus these bytes per second.
const NORMAL_FACTOR: f64 = 1.5;
const NORMAL_MARGIN: f64 = 2_000.0;

/// What fills the links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(super) enum Overload {
    /// Any member writes hundreds of shared keys at once.
    Import,
    /// Any member writes hundreds of small values to its map.
    ManyValues,
    /// Any member writes a few large values to its map.
    LargeValues,
    /// The slowest member is cut off for 5 to 30 seconds.
    Outage,
    /// The payloads of messages fill a quarter of the slowest link.
    FullStream,
    /// The payloads of messages exceed the slowest link by half, up to [`FASTEST_STREAM`].
    Flood,
}

/// Runs the trial on these links, and adds its results to the outcome of the run before it.
pub(super) fn add_trial(outcome: &mut Outcome, seed: u64, links: &Links, has_keys: bool) {
    links.count(&mut outcome.coverage);
    if links.len() < 2 {
        return;
    }
    let mut cluster = Cluster::new(seed, links, has_keys);
    if !outcome.record.is_empty() {
        cluster.sim.engine().record();
    }
    let played = cluster.play();
    cluster.add_to(outcome, played);
}

impl Cluster<'_> {
    fn play(&mut self) -> Played {
        let quiet_join = self.set_up()?;
        self.begin("the steady load");
        self.stream = self.steady_stream();
        // Expiring messages cause traffic too, so it is steady only once the first ones expire.
        self.work_for(RETENTION + secs(5))?;
        self.catch_up(self.publisher, 0, AFTER_BURST, |_, _| true)?;
        let normal = self.measure_traffic()?;
        self.rejoin(quiet_join)?;

        use Overload::{Flood, FullStream, Import, LargeValues, ManyValues, Outage};
        let mut overloads = vec![Import, ManyValues, LargeValues, Outage];
        self.rng.shuffle(&mut overloads);
        overloads.truncate(2);
        // Messages come last, because their expiry would disturb the next measurement.
        overloads.push(pick(&mut self.rng, [FullStream, Flood]));
        for overload in overloads {
            self.begin(format_args!("{overload:?}"));
            self.coverage.count(Item::Overload(overload));
            let mut aftermath = if self.has_zones { Duration::ZERO } else { DIRECT_LINKS };
            match overload {
                Import | ManyValues | LargeValues => self.write_burst(overload)?,
                Outage => self.cut_off_the_slowest()?,
                FullStream | Flood => {
                    self.publish_more(overload)?;
                    aftermath = RETENTION;
                }
            }
            self.await_normal_traffic(&normal, aftermath)?;
        }
        Ok(())
    }

    /// Starts the members, and returns how long the slowest one takes to join the quiet cluster.
    fn set_up(&mut self) -> Played<Duration> {
        let slowest = self.slowest;
        let others: Vec<usize> = (0..self.links.len()).filter(|it| *it != slowest).collect();
        for &member in &others {
            self.start(member)?;
        }
        for member in others {
            self.await_join(member)?;
        }
        self.work_for(secs(5))?;
        self.start(slowest)?;
        let took = self.await_join(slowest)?;
        self.work_for(secs(5) + self.links.time_for(0))?;
        Ok(took)
    }

    /// Restarts the slowest member, now that a minute of messages is being retained.
    fn rejoin(&mut self, quiet_join: Duration) -> Played {
        self.begin("a join beside old messages");
        self.leave(self.slowest);
        self.work_for(secs(5))?;
        self.start(self.slowest)?;
        let took = self.await_join(self.slowest)?;
        let allowed = quiet_join * 2 + secs(2) + self.links.round_trip() * 4;
        let problem = format!(
            "it took {took:.1?} to join, and {quiet_join:.1?} without messages; the limit is \
             {allowed:.1?}"
        );
        self.check(Rule::JoinsSkipOldMessages, self.slowest, (took > allowed).then_some(problem));
        self.catch_up(self.publisher, 0, AFTER_BURST, |_, _| true)
    }

    fn write_burst(&mut self, overload: Overload) -> Played {
        let anyone = self.rng.usize(..self.links.len());
        let mut writer = pick(&mut self.rng, [self.publisher, self.slowest, anyone]);
        let size = if overload == Overload::LargeValues { LARGE_BYTES } else { SMALL_BYTES };
        let count = self.rng.usize(100_000..=300_000) / size;
        let announcements = if overload == Overload::Import { ANNOUNCEMENT_BYTES } else { 0 };
        let bytes = count * (size + OVERHEAD_BYTES + announcements);
        // The keys of one map arrive in order, so the holder of a lease can only write as much as
        // the links carry before that runs out.
        let outlasts_lease = self.time_for(writer, self.slowest, bytes) > LEASE_TTL - RENEW_EVERY;
        if overload == Overload::ManyValues && writer == self.publisher && outlasts_lease {
            self.coverage.count(Item::Excuse(Excuse::LeaseBehindBulkWrite));
            writer = (writer + 1) % self.links.len();
        }
        self.note(format_args!("lets member {writer} write {count} values of {size} bytes"));
        self.is_overloaded = true;
        let prefix = format!("{overload:?}/");
        let node = self.members[&writer].node.clone();
        for number in 0..count {
            let key = format!("{prefix}{number}");
            let value = format!("{number:0size$}");
            let error = if overload == Overload::Import {
                node.shared().set(&key, &value).err()
            } else {
                node.set(&key, &value).err()
            };
            self.check(Rule::RejectionsAreJustified, writer, error.map(|it| it.to_string()));
        }
        self.catch_up(writer, bytes, AFTER_BURST, |cluster, member| {
            let reader = &cluster.members[&member].node;
            if overload == Overload::Import {
                reader.stats().shared_keys == count
            } else {
                reader.find(&prefix).len() == count
            }
        })
    }

    fn cut_off_the_slowest(&mut self) -> Played {
        let length = secs(pick(&mut self.rng, [5, 5, 12, 30]));
        self.note(format_args!("cuts off member {} for {length:?}", self.slowest));
        self.is_overloaded = true;
        self.has_outage = true;
        self.sim.isolate(self.members[&self.slowest].node.addr());
        self.work_for(length)?;
        self.sim.heal();
        self.catch_up(self.publisher, self.stream.bytes_in(length), AFTER_OUTAGE, |_, _| true)
    }

    fn publish_more(&mut self, overload: Overload) -> Played {
        let is_flood = overload == Overload::Flood;
        let fits = self.payload_that_fits().min(FASTEST_STREAM / 2.0);
        let payload = if is_flood { (fits * 6.0).min(FASTEST_STREAM) } else { fits };
        // More than 100 messages a second would take long to simulate.
        let size = pick(&mut self.rng, [100, 100, 400, 1_000]).max(payload as usize / 100);
        let stream = Stream { size, per_second: payload / size as f64 };
        self.note(format_args!("publishes {stream:?}"));
        self.is_overloaded = is_flood;
        self.is_flooded = is_flood;
        self.stream = stream;
        let before = self.members[&self.slowest].received;
        self.work_for(STREAM_LENGTH)?;
        self.stream = self.steady_stream();
        if !is_flood {
            // A member that keeps up is at most a few seconds behind.
            return self
                .catch_up(self.publisher, stream.bytes_in(secs(2)), AFTER_BURST, |_, _| true);
        }
        let received = (self.members[&self.slowest].received - before) * size;
        let least = fits / 2.0 * STREAM_LENGTH.as_secs_f64();
        let problem = format!("it got {received} bytes of payload, although {least:.0} fit twice");
        let is_starved = (received as f64) < least;
        self.check(Rule::MessagesThatFitArrive, self.slowest, is_starved.then_some(problem));
        // However much a member has missed, all of it expires within the retention period.
        let missed = self.stream.bytes_in(RETENTION);
        self.catch_up(self.publisher, missed, RETENTION + AFTER_BURST, |_, _| true)
    }

    /// The bytes of payload per second that every member has to get: a quarter of the slowest link.
    /// A publisher that isn't on the LAN has to send several copies over its own link.
    fn payload_that_fits(&self) -> f64 {
        let quarter = self.links.rate() / 4.0;
        if self.links.of(self.publisher).is_lan() { quarter } else { quarter / 4.0 }
    }

    /// Up to 20 small messages per second, and at most a quarter of what fits.
    fn steady_stream(&self) -> Stream {
        Stream { size: 100, per_second: (self.payload_that_fits() / 4.0 / 100.0).min(20.0) }
    }

    /// Checks that each member soon has a recent message, and everything else that it has missed.
    /// That is `bytes` from `source`, for which a LAN would need `on_a_lan`.
    fn catch_up(
        &mut self,
        source: usize,
        bytes: usize,
        on_a_lan: Duration,
        has_all: impl Fn(&Self, usize) -> bool,
    ) -> Played {
        let start = self.now();
        let mut behind: Vec<usize> = self.members.keys().copied().collect();
        while !behind.is_empty() {
            self.work_for(secs(1))?;
            let waited = self.now() - start;
            let recent = secs(2) + self.links.round_trip() * 4;
            behind.retain(|it| self.lag(*it) > recent || !has_all(self, *it));
            for &member in &behind {
                let allowed = on_a_lan + self.time_for(source, member, bytes);
                if waited <= allowed {
                    continue;
                }
                let problem = format!(
                    "it hasn't caught up on {bytes} bytes from member {source} within \
                     {allowed:.1?}: its last message is {:.1?} old, and it {} the other writes",
                    self.lag(member),
                    if has_all(self, member) { "has" } else { "lacks" },
                );
                if !self.share_the_lan(source, member) {
                    return Err(self.violation(Rule::OverloadsEnd, member, problem));
                }
                self.check(Rule::SlowMembersCostOnlyThemselves, member, Some(problem));
                if waited > on_a_lan + self.links.time_for(bytes) {
                    let problem = format!("it is still behind after {waited:.1?}");
                    return Err(self.violation(Rule::OverloadsEnd, member, problem));
                }
            }
        }
        self.note(format_args!("sees that all have caught up in {:.1?}", self.now() - start));
        self.coverage.count(Item::Check(Rule::OverloadsEnd));
        Ok(())
    }

    /// How much longer than on a LAN a member may take to get this many bytes from `source`.
    fn time_for(&self, source: usize, member: usize, bytes: usize) -> Duration {
        if self.share_the_lan(source, member) {
            Duration::ZERO
        } else if self.links.of(source).is_lan() {
            // The member's neighbors may all be remote too.
            self.links.time_for(bytes * self.links.hops().max(1))
        } else {
            // The source's uplink carries a copy or two, which other remote members then relay.
            self.links.time_for(bytes * self.links.hops().max(2))
        }
    }

    /// Checks that traffic returns to normal. It may stay higher for the time of the `aftermath`.
    fn await_normal_traffic(&mut self, normal: &[f64], aftermath: Duration) -> Played {
        let start = self.now();
        let allowed = aftermath + WINDOW + self.links.time_for(0);
        loop {
            let is_last_chance = self.now() - start >= allowed;
            let traffic = self.measure_traffic()?;
            // Whoever gets a message first passes it on, and that may be another member now. It
            // costs less than publishing, and hardly changes the total.
            let is_total_normal =
                traffic.iter().sum::<f64>() <= normal.iter().sum::<f64>() * NORMAL_FACTOR;
            let is_forwarding =
                |it: usize| is_total_normal && traffic[it] < traffic[self.publisher];
            let is_busy = |it: &usize| traffic[*it] > normal[*it] * NORMAL_FACTOR + NORMAL_MARGIN;
            let busy: Vec<usize> = (0..traffic.len()).filter(is_busy).collect();
            let Some(&member) = busy.iter().find(|it| !is_forwarding(**it)) else {
                if !busy.is_empty() {
                    self.coverage.count(Item::Excuse(Excuse::MoreForwarding));
                }
                break;
            };
            if is_last_chance {
                let problem = format!(
                    "it still sends {:.0} bytes per second {allowed:.1?} after everyone has caught \
                     up, compared with {:.0} before",
                    traffic[member], normal[member]
                );
                return Err(self.violation(Rule::OverloadsEnd, member, problem));
            }
        }
        self.is_overloaded = false;
        self.has_outage = false;
        Ok(())
    }

    /// Measures how many bytes per second each member sends.
    fn measure_traffic(&mut self) -> Played<Vec<f64>> {
        let sent = |cluster: &Self| -> Vec<u64> {
            cluster.members.values().map(|it| it.node.stats().bytes_sent).collect()
        };
        let before = sent(self);
        self.work_for(WINDOW)?;
        let rate = |(after, before): (u64, u64)| (after - before) as f64 / WINDOW.as_secs_f64();
        let traffic: Vec<f64> = sent(self).into_iter().zip(before).map(rate).collect();
        self.note(format_args!("sees that members send {traffic:.0?} bytes per second"));
        Ok(traffic)
    }
}

impl Stream {
    fn bytes_in(&self, time: Duration) -> usize {
        (self.per_second * time.as_secs_f64()) as usize * (self.size + OVERHEAD_BYTES)
    }
}

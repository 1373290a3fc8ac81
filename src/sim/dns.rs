//! The simulated DNS: hostnames, and answers that are slow, missing, stale or incomplete.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fastrand::Rng;

use crate::instant::Instant;
use crate::seed_lookup::{Found, SeedLookup};

/// Answers are never older than this, so the history of a hostname is bounded.
const MAX_STALENESS: Duration = Duration::from_secs(3_600);

/// Faults to inject into DNS lookups. All but the staleness apply to
/// [seed lookups](crate::Builder::seed_lookup) too. Defaults to [`DnsFaults::NONE`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct DnsFaults {
    /// How long each lookup takes, whether it succeeds or fails.
    pub delay: Duration,
    /// The probability that a lookup fails, from 0 to 1. With 1, DNS is down.
    pub failure: f64,
    /// Lookups return the addresses that the hostname had this long ago, as a cache does. Anything
    /// longer than an hour counts as an hour.
    pub staleness: Duration,
    /// Each lookup returns at most this many addresses, chosen at random. `None` returns them all.
    pub max_addresses: Option<usize>,
}

impl DnsFaults {
    /// Lookups succeed immediately and return all current addresses.
    pub const NONE: DnsFaults = DnsFaults {
        delay: Duration::ZERO,
        failure: 0.0,
        staleness: Duration::ZERO,
        max_addresses: None,
    };

    /// Sets [`delay`](Self::delay).
    #[must_use]
    pub const fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sets [`failure`](Self::failure).
    #[must_use]
    pub const fn with_failure(mut self, failure: f64) -> Self {
        self.failure = failure;
        self
    }

    /// Sets [`staleness`](Self::staleness).
    #[must_use]
    pub const fn with_staleness(mut self, staleness: Duration) -> Self {
        self.staleness = staleness;
        self
    }

    /// Sets [`max_addresses`](Self::max_addresses).
    #[must_use]
    pub const fn with_max_addresses(mut self, max_addresses: usize) -> Self {
        self.max_addresses = Some(max_addresses);
        self
    }
}

#[derive(Default)]
pub(super) struct Dns {
    pub(super) faults: DnsFaults,
    /// The changes to each hostname, oldest first.
    history: BTreeMap<String, Vec<(Instant, Vec<IpAddr>)>>,
}

impl Dns {
    /// Replaces the addresses of a hostname. Without any, it no longer resolves.
    pub(super) fn set(&mut self, now: Instant, hostname: &str, ips: Vec<IpAddr>) {
        let changes = self.history.entry(hostname.to_owned()).or_default();
        // The last of the old changes stays, because it was still in effect an hour ago.
        let old = changes.partition_point(|(at, _)| now - *at > MAX_STALENESS);
        changes.drain(..old.saturating_sub(1));
        changes.push((now, ips));
    }

    /// Whether a seed is `HOST:PORT`, with a hostname that has been set.
    pub(super) fn has_hostname(&self, seed: &str) -> bool {
        seed.rsplit_once(':').is_some_and(|(hostname, _)| self.history.contains_key(hostname))
    }

    /// The addresses that a seed, written as `HOST:PORT`, resolved to at a given time.
    pub(super) fn addresses(&self, time: Instant, seed: &str) -> Vec<SocketAddr> {
        if let Ok(addr) = seed.parse() {
            return vec![addr];
        }
        let (hostname, port) = seed.rsplit_once(':').unwrap_or_default();
        let port = port.parse().unwrap_or_default();
        let Some(changes) = self.history.get(hostname) else { return Vec::new() };
        let Some((_, ips)) = changes.iter().rfind(|(at, _)| *at <= time) else { return Vec::new() };
        ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect()
    }

    /// Answers a lookup, subject to the faults. The seed may be one of the application's `lookups`.
    pub(super) fn look_up(
        &self,
        now: Instant,
        seed: &str,
        lookups: &[SeedLookup],
        rng: &mut Rng,
    ) -> Found {
        if rng.f64() < self.faults.failure {
            return Err("temporary failure in name resolution".to_owned());
        }
        let mut addrs = match lookups.iter().find(|lookup| lookup.id == seed) {
            Some(lookup) => lookup.look_up()?,
            None => self.addresses(now - self.faults.staleness.min(MAX_STALENESS), seed),
        };
        if let Some(most) = self.faults.max_addresses {
            rng.shuffle(&mut addrs);
            addrs.truncate(most);
        }
        if addrs.is_empty() { Err("unknown hostname".to_owned()) } else { Ok(addrs) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn stale_answers_come_from_the_past() {
        let mut dns = Dns::default();
        dns.set(at(10), "db", vec![ip(1)]);
        dns.set(at(9_000), "db", vec![ip(2)]);
        dns.faults.staleness = Duration::from_secs(30);
        let answer = |seconds| dns.look_up(at(seconds), "db:7", &[], &mut Rng::with_seed(1));
        assert_eq!(answer(20), Err("unknown hostname".to_owned()));
        assert_eq!(answer(9_029), Ok(vec![SocketAddr::new(ip(1), 7)]));
        assert_eq!(answer(9_030), Ok(vec![SocketAddr::new(ip(2), 7)]));
    }

    #[test]
    fn limited_answers_change_and_cover_all_addresses() {
        let mut dns = Dns::default();
        dns.set(at(0), "db", (1..=10).map(ip).collect());
        dns.faults.max_addresses = Some(3);
        let mut rng = Rng::with_seed(1);
        let mut seen = BTreeSet::new();
        for _ in 0..50 {
            let answer = dns.look_up(at(1), "db:7", &[], &mut rng).unwrap();
            assert_eq!(answer.len(), 3);
            seen.extend(answer);
        }
        assert_eq!(seen.len(), 10);
    }
}

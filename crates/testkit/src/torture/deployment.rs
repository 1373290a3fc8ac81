//! How the cluster of a run is set up: seeds, names, zones, keys and settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{Draws, Purpose};
use grapevine_cluster::keyring::{Encryption, Keyring, SecretKey};
use grapevine_cluster::{Builder, Config, DEFAULT_PORT, DetectorConfig, Limits, PeerAddr};
use strum::VariantArray;

use crate::torture::plan::{Plan, pick};
use crate::torture::zones::Zoning;
use crate::with;

/// The hostname of the first member.
pub(super) const FIRST: &str = "first.example";
/// The hostname that stands for all members, like a headless service in Kubernetes.
pub(super) const ALL: &str = "members.example";
/// The steps from no keys to required encryption. Every later key takes three more.
pub(super) const STEPS_TO_ENCRYPTION: u8 = 3;

/// The setup of a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Deployment {
    /// The settings that all members start from.
    pub config: Config,
    /// The seeds of the members.
    pub seeding: Seeding,
    /// The zones that members are given.
    pub zoning: Zoning,
    /// Whether members have names.
    pub has_names: bool,
    /// Whether the cluster starts with encryption. Ignored without the `encryption` feature.
    pub has_keys: bool,
    /// Whether members have data directories.
    pub has_disks: bool,
    /// Whether hostnames keep the addresses of members that have stopped.
    pub dns_keeps_stopped: bool,
    /// Whether members look those names up in an inventory, rather than in DNS.
    pub has_inventory: bool,
    /// The members that have no seeds, and that the operator joins by hand.
    pub joined_by_hand: Vec<usize>,
    /// The time within which members start, in a random order.
    pub start_spread: Duration,
    /// The batch periods of the members.
    pub batching: Batching,
}

/// The values of `batch_period` in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Batching {
    /// No member sets it.
    Default,
    /// All members have the longest period.
    Slow,
    /// Members have different periods, from the shortest to the longest.
    Mixed,
}

impl Batching {
    /// The period of a member.
    pub(super) fn period(self, member: usize) -> Option<Duration> {
        let millis = match self {
            Batching::Default => None,
            Batching::Slow => Some(1_000),
            Batching::Mixed => [Some(1_000), None, Some(1), Some(300)][member % 4],
        };
        millis.map(Duration::from_millis)
    }
}

/// The seeds that all members are given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Seeding {
    /// The address of the first member.
    OneAddress,
    /// The same, but the first member has no seeds.
    FirstHasNone,
    /// The addresses of the first two members.
    TwoAddresses,
    /// A hostname for the first member.
    OneHostname,
    /// A hostname for all members.
    HostnameForAll,
    /// A hostname for the first member, and the address of the second.
    Mixed,
}

impl Deployment {
    /// Draws a setup from the seed of a plan.
    pub fn random(plan: &Plan) -> Deployment {
        let mut rng = Draws::new(plan.seed, [u64::MAX, 1]).rng(Purpose::Plan);
        let base = with!(Config {
            interval: Duration::from_millis(pick(&mut rng, [400, 1_000, 1_000, 1_000, 2_000])),
            // Small limits, so that runs reach them.
            limits: with!(Limits { peers: 64.max(8 * plan.nodes), keys: 64, ..Limits::default() }),
            ..Config::default()
        });
        Deployment {
            config: with_random_settings(base, &mut rng),
            seeding: Seeding::VARIANTS[rng.usize(..Seeding::VARIANTS.len())],
            has_names: rng.u8(..4) > 0,
            has_keys: rng.bool(),
            dns_keeps_stopped: rng.bool(),
            joined_by_hand: (1..plan.nodes).filter(|_| rng.u8(..10) == 0).collect(),
            start_spread: Duration::from_millis(pick(&mut rng, [10, 3_000, 20_000])),
            has_disks: rng.u8(..5) < 2,
            zoning: Zoning::random(&mut rng),
            batching: pick(
                &mut rng,
                [Batching::Default, Batching::Default, Batching::Slow, Batching::Mixed],
            ),
            has_inventory: rng.bool(),
        }
    }

    /// The seeds of a member, as `HOST:PORT`.
    pub(super) fn seeds(&self, member: usize) -> Vec<String> {
        let hostname = |name: &str| format!("{name}:{DEFAULT_PORT}");
        match self.seeding {
            _ if self.joined_by_hand.contains(&member) => Vec::new(),
            Seeding::FirstHasNone if member == 0 => Vec::new(),
            Seeding::OneAddress | Seeding::FirstHasNone => vec![address(0).to_string()],
            Seeding::TwoAddresses => vec![address(0).to_string(), address(1).to_string()],
            Seeding::OneHostname => vec![hostname(FIRST)],
            Seeding::HostnameForAll => vec![hostname(ALL)],
            Seeding::Mixed => vec![hostname(FIRST), address(1).to_string()],
        }
    }
}

/// What DNS has too, for members that use [`Builder::seed_lookup`]. The faults of DNS make those
/// lookups fail and lag as well.
#[derive(Clone, Default)]
pub(super) struct Inventory(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl Inventory {
    pub(super) fn set(&self, hostname: &str, peers: &[PeerAddr]) {
        let addrs = peers.iter().map(|peer| peer.socket_addr()).collect();
        self.0.lock().unwrap().insert(format!("{hostname}:{DEFAULT_PORT}"), addrs);
    }

    /// Adds a lookup that stands in for `HOST:PORT`.
    pub(super) fn add_seed(&self, builder: Builder, seed: &str) -> Builder {
        let inventory = self.clone();
        let name = seed.to_owned();
        builder.seed_lookup(seed, move || Ok(inventory.0.lock().unwrap()[&name].clone()))
    }
}

/// The address with this number. Each member starts at the address with its own number.
pub(super) fn address(number: usize) -> PeerAddr {
    let [.., high, low] = number.to_be_bytes();
    PeerAddr::from(SocketAddr::from(([10, 0, high, low], DEFAULT_PORT)))
}

/// Draws the settings that may differ between the members of a cluster.
pub(super) fn with_random_settings(config: Config, rng: &mut Rng) -> Config {
    let max_datagram = pick(rng, [576, 1_400, 1_400, 8_192]);
    let tolerance = pick(rng, [1.0, 1.0, 1.0, 2.0]);
    with!(Config {
        fanout: rng.usize(1..=3),
        max_datagram,
        send_budget: pick(rng, [3 * max_datagram, 262_144]),
        grace: Duration::from_secs(pick(rng, [30, 3_600])),
        detector: with!(DetectorConfig { tolerance, ..config.detector }),
        limits: with!(Limits {
            events: pick(rng, [16, 64, 4_096]),
            transfer_datagrams: pick(rng, [8, 256, 256]),
            ..config.limits
        }),
        ..config.clone()
    })
}

/// The keyring after this many steps of the documented procedures: first turning encryption on, and
/// then replacing the key repeatedly. Members at neighboring steps understand each other.
pub(super) fn keyring(step: u8) -> Option<Keyring> {
    let key = |number: u8| SecretKey::from_bytes(&[number; 32]);
    let Some(rotated) = step.checked_sub(STEPS_TO_ENCRYPTION) else {
        let modes = [None, Some(Encryption::Accept), Some(Encryption::Send)];
        return modes[usize::from(step)].map(|mode| Keyring::new(key(0)).with_encryption(mode));
    };
    let old = key(rotated / 3);
    let new = key(rotated / 3 + 1);
    let (primary, other) = match rotated % 3 {
        0 => return Some(Keyring::new(old)),
        1 => (old, new),
        _ => (new, old),
    };
    let mut keyring = Keyring::new(primary);
    keyring.add(other).ok()?;
    Some(keyring)
}

/// Whether members with these two keyrings can exchange datagrams.
pub(super) fn understand_each_other(one: Option<&Keyring>, other: Option<&Keyring>) -> bool {
    let reaches = |sender: Option<&Keyring>, receiver: Option<&Keyring>| {
        let encrypting = sender.filter(|keyring| keyring.encryption() != Encryption::Accept);
        match encrypting {
            Some(sender) => receiver.is_some_and(|it| it.keys().any(|key| key == sender.primary())),
            None => receiver.is_none_or(|keyring| keyring.encryption() != Encryption::Require),
        }
    };
    reaches(one, other) && reaches(other, one)
}

//! Plans: what goes wrong in a run, and what the operator does. They are drawn from a seed.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::Error;
use grapevine_cluster::internals::{DnsFaults, Draws, Faults, Purpose};
use grapevine_cluster::sim::DiskFaults;
use strum::{IntoStaticStr, VariantArray};

/// The simulator runs out of addresses for larger clusters.
const MAX_NODES: usize = 4_096;
/// The bandwidths in bytes per second at which a member joins during a write loop.
const SLOW_JOIN_RATES: Range<u64> = 40_000..125_000;
pub(super) const WEEK: Duration = Duration::from_secs(7 * 86_400);
pub(super) const MONTH: Duration = Duration::from_secs(30 * 86_400);
/// The number of sites, such as data centers, that members run at.
pub(super) const SITES: usize = 3;

/// A random or handwritten sequence of faults. Members are numbered from 0.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The seed of the plan, and of the run.
    pub seed: u64,
    /// The number of members.
    pub nodes: usize,
    /// The time after which all faults have ended.
    pub duration: Duration,
    /// The faults. Any of them can be removed without changing the others.
    pub faults: Vec<Planned>,
}

/// A fault with its start and end, measured from the start of the run.
#[derive(Clone, Debug, PartialEq)]
pub struct Planned {
    /// The kind that it counts for in the coverage.
    pub kind: FaultKind,
    /// The start of the fault.
    pub from: Duration,
    /// The end of the fault.
    pub until: Duration,
    /// The fault.
    pub fault: Fault,
}

/// A fault or an operator's action that lasts for a while.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// Faults of the whole network.
    Network(Faults),
    /// Faults of all datagrams from and to a member.
    AtNode(usize, Faults),
    /// Faults of the datagrams from the first member to the second.
    OnLink(usize, usize, Faults),
    /// Faults of all datagrams from one site to another.
    BetweenSites(Faults),
    /// These members are cut off from the others.
    Cut(Vec<usize>),
    /// The datagrams of these members don't reach the others.
    CutOneWay(Vec<usize>),
    /// Faults of DNS. Those that last for the whole plan never end.
    Dns(DnsFaults),
    /// These members stop, and return at the end in a random order.
    Stop(Vec<usize>, Exit, Comeback),
    /// Every host loses power for this long, which doesn't count toward the times in the plan. This
    /// member then boots first, and the others at the end.
    PowerCut(Duration, usize),
    /// The disk of a member is slow or full.
    Disk(usize, DiskFaults),
    /// Members leave and return one at a time, each waiting until the previous one is ready.
    RollingUpgrade(Comeback),
    /// A member crashes, and a node of another cluster takes its address. That cluster has the same
    /// keys, and this cluster name.
    AddressReused(usize, &'static str),
    /// Another cluster starts from a copy of a member's disk. Only its seeds are different.
    ClonedDisk(usize),
    /// A member leaves, and its host starts another cluster with the same address and disk.
    MovedHost(usize),
    /// The wall clock of a running member is off by this many milliseconds, until it is corrected.
    ClockStep(usize, i64),
    /// The first member leaves, and its address and hostname are never used again. It returns
    /// elsewhere.
    RetireSeed,
    /// A second process runs with the name of a member. Its wall clock is off by this many
    /// milliseconds.
    Clone(usize, i64),
    /// The machine of a member reboots, and its network comes up only at the end. Until then the
    /// process has a provisional address.
    LateNetwork(usize),
    /// The process of a member is stopped, and datagrams wait in its socket.
    Pause(usize),
    /// The machine of a member is suspended, and receives nothing.
    Suspend(usize, SuspendedClock),
    /// The monotonic clock of a member runs fast by this many parts per million.
    Drift(usize, i32),
    /// Each start of a member uses different settings.
    OtherSettings(usize),
    /// Each start of a member claims a random zone, or none.
    OtherZone(usize),
    /// The operator replaces the key, or turns encryption on.
    KeyRotation,
    /// A subscriber doesn't read its events.
    StalledSubscriber(usize),
    /// An application overwrites its keys as fast as it can.
    WriteLoop(WriteLoop),
    /// An attacker without keys records datagrams, and sends them again.
    Recorder,
    /// An attacker with keys makes false claims.
    Lies,
}

/// A member's application cycles through writes to 40 keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLoop {
    /// The member.
    pub member: usize,
    /// The number of writes in 100 ms.
    pub writes_per_tick: usize,
    /// The size of each value.
    pub value_bytes: usize,
    /// Whether it also adds a new key and deletes an old one with every fourth write, like a queue.
    pub has_queue: bool,
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Without telling anyone, or saving anything.
    Crash,
    /// By [`Node::leave`](grapevine_cluster::Node::leave).
    Leave,
}

/// How a member returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comeback {
    /// With its name, address and initial keys.
    Same,
    /// With a wall clock that is off by this many milliseconds.
    WrongClock(i64),
    /// With an empty data directory.
    WipedDisk,
    /// At an address that nobody has used.
    NewAddress,
    /// At an address that another member has used.
    FreedAddress,
    /// At the address of the next member that has stopped together with it.
    Swapped,
    /// At its address, but with a different name and keys.
    OtherProgram,
}

/// Whether the monotonic clock of a suspended machine keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SuspendedClock {
    /// The node can tell that it was suspended, as on a Linux laptop.
    Runs,
    /// The node notices nothing, as under many hypervisors.
    Stops,
}

/// The kinds of faults that a random plan can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs)] // See `Fault` and `Comeback`.
pub enum FaultKind {
    Loss,
    Duplication,
    Delay,
    Reordering,
    Corruption,
    Truncation,
    Replay,
    SlowLink,
    Cut,
    OneWayCut,
    // The kinds above are network faults.
    SlowDns,
    DnsDown,
    StaleDns,
    DnsSubset,
    Crash,
    Leave,
    ClockSetBack,
    NewAddress,
    FreedAddress,
    SwappedAddresses,
    Replacement,
    AddressReused,
    ColdStart,
    ScaleDown,
    RollingUpgrade,
    RetiredSeed,
    Clone,
    LateNetwork,
    Pause,
    Suspend,
    Drift,
    OtherSettings,
    KeyRotation,
    StalledSubscriber,
    Recorder,
    Lies,
    WriteLoop,
    SlowJoin,
    Distance,
    SiteCutOff,
    SiteDown,
    OtherZone,
    PowerCut,
    StaleDisk,
    SlowDisk,
    FullDisk,
    ClonedDisk,
    MovedHost,
    WipedDisk,
    ClockAhead,
    ClockStep,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: &[FaultKind] = FaultKind::VARIANTS;

    /// All kinds except lies. A member that lies voids most guarantees.
    pub fn honest() -> impl Iterator<Item = FaultKind> + Clone {
        FaultKind::ALL.iter().copied().filter(|kind| *kind != FaultKind::Lies)
    }

    /// Returns the name in lower case, with hyphens.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether faults of this kind are in place before the first member starts.
    pub(super) fn is_part_of_the_setup(self) -> bool {
        use FaultKind::*;
        matches!(self, Drift | OtherSettings | OtherZone | Distance | StalledSubscriber | DnsSubset)
    }
}

impl std::str::FromStr for FaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<FaultKind, String> {
        FaultKind::ALL.iter().copied().find(|kind| kind.as_str() == text).ok_or_else(|| {
            let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.as_str()).collect();
            format!("unknown kind of fault `{text}`; use one of {}", names.join(", "))
        })
    }
}

impl Plan {
    /// Creates a plan with a random selection of [honest](FaultKind::honest) kinds.
    ///
    /// With every kind in every plan, the faults would hide each other: the network would never be
    /// calm enough to hold a join to its promise. So each plan leaves some out (swarm testing:
    /// Groce et al. 2012).
    pub fn random(seed: u64, nodes: usize, duration: Duration) -> Plan {
        let mut rng = Draws::new(seed, [u64::MAX, 2]).rng(Purpose::Plan);
        let of_network = pick(&mut rng, [0.0, 0.1, 0.1, 0.3, 1.0]);
        let of_dns = pick(&mut rng, [0.0, 0.3, 0.6]);
        let of_others = pick(&mut rng, [0.1, 0.2, 0.4, 0.8]);
        let kinds = FaultKind::honest().filter(|kind| {
            use FaultKind::*;
            let share = match kind {
                SlowDns | DnsDown | StaleDns | DnsSubset => of_dns,
                _ if *kind <= OneWayCut => of_network,
                _ => of_others,
            };
            rng.f64() < share
        });
        Plan::of_kinds(seed, nodes, duration, kinds)
    }

    /// Creates a plan with faults of all these kinds. The faults of one kind don't depend on the
    /// other kinds.
    pub fn of_kinds(
        seed: u64,
        nodes: usize,
        duration: Duration,
        kinds: impl IntoIterator<Item = FaultKind>,
    ) -> Plan {
        let mut faults = Vec::new();
        for kind in kinds {
            let mut rng = Draws::new(seed, [kind as u64, 0]).rng(Purpose::Plan);
            for _ in 0..count(kind, nodes, &mut rng) {
                let (from, until) = span(kind, duration, &mut rng);
                let fault = fault(kind, nodes.max(1), &mut rng);
                if let (FaultKind::SlowJoin, Fault::WriteLoop(writer)) = (kind, &fault) {
                    let newcomer = (writer.member + rng.usize(1..nodes.max(2))) % nodes.max(1);
                    faults.extend(restart_on_slow_link(newcomer, from, until, &mut rng));
                }
                if let Fault::PowerCut(_, first) = fault
                    && kind != FaultKind::PowerCut
                {
                    let is_wiped = kind == FaultKind::WipedDisk;
                    let comeback = if is_wiped { Comeback::WipedDisk } else { Comeback::Same };
                    let off = Fault::Stop(vec![first], Exit::Crash, comeback);
                    faults.push(Planned { kind, from: from * 2 / 3, until: from, fault: off });
                }
                faults.push(Planned { kind, from, until, fault });
            }
        }
        faults.sort_by_key(|planned| (planned.from, planned.until));
        Plan { seed, nodes, duration, faults }
    }

    /// Whether the plan has a fault of this kind.
    pub fn has(&self, kind: FaultKind) -> bool {
        self.faults.iter().any(|planned| planned.kind == kind)
    }

    /// Whether a process may start with a wall clock that is behind its predecessor's.
    pub(super) fn has_wrong_clocks(&self) -> bool {
        use FaultKind::{ClockAhead, ClockSetBack, ClockStep, Clone};
        [ClockAhead, ClockSetBack, ClockStep, Clone].into_iter().any(|kind| self.has(kind))
    }

    /// Checks the number of members, and that each fault refers to one of them.
    pub(super) fn validate(&self) -> Result<(), Error> {
        let is_invalid =
            |planned: &&Planned| planned.fault.members().iter().any(|member| *member >= self.nodes);
        let problem = match self.faults.iter().find(is_invalid) {
            Some(Planned { fault, .. }) => {
                format!("{fault:?} refers to a missing member; there are only {}", self.nodes)
            }
            None if !(1..=MAX_NODES).contains(&self.nodes) => {
                format!("{} members; use 1 to {MAX_NODES}", self.nodes)
            }
            None => return Ok(()),
        };
        Err(Error::config("plan", problem))
    }
}

impl Fault {
    /// The members that the fault names.
    pub(super) fn members(&self) -> Vec<usize> {
        match self {
            Fault::Network(_)
            | Fault::BetweenSites(_)
            | Fault::Dns(_)
            | Fault::RollingUpgrade(_)
            | Fault::KeyRotation
            | Fault::Recorder
            | Fault::Lies => Vec::new(),
            Fault::RetireSeed => vec![0],
            Fault::WriteLoop(write_loop) => vec![write_loop.member],
            Fault::OnLink(from, to, _) => vec![*from, *to],
            Fault::Cut(members) | Fault::CutOneWay(members) | Fault::Stop(members, ..) => {
                members.clone()
            }
            Fault::AtNode(member, _)
            | Fault::AddressReused(member, _)
            | Fault::ClonedDisk(member)
            | Fault::MovedHost(member)
            | Fault::ClockStep(member, _)
            | Fault::Clone(member, _)
            | Fault::PowerCut(_, member)
            | Fault::Disk(member, _)
            | Fault::LateNetwork(member)
            | Fault::Pause(member)
            | Fault::Suspend(member, _)
            | Fault::Drift(member, _)
            | Fault::OtherSettings(member)
            | Fault::OtherZone(member)
            | Fault::StalledSubscriber(member) => vec![*member],
        }
    }

    /// Whether the fault may keep two running members from answering each other in time.
    pub(super) fn separates(&self, one: usize, other: usize) -> bool {
        let is_one_of_them = |member: &usize| *member == one || *member == other;
        match self {
            Fault::Network(faults) => is_bad(faults),
            Fault::AtNode(member, faults) => is_one_of_them(member) && is_bad(faults),
            Fault::OnLink(from, to, faults) => {
                is_one_of_them(from) && is_one_of_them(to) && is_bad(faults)
            }
            Fault::Cut(side) | Fault::CutOneWay(side) => {
                side.contains(&one) != side.contains(&other)
            }
            Fault::LateNetwork(member) | Fault::Pause(member) | Fault::Suspend(member, _) => {
                is_one_of_them(member)
            }
            Fault::Lies => true,
            _ => false,
        }
    }

    /// Whether the fault loses or holds back any datagrams at all.
    pub(super) fn disturbs_the_network(&self) -> bool {
        match self {
            Fault::Network(faults)
            | Fault::BetweenSites(faults)
            | Fault::AtNode(_, faults)
            | Fault::OnLink(_, _, faults) => is_bad(faults) || share_affected(faults) > 0.0,
            _ => self.blocks_members(),
        }
    }

    /// Whether the fault may keep a member from fetching the state within half a minute.
    pub(super) fn holds_up_joins(&self) -> bool {
        let is_just_slow = |faults: &Faults| {
            faults.bytes_per_second >= Some(SLOW_JOIN_RATES.start) && share_affected(faults) == 0.0
        };
        self.disturbs_the_network() && !matches!(self, Fault::AtNode(_, it) if is_just_slow(it))
    }

    /// Whether the fault keeps some members from answering at all.
    pub(super) fn blocks_members(&self) -> bool {
        use Fault::{Cut, CutOneWay, LateNetwork, Lies, Pause, Suspend};
        matches!(self, Cut(_) | CutOneWay(_) | LateNetwork(_) | Pause(_) | Suspend(..) | Lies)
    }
}

/// The site that a member runs at, whatever its address and its `zone` setting are.
pub(super) fn site_of(member: usize) -> usize {
    member % SITES
}

fn share_affected(faults: &Faults) -> f64 {
    faults.loss + faults.corruption + faults.truncation + faults.reordering
}

/// Whether these faults are severe enough to explain a false failure.
fn is_bad(faults: &Faults) -> bool {
    share_affected(faults) > 0.05
        || faults.delay.end > Duration::from_millis(50)
        || faults.bytes_per_second.is_some()
}

/// Draws one of the choices.
pub(super) fn pick<T: Copy, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    choices[rng.usize(..N)]
}

/// Draws a time whose logarithm is uniform, so that short times are as likely as long ones.
pub(super) fn log_uniform(rng: &mut Rng, shortest: Duration, longest: Duration) -> Duration {
    let ratio = longest.div_duration_f64(shortest).max(1.0);
    shortest.mul_f64(libm::pow(ratio, rng.f64()))
}

/// Draws the number of faults of a kind.
fn count(kind: FaultKind, nodes: usize, rng: &mut Rng) -> usize {
    use FaultKind::*;
    match kind {
        Crash | Leave | NewAddress | Pause | Drift | OtherSettings | OtherZone => {
            rng.usize(1..=2 + nodes / 4)
        }
        Lies | Recorder | StalledSubscriber | DnsSubset | RetiredSeed | KeyRotation | Distance => 1,
        PowerCut | StaleDisk | ClonedDisk | MovedHost | WipedDisk | ClockAhead => 1,
        // These take long to simulate.
        WriteLoop | SlowJoin => usize::from(rng.u8(..3) == 0),
        _ => rng.usize(1..=3),
    }
}

/// Draws the start and the end of a fault.
fn span(kind: FaultKind, duration: Duration, rng: &mut Rng) -> (Duration, Duration) {
    use FaultKind::*;
    let second = Duration::from_secs(1);
    let length = match kind {
        _ if kind.is_part_of_the_setup() || kind == Recorder => {
            return (Duration::ZERO, duration);
        }
        Lies => return (duration / 6, duration / 2),
        RollingUpgrade | KeyRotation => duration / 2,
        // A supervisor restarts a process long before its crash is detected.
        Crash | Leave | ClockSetBack | NewAddress | FreedAddress | SwappedAddresses
        | Replacement | ColdStart | ClockAhead => log_uniform(rng, second / 100, duration / 4),
        Suspend | ScaleDown | SiteCutOff | SiteDown | Clone | AddressReused => {
            log_uniform(rng, 5 * second, duration / 2)
        }
        WriteLoop => log_uniform(rng, 5 * second, 20 * second).min(duration),
        // Long enough for the check that joins end.
        SlowJoin => duration.min(50 * second),
        LateNetwork | PowerCut => log_uniform(rng, second / 10, 20 * second),
        _ => log_uniform(rng, second, duration / 4),
    };
    // Some faults last to the end, so that no later event repairs what they leave behind.
    if rng.u8(..8) == 0 {
        return (duration.saturating_sub(length), duration);
    }
    // Networks and DNS often come up after the processes do.
    let may_be_first = matches!(kind, Cut | DnsDown | SlowDns | Loss | Delay);
    if may_be_first && rng.u8(..5) == 0 {
        return (Duration::ZERO, length);
    }
    let from = duration.saturating_sub(length).mul_f64(rng.f64());
    (from, from + length)
}

/// Draws the details of a fault.
fn fault(kind: FaultKind, nodes: usize, rng: &mut Rng) -> Fault {
    let member = rng.usize(..nodes);
    let exit = pick(rng, [Exit::Crash, Exit::Leave]);
    let comeback = pick(rng, [Comeback::Same, Comeback::Same, Comeback::NewAddress]);
    let millis = Duration::from_millis;
    let none = Faults::NONE;
    let faults = match kind {
        FaultKind::Loss => none.with_loss(rng.f64() * 0.5),
        FaultKind::Duplication => none.with_duplication(rng.f64() * 0.5),
        FaultKind::Delay => {
            let slowest = log_uniform(rng, millis(1), millis(2_000));
            none.with_delay(slowest / 4..slowest)
        }
        FaultKind::Reordering => none.with_reordering(rng.f64() * 0.5),
        FaultKind::Corruption => none.with_corruption(rng.f64() * 0.3),
        FaultKind::Truncation => none.with_truncation(rng.f64() * 0.3),
        FaultKind::Replay => none.with_replay(rng.f64() * 0.2),
        FaultKind::SlowLink => {
            let rate = 500.0 * libm::pow(200.0, rng.f64());
            none.with_bytes_per_second(rate as u64)
        }
        FaultKind::Cut => return Fault::Cut(some_of(nodes, 1..=nodes / 2, rng)),
        FaultKind::OneWayCut => return Fault::CutOneWay(some_of(nodes, 1..=nodes / 2, rng)),
        FaultKind::SlowDns => {
            let delay = log_uniform(rng, millis(10), millis(10_000));
            return Fault::Dns(DnsFaults::NONE.with_delay(delay));
        }
        FaultKind::DnsDown => {
            let delay = pick(rng, [Duration::ZERO, millis(10_000)]);
            let failure = pick(rng, [0.5, 1.0, 1.0]);
            return Fault::Dns(DnsFaults::NONE.with_delay(delay).with_failure(failure));
        }
        FaultKind::StaleDns => {
            let staleness = log_uniform(rng, millis(1_000), millis(60_000));
            return Fault::Dns(DnsFaults::NONE.with_staleness(staleness));
        }
        FaultKind::DnsSubset => {
            let max_addresses = rng.usize(1..=nodes.div_ceil(2));
            return Fault::Dns(DnsFaults::NONE.with_max_addresses(max_addresses));
        }
        FaultKind::Crash => return Fault::Stop(vec![member], Exit::Crash, Comeback::Same),
        FaultKind::Leave => return Fault::Stop(vec![member], Exit::Leave, Comeback::Same),
        FaultKind::ClockSetBack => {
            let comeback = Comeback::WrongClock(-rng.i64(1_000..7_200_000));
            return Fault::Stop(vec![member], Exit::Crash, comeback);
        }
        FaultKind::NewAddress => return Fault::Stop(vec![member], exit, Comeback::NewAddress),
        FaultKind::FreedAddress => return Fault::Stop(vec![member], exit, Comeback::FreedAddress),
        FaultKind::SwappedAddresses => {
            return Fault::Stop(some_of(nodes, 2..=3, rng), exit, Comeback::Swapped);
        }
        FaultKind::Replacement => return Fault::Stop(vec![member], exit, Comeback::OtherProgram),
        FaultKind::AddressReused => {
            return Fault::AddressReused(member, pick(rng, ["grapevine", "grapevine", "another"]));
        }
        FaultKind::ColdStart => return Fault::Stop(some_of(nodes, 2..=nodes, rng), exit, comeback),
        FaultKind::ScaleDown => {
            let others = (0..nodes).filter(|other| *other != member);
            return Fault::Stop(others.collect(), exit, comeback);
        }
        FaultKind::RollingUpgrade => return Fault::RollingUpgrade(comeback),
        FaultKind::RetiredSeed => return Fault::RetireSeed,
        FaultKind::Clone => return Fault::Clone(member, pick(rng, [0, 0, -3_600_000, 3_600_000])),
        FaultKind::LateNetwork => return Fault::LateNetwork(member),
        FaultKind::Pause => return Fault::Pause(member),
        FaultKind::Suspend => {
            let clock = pick(rng, [SuspendedClock::Runs, SuspendedClock::Stops]);
            return Fault::Suspend(member, clock);
        }
        FaultKind::Drift => return Fault::Drift(member, rng.i32(-50_000..=50_000)),
        FaultKind::OtherSettings => return Fault::OtherSettings(member),
        FaultKind::KeyRotation => return Fault::KeyRotation,
        FaultKind::StalledSubscriber => return Fault::StalledSubscriber(member),
        FaultKind::Recorder => return Fault::Recorder,
        FaultKind::Lies => return Fault::Lies,
        FaultKind::WriteLoop => {
            let value_bytes = pick(rng, [800, 3_000]);
            return Fault::WriteLoop(WriteLoop {
                member,
                writes_per_tick: 40,
                value_bytes,
                has_queue: rng.bool(),
            });
        }
        FaultKind::SlowJoin => {
            let value_bytes = pick(rng, [800, 800, 1_500]);
            return Fault::WriteLoop(WriteLoop {
                member,
                writes_per_tick: 10,
                value_bytes,
                has_queue: false,
            });
        }
        FaultKind::Distance => {
            let one_way = log_uniform(rng, millis(1), millis(150));
            return Fault::BetweenSites(none.with_delay(one_way..one_way.mul_f64(1.1)));
        }
        FaultKind::SiteCutOff => return Fault::Cut(at_site_of(member, nodes)),
        FaultKind::SiteDown => {
            return Fault::Stop(at_site_of(member, nodes), Exit::Crash, comeback);
        }
        FaultKind::OtherZone => return Fault::OtherZone(member),
        FaultKind::PowerCut => return Fault::PowerCut(pick(rng, [millis(1_000), MONTH]), member),
        FaultKind::StaleDisk => return Fault::PowerCut(WEEK, member),
        FaultKind::SlowDisk => {
            let delay = log_uniform(rng, millis(10), millis(10_000));
            return Fault::Disk(member, DiskFaults::NONE.with_delay(delay));
        }
        FaultKind::FullDisk => return Fault::Disk(member, DiskFaults::FULL),
        FaultKind::ClonedDisk => return Fault::ClonedDisk(member),
        FaultKind::MovedHost => return Fault::MovedHost(member),
        FaultKind::WipedDisk => return Fault::PowerCut(millis(1_000), pick(rng, [0, member])),
        FaultKind::ClockAhead => {
            return Fault::Stop(vec![member], exit, Comeback::WrongClock(clock_error_ms(rng)));
        }
        FaultKind::ClockStep => {
            return Fault::ClockStep(member, clock_error_ms(rng) * pick(rng, [1, -1]));
        }
    };
    match rng.u8(0..3) {
        0 => Fault::Network(faults),
        1 => Fault::AtNode(member, faults),
        _ => Fault::OnLink(member, (member + rng.usize(1..nodes.max(2))) % nodes, faults),
    }
}

/// Draws how far off a wall clock is.
pub(super) fn clock_error_ms(rng: &mut Rng) -> i64 {
    log_uniform(rng, Duration::from_secs(10), MONTH).as_millis() as i64
}

/// Puts a member on a slow and distant link for a while, and restarts it soon after that begins.
fn restart_on_slow_link(
    member: usize,
    from: Duration,
    until: Duration,
    rng: &mut Rng,
) -> [Planned; 2] {
    let kind = FaultKind::SlowJoin;
    let delay = Duration::from_millis(rng.u64(1..60));
    let bytes_per_second = rng.u64(SLOW_JOIN_RATES);
    let link =
        Faults::NONE.with_bytes_per_second(bytes_per_second).with_delay(delay..delay.mul_f64(1.1));
    let step = (until - from) / 25;
    let restart = Fault::Stop(vec![member], Exit::Leave, Comeback::Same);
    [
        Planned { kind, from, until, fault: Fault::AtNode(member, link) },
        Planned { kind, from: from + step, until: from + step * 2, fault: restart },
    ]
}

/// All members that run at the same site as this one.
fn at_site_of(member: usize, nodes: usize) -> Vec<usize> {
    (0..nodes).filter(|other| site_of(*other) == site_of(member)).collect()
}

/// Draws this many distinct members, or as many as there are.
fn some_of(nodes: usize, count: std::ops::RangeInclusive<usize>, rng: &mut Rng) -> Vec<usize> {
    let mut all: Vec<usize> = (0..nodes).collect();
    rng.shuffle(&mut all);
    let (fewest, most) = count.into_inner();
    all.truncate(rng.usize(fewest..=most.max(fewest)));
    all
}

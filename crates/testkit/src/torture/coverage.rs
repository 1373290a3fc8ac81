//! What a run has exercised. A fault that never occurs, or a check that never applies, proves
//! nothing.

use std::collections::BTreeMap;
use std::fmt;

use grapevine_cluster::internals::Statistics;
use strum::{IntoStaticStr, VariantArray};

use crate::checker::Rule;
use crate::torture::deployment::{Batching, Seeding};
use crate::torture::excuse::Excuse;
use crate::torture::links::Trait;
use crate::torture::overload::Overload;
use crate::torture::past::Past;
use crate::torture::plan::FaultKind;
use crate::torture::realistic::{Incident, Load};
use crate::torture::zones::Zoning;

/// The public operations that applications and operators use in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Operation {
    Start,
    DataDir,
    Stop,
    Leave,
    Join,
    JoinSeeds,
    Health,
    Set,
    SetWithTtl,
    TrySet,
    SetMany,
    Update,
    Delete,
    Get,
    Find,
    Members,
    Owners,
    SeedLookup,
    SpreadOwners,
    Ping,
    Watch,
    Subscribe,
    SubscribeWithState,
    Forget,
    CheckKeyring,
    SetKeyring,
    SetShared,
    SetSharedWithTtl,
    SetSharedBeyondLimit,
    DeleteShared,
    ReportLostWrite,
    KeepWithheld,
    DropWithheld,
    WaitReplicated,
    ListShared,
    WatchShared,
    Publish,
    PublishTooFast,
    SubscribeToTopic,
    MissMessages,
    WriteJunk,
}

/// One thing that is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Seeding(Seeding),
    Zoning(Zoning),
    Batching(Batching),
    Past(Past),
    Links(Trait),
    Overload(Overload),
    Operation(Operation),
    Fault(FaultKind),
    TornAppend,
    Incident(Incident),
    Load(Load),
    Check(Rule),
    Excuse(Excuse),
}

/// How often each operation, kind of fault and check occurred in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<Item, u64>);

impl Coverage {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Coverage) {
        for (item, count) in &other.0 {
            *self.0.entry(*item).or_default() += count;
        }
    }

    /// Returns how often this kind of fault took effect.
    pub fn faults(&self, kind: FaultKind) -> u64 {
        self.get(Item::Fault(kind))
    }

    /// Names everything that never occurred. Only these kinds of faults are expected, and what
    /// depends on links only if some run had any.
    pub fn missing(&self, kinds: &[FaultKind]) -> Vec<String> {
        let is_expected = |item: &Item| match item {
            Item::Fault(kind) => kinds.contains(kind),
            Item::Check(Rule::DamageEnds) => kinds.contains(&FaultKind::Lies),
            Item::Links(_) | Item::Overload(_) => self.has_links(),
            Item::Check(rule) if *rule >= Rule::OverloadsEnd => self.has_links(),
            _ => true,
        };
        let missing = all_items().filter(is_expected).filter(|item| self.get(*item) == 0);
        missing.map(|item| item.to_string()).collect()
    }

    /// Names everything that should have occurred in realistic runs, but never did.
    pub fn missing_in_realistic_runs(&self) -> Vec<String> {
        let incidents = Incident::VARIANTS.iter().copied().map(Item::Incident);
        let loads = Load::VARIANTS.iter().copied().map(Item::Load);
        let rules = Rule::VARIANTS.iter().copied().filter(|rule| *rule >= Rule::JoinsAreQuick);
        let items = incidents.chain(loads).chain([Item::TornAppend]).chain(rules.map(Item::Check));
        items.filter(|item| self.get(*item) == 0).map(|item| item.to_string()).collect()
    }

    pub(super) fn count(&mut self, item: Item) {
        *self.0.entry(item).or_default() += 1;
    }

    /// Counts the faults that affect single datagrams or events by their victims, because such a
    /// fault may begin and end without hitting any.
    pub(super) fn count_victims(&mut self, statistics: &Statistics) {
        self.0.insert(Item::TornAppend, statistics.torn_appends);
        let victims = [
            (FaultKind::Loss, statistics.lost),
            (FaultKind::Duplication, statistics.duplicated),
            (FaultKind::Delay, statistics.delayed),
            (FaultKind::Reordering, statistics.reordered),
            (FaultKind::Corruption, statistics.corrupted),
            (FaultKind::Truncation, statistics.truncated),
            (FaultKind::Replay, statistics.replayed),
            (FaultKind::SlowLink, statistics.slowed),
            (FaultKind::Cut, statistics.cut),
            (FaultKind::OneWayCut, statistics.cut_one_way),
            (FaultKind::SlowDns, statistics.slow_lookups),
            (FaultKind::DnsDown, statistics.failed_lookups),
            (FaultKind::StaleDns, statistics.stale_lookups),
            (FaultKind::DnsSubset, statistics.partial_lookups),
            (FaultKind::StalledSubscriber, statistics.events_missed),
            (FaultKind::Recorder, statistics.recorded),
            (FaultKind::Lies, statistics.lies),
        ];
        for (kind, count) in victims {
            // Only if the plan had it: a suspended machine also loses datagrams, for example.
            if let Some(counted) = self.0.get_mut(&Item::Fault(kind)) {
                *counted = count;
            }
        }
    }

    fn has_links(&self) -> bool {
        self.get(Item::Links(Trait::Any)) > 0
    }

    fn get(&self, item: Item) -> u64 {
        self.0.get(&item).copied().unwrap_or(0)
    }
}

/// Prints one line for each count.
impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = self.0.clone();
        for excuse in Excuse::VARIANTS {
            counts.entry(Item::Excuse(*excuse)).or_default();
        }
        for (item, count) in counts {
            writeln!(f, "  {:36} {count}", item.to_string())?;
        }
        Ok(())
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::Seeding(seeding) => write!(f, "seeds {seeding:?}"),
            Item::Zoning(zoning) => write!(f, "zones {zoning:?}"),
            Item::Batching(batching) => write!(f, "batch periods {batching:?}"),
            Item::Past(past) => write!(f, "past {past:?}"),
            Item::Links(kind) => write!(f, "links {kind:?}"),
            Item::Overload(overload) => write!(f, "overload {overload:?}"),
            Item::Operation(operation) => write!(f, "operation {}", <&str>::from(operation)),
            Item::Fault(kind) => write!(f, "fault {}", kind.as_str()),
            Item::TornAppend => write!(f, "torn appends"),
            Item::Incident(incident) => write!(f, "incident {incident:?}"),
            Item::Load(load) => write!(f, "load {load:?}"),
            Item::Check(rule) => write!(f, "check {rule:?}"),
            Item::Excuse(excuse) => write!(f, "excuse {excuse:?}"),
        }
    }
}

fn all_items() -> impl Iterator<Item = Item> {
    let seedings = Seeding::VARIANTS.iter().copied().map(Item::Seeding);
    let zonings = Zoning::VARIANTS.iter().copied().map(Item::Zoning);
    let batchings = Batching::VARIANTS.iter().copied().map(Item::Batching);
    let pasts = Past::VARIANTS.iter().copied().map(Item::Past);
    let links = Trait::VARIANTS.iter().copied().map(Item::Links);
    let overloads = Overload::VARIANTS.iter().copied().map(Item::Overload);
    let operations = Operation::VARIANTS.iter().copied().map(Item::Operation);
    let faults = FaultKind::ALL.iter().copied().map(Item::Fault).chain([Item::TornAppend]);
    // The engine checks the earlier rules at every step.
    let checked = Rule::NoWrongFailure..Rule::JoinsAreQuick;
    let rules = Rule::VARIANTS.iter().copied().filter(move |rule| checked.contains(rule));
    let deployments = seedings.chain(zonings).chain(batchings).chain(links).chain(overloads);
    deployments.chain(pasts).chain(operations).chain(faults).chain(rules.map(Item::Check))
}

//! The invariant checker. It checks each node after each of its steps.
//!
//! Writes are recorded at their owners, and compared with all copies. Events must add up to the
//! state. A peer is checked when its heartbeat has changed. Its map is checked after an event, or
//! when its size, progress or checksum has changed.

mod agreement;
mod history;
mod maps;
mod members;
#[cfg(test)]
mod tests;
mod view;

use std::any::Any;
use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::PeerAddr;
use grapevine_cluster::internals::{Cause, Engine, Instant, Monitor, Step, Violation};
use strum::{IntoStaticStr, VariantArray};

use history::History;
use maps::MapLog;
use members::MemberLog;
use view::{Held, Outlines, View};

/// The invariants that a [checked](Checks::checked) simulation checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
pub enum Rule {
    /// Each copy of a map contains only what its owner wrote.
    OnlyTheOwnerWrites,
    /// No datagram changes a node's own map. Its versions only rise.
    OwnMapIsOwn,
    /// For each key, a copy either has the last version of the owner, or that version is above the
    /// `max_version` of the copy (van Renesse et al. 2008, section 3).
    NothingIsSkipped,
    /// A deleted, overwritten or expired value never becomes readable again.
    NothingReturns,
    /// A key disappears only if the owner deleted it, or its TTL expired.
    NothingVanishes,
    /// TTLs expire on time, within the precision of clocks and delays.
    TtlsEndOnTime,
    /// The generation, versions and status of a copy never decrease.
    ProgressNeverDecreases,
    /// An old generation is never alive after a newer one.
    OldRunsDoNotReturn,
    /// A node lists itself neither as a peer nor as failed.
    NoNodeIsItsOwnPeer,
    /// A paused node does not report healthy peers as failed.
    PausesCauseNoFailures,
    /// The events of a node add up to its state.
    EventsMatchTheState,
    /// The number of peers, and the keys and bytes of each map, are within their limits.
    TablesAreBounded,
    /// No datagram is larger than `max_datagram`.
    DatagramsAreBounded,
    /// A node does not run forever without time passing.
    TimePasses,

    // The remaining rules depend on the faults and on what applications see, so they are checked by
    // random runs rather than at every step.
    /// A healthy member reports no failure of a healthy member that it can reach.
    NoWrongFailure,
    /// A running member is told if a peer has reported it as failed, and only then.
    FailedMembersAreTold,
    /// A subscription gets `Ready` once, at the moment when the node becomes ready.
    ReadinessIsAnnounced,
    /// All nodes agree soon after the last fault.
    Agreement,
    /// With equal limits, no member refuses an entry that its owner has accepted.
    CopiesHaveRoom,
    /// A table of members by name that is kept from events equals `members`.
    EventsMatchMembers,
    /// A table of entries by name that is kept from events equals `find`.
    EventsMatchFind,
    /// A table of entries that is kept from a watch equals `find`, by name and by address.
    WatchMatchesFind,
    /// `find_key`, `members_with_entries` and filters agree with `find`.
    SearchesAgree,
    /// A member's name and initial keys can be read when it is reported alive.
    MembersArriveWhole,
    /// Nobody is reported alive long after its process has exited.
    NoStaleHearsay,
    /// A name keeps its entries and shards until it is reported gone, even across a restart.
    RestartsKeepEntries,
    /// If two live members share a name, whichever had it first keeps it.
    FirstKeepsTheName,
    /// Conflicts are reported if there are any, and only then.
    ConflictsAreReported,
    /// A member that returns with its name leaves no old entry behind.
    NamesReplaceOldEntries,
    /// The counters of failures, restarts and name conflicts agree with the events.
    IncidentsAreCounted,
    /// No member sees a partial update.
    UpdatesAreWhole,
    /// A node that becomes ready has the state of its cluster.
    ReadyMeansWhole,
    /// Only a node that is among its own seeds starts a cluster. If it has lost its table, it
    /// doesn't do so alone unless it is the only seed.
    OnlySeedsStartClusters,
    /// `join_seeds` returns with the state of the other cluster.
    JoinReturnsTheState,
    /// A node that can reach its cluster becomes ready.
    JoinsEnd,
    /// A node stays ready until it leaves.
    NodesStayReady,
    /// Nodes that agree on the members agree on the owners of a key.
    OwnersAgree,
    /// A member is listed in the zone that it was started in.
    ZonesAreReported,
    /// Three spread owners are in as many zones as possible.
    OwnersAreSpread,
    /// A ping returns the time that it took, and is answered on a healthy network.
    PingsMeasureTheRoundTrip,
    /// Two clusters don't merge because one gets an address that the other had.
    ClustersStayApart,
    /// On a healthy network a leave is confirmed, and nobody reports it as a failure.
    LeavingIsNotFailing,
    /// A leave accepts no new writes or messages and never exceeds its timeout, although the
    /// application keeps writing. In a settled cluster on a healthy LAN, it takes at most 2 s,
    /// unless the node is the last member.
    StopsAreQuick,
    /// The key check refuses a step that would cut off a member.
    KeyStepsAreChecked,
    /// On a network that has recovered, all members learn of a crash within three intervals at the
    /// default tolerance. Slow or long links add six round trips and two intervals.
    ///
    /// In half of the runs with three or more members, one has lost its link to the victim
    /// beforehand.
    CrashesAreDetectedInTime,
    /// On a network that has recovered, a small value and then one of up to 60 kB reach everyone in
    /// time. Each of log₂ n hops may take 50 ms, one batch period, and what its links need.
    ChangesSpreadInTime,
    /// On a network that has recovered, the sides of a new partition list each other again within
    /// 15 intervals. It usually takes one, but they contact failed peers at random.
    PartitionsHealInTime,
    /// A write loop doesn't make a member exceed its send budget.
    WritersKeepToTheBudget,
    /// An idle cluster sends little besides heartbeats, and has no work left.
    IdleClustersAreQuiet,
    /// All members have the same shared keys soon after the last fault.
    SharedKeysAgree,
    /// A shared key shows only values that were written. It never goes back to an older write, and
    /// disappears only through a later deletion or a TTL.
    SharedKeysNeverGoBack,
    /// A write of a shared key takes effect immediately, and beats what its writer had seen.
    LaterWritesWin,
    /// A write is reported as lost only if another has beaten it without having seen it.
    OnlyConflictsAreReported,
    /// A shared key expires on time. Once deleted or expired, it never returns.
    DeletedKeysStayGone,
    /// A write counts as replicated once another member has it, and no earlier.
    ReplicatedWritesSurvive,
    /// When a member has left on a healthy network, its peers have all the writes that it had seen.
    LeavingLosesNoWrite,
    /// A node that becomes ready has the shared keys of its cluster.
    NewcomersHaveSharedKeys,
    /// A node restarts with the writes that it had confirmed, or had held for a few seconds.
    SavedKeysComeBack,
    /// A confirmed key that nobody has deleted survives restarts, partitions, merges and wrong
    /// clocks, even if deletions are forgotten meanwhile.
    UndeletedKeysSurvive,
    /// A host that withholds keys becomes ready, and guards them until an operator has decided.
    WaitingHostsHaveAWayOut,
    /// A table that is kept from a watch of the shared keys equals `list`.
    SharedWatchMatchesList,
    /// Only messages that were accepted arrive, at most once, and in the order of their publisher.
    MessagesArriveInOrder,
    /// No message arrives that was published before the subscription began.
    OldMessagesAreNotReplayed,
    /// Messages are missed only after a long outage, or because their publisher has crashed.
    /// Subscribers get no warning unless something has gone wrong.
    MessagesAreRarelyMissed,
    /// Malformed messages in the map of a member are counted.
    JunkIsCounted,
    /// A subscriber receives each message, or is told that it may have missed some.
    NoMessageIsLostSilently,
    /// A write or a message is rejected only if its own node has reached a documented limit.
    RejectionsAreJustified,
    /// Once a liar is gone, a newcomer can join, a rolling restart succeeds, and the liar's shared
    /// keys can be deleted. All other rules hold again after that.
    DamageEnds,

    // Only runs with slow or long links check these.
    /// Once an overload is over, each member catches up within 5 s, plus what its link needs for
    /// the data that it missed. It gets 10 s after an outage, and another minute after more
    /// messages than fit.
    ///
    /// Soon afterward, no member sends more than 1.5 times what it did before, plus 2 kB/s, unless
    /// `Excuse::MoreForwarding` applies. That may take a minute longer without zones, or after a
    /// stream of messages.
    OverloadsEnd,
    /// A member gets every message while their payloads fill at most a quarter of the slowest link,
    /// or a sixteenth if the publisher is behind a link too. Beyond that, the slowest member still
    /// gets at least half as much.
    MessagesThatFitArrive,
    /// A key with a TTL of 30 s that its owner keeps renewing expires nowhere during an overload,
    /// except at a member that is cut off.
    LeasesOutlastOverloads,
    /// Members on a LAN catch up on each other's bursts as if nobody were slow. While the load fits
    /// the links, a message crosses the LAN within 200 ms.
    SlowMembersCostOnlyThemselves,
    /// A join beside a minute of old messages takes at most twice as long as without them, plus 2 s
    /// and four round trips.
    JoinsSkipOldMessages,

    // Only the realistic runs check these.
    /// A node joins a running cluster on a LAN within 4 s, however busy the cluster is.
    JoinsAreQuick,
    /// After an outage or a crash, a member may send a fixed number of bytes per second, per peer
    /// and per byte written, but nothing for unchanged values.
    RecoveriesAreCheap,
    /// A full disk is reported to a writer that waits, and in the statistics.
    FullDisksAreReported,
    /// A node with saved keys doesn't start in another cluster, or with encryption turned off.
    WrongSettingsAreRefused,
    /// An application that writes missing settings at startup never replaces an existing one.
    DefaultsReplaceNothing,
    /// A host that boots offline shows its saved keys after 10 s, and rejects writes at once.
    OfflineHostsReadSavedKeys,
    /// Keys with a TTL cost next to nothing once they are long gone.
    OldTablesStaySmall,
}

impl Rule {
    /// Returns the name under which a [`Violation`] reports this rule.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Adds the checks to the simulator's [`Engine`].
pub trait Checks {
    /// Checks the invariants in [`Rule`] at every step, which doubles the run time. Call it before
    /// the first node starts.
    #[must_use]
    fn checked(self) -> Self;

    /// Disables the checks of what nodes believe about third parties. Call it before you add an
    /// intruder that has the cluster's encryption keys.
    fn expect_lies(&mut self);

    /// Returns the first disagreement between nodes, if any.
    ///
    /// Each node that runs and has not left must list exactly the others as alive. Its copies must
    /// equal the maps of the owners, with TTLs as exact as clocks and delays permit.
    fn disagreement(&self) -> Option<String>;

    /// Returns how far off a TTL of this length may be, given the delays and clocks so far.
    fn ttl_tolerance(&self, ttl: Duration) -> Duration;

    /// [Ends all faults](Engine::calm) and runs until all nodes agree on the live members and their
    /// maps. Returns the time that this took.
    ///
    /// # Errors
    /// [`Rule::Agreement`] if they disagree after `within`, and any error of [`Engine::run_for`].
    fn settle(&mut self, within: Duration) -> Result<Duration, Violation>;
}

impl Checks for Engine {
    fn checked(mut self) -> Engine {
        self.set_monitor(Box::new(Checker::default()));
        self
    }

    fn expect_lies(&mut self) {
        let monitor = self.monitor_mut().map(|monitor| monitor as &mut dyn Any);
        if let Some(checker) = monitor.and_then(|monitor| monitor.downcast_mut::<Checker>()) {
            checker.truth.among_liars = true;
        }
    }

    fn disagreement(&self) -> Option<String> {
        agreement::first_disagreement(self)
    }

    fn ttl_tolerance(&self, ttl: Duration) -> Duration {
        Checker::of(self).map_or(Duration::ZERO, |checker| checker.tolerance(ttl))
    }

    fn settle(&mut self, within: Duration) -> Result<Duration, Violation> {
        self.calm();
        let start = self.now();
        while let Some(problem) = self.disagreement() {
            if self.now() - start >= within {
                let text = format!("no agreement after {within:?}: {problem}");
                return Err(Violation::new(Rule::Agreement.name(), self.now(), None, text));
            }
            self.run_for(SETTLE_INTERVAL)?;
        }
        Ok(self.now() - start)
    }
}

/// Like [`Checks::checked`], but a violation panics. The methods of `Sim` and `Node` have no way to
/// return one, so a test would otherwise carry on as if time had stopped.
pub(crate) fn panic_on_violations(engine: &mut Engine) {
    engine.set_monitor(Box::new(Checker { panics: true, ..Checker::default() }));
}

/// The time between checks of [`Checks::settle`]. Each takes N² comparisons of maps.
const SETTLE_INTERVAL: Duration = Duration::from_millis(100);
/// The number of steps between full checks of a node's state. Other steps skip unchanged parts.
const FULL_CHECK_EVERY: u64 = 32;
/// The largest number of nodes that an entry passes through. Each rounds its TTL up to a
/// millisecond.
const HOPS: u32 = 8;

#[derive(Default)]
struct Checker {
    panics: bool,
    truth: Truth,
    processes: BTreeMap<PeerAddr, Process>,
    /// All views so far. Tests change them, and check them again.
    #[cfg(test)]
    views: Vec<View>,
}

/// The facts with which the state of each node is compared.
#[derive(Default)]
struct Truth {
    history: History,
    delays: Delays,
    /// Whether an intruder has the keys, so that copies may differ from their owners' maps.
    among_liars: bool,
}

/// The delays and clock errors by which the end of a TTL may be off.
#[derive(Default)]
struct Delays {
    /// The longest time in transit of a datagram that changed anything.
    longest: Duration,
    /// The time in transit of the datagram that is being processed.
    last: Duration,
    /// The end and the length of each suspension of a machine.
    slept: Vec<(Instant, Duration)>,
    drift: f64,
}

/// The state that one process has reported so far.
#[derive(Default)]
struct Process {
    run: u64,
    /// The address that it advertises.
    me: Option<PeerAddr>,
    steps: u64,
    /// The number of deltas that arrived too early, and their longest time in transit. A later
    /// datagram applies them.
    gaps: (u64, Duration),
    table_changes: u64,
    outlines: Outlines,
    maps: MapLog,
    members: MemberLog,
}

impl Monitor for Checker {
    fn violated(&mut self, violation: &Violation) {
        if self.panics && !std::thread::panicking() {
            panic!("{violation}");
        }
    }

    fn transit(&mut self, time: Duration) {
        self.truth.delays.last = time;
    }

    fn slept(&mut self, now: Instant, time: Duration) {
        self.truth.delays.slept.push((now, time));
    }

    fn drift(&mut self, ppm: i32) {
        let delays = &mut self.truth.delays;
        delays.drift = delays.drift.max(f64::from(ppm.unsigned_abs()) / 1e6);
    }

    fn calm(&mut self) {
        self.truth.history.calm(&self.truth.delays);
        self.truth.delays.longest = Duration::ZERO;
    }

    fn check_step(&mut self, step: &Step<'_>) -> Result<(), Violation> {
        let process = Process::at(&mut self.processes, step.at, step.run);
        let me = Some(step.core.me());
        let has_moved = process.me.is_some() && process.me != me;
        if has_moved {
            // Nobody has met it yet, so it starts afresh at its new address.
            *process = Process { run: step.run, ..Process::default() };
        }
        process.me = me;
        process.steps += 1;
        let all = process.steps % FULL_CHECK_EVERY == 1;
        let delays = &mut self.truth.delays;
        let transit = std::mem::take(&mut delays.last).max(process.gaps.1);
        let stats = step.core.stats();
        if stats.gaps > process.gaps.0 {
            process.gaps = (stats.gaps, transit);
        } else if stats.backlog == 0 {
            process.gaps.1 = Duration::ZERO;
        }
        let mut view = View::of(step, all, &mut process.outlines);
        view.transit = transit;
        if has_moved {
            view.cause = Cause::Start;
            view.events.clear();
        }
        let table_changes = step.core.table().changes();
        let has_table_changed =
            std::mem::replace(&mut process.table_changes, table_changes) != table_changes;
        if view.has_changed || has_table_changed {
            delays.longest = delays.longest.max(transit);
        }
        #[cfg(test)]
        self.views.push(view.clone());
        self.check(&view)
    }
}

impl Checker {
    /// Returns the checker of a simulation, if it is checked.
    fn of(engine: &Engine) -> Option<&Checker> {
        let monitor: &dyn Any = engine.monitor()?;
        monitor.downcast_ref()
    }

    /// Returns how much the remaining TTL may differ between two nodes.
    fn tolerance(&self, left: Duration) -> Duration {
        self.truth.delays.tolerance(left).max(self.truth.history.tolerance_before_calm)
    }

    fn check(&mut self, view: &View) -> Result<(), Violation> {
        let result = self.check_rules(view);
        result.map_err(|(rule, text)| Violation::new(rule.name(), view.now, Some(view.at), text))
    }

    fn check_rules(&mut self, view: &View) -> Result<(), Broken> {
        self.truth.history.observe(view)?;
        check_limits(view)?;
        let process = Process::at(&mut self.processes, view.at, view.run);
        process.members.check(view, &self.truth)?;
        process.maps.check(view, &self.truth)
    }
}

impl Process {
    /// Returns the current process at an address.
    fn at(processes: &mut BTreeMap<PeerAddr, Process>, at: PeerAddr, run: u64) -> &mut Process {
        let process = processes.entry(at).or_default();
        if process.run != run {
            *process = Process { run, ..Process::default() };
        }
        process
    }
}

/// A broken rule, with the details.
type Broken = (Rule, String);

fn ensure(holds: bool, rule: Rule, details: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err((rule, details())) }
}

/// Checks the sizes of tables and datagrams.
fn check_limits(view: &View) -> Result<(), Broken> {
    let limits = &view.limits;
    let largest = view.largest_datagram;
    let most = view.max_datagram;
    ensure(largest <= most, Rule::DatagramsAreBounded, || {
        format!("it sent {largest} bytes; the limit is {most}")
    })?;
    let within = |what: &str, size: usize, limit: usize| {
        ensure(size <= limit, Rule::TablesAreBounded, || {
            format!("it has {size} {what}; the limit is {limit}")
        })
    };
    let map = |held: &Held, times: usize| {
        within("keys", held.keys, times * limits.keys)?;
        within("bytes of a map", held.bytes, times * limits.map_bytes)
    };
    within("peers", view.size, limits.peers)?;
    // Tombstones may take as much space as the keys. During a transfer, a copy has old and new
    // entries.
    map(&view.own, 2)?;
    view.members.iter().try_for_each(|seen| map(&seen.held, 4))
}

impl Delays {
    fn tolerance(&self, ttl: Duration) -> Duration {
        let transit = (self.longest + Duration::from_millis(1)) * HOPS;
        self.drifted(ttl) + transit + self.slept_since(Instant::ZERO)
    }

    /// The error if one clock runs fast and the other one slow.
    fn drifted(&self, ttl: Duration) -> Duration {
        ttl.mul_f64(2.2 * self.drift)
    }

    fn slept_since(&self, then: Instant) -> Duration {
        self.slept.iter().filter(|(until, _)| *until > then).map(|(_, time)| *time).sum()
    }
}

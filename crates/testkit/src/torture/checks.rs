//! The checks that run while a plan is played. They compare what an application sees through the
//! public API with what really happened.
//!
//! Many promises hold only on a network that works, so most checks begin by asking whether they
//! apply. The coverage shows how often they did.

use std::time::Duration;

use grapevine_cluster::internals::{Instant, REPLAY_AFTER};
use grapevine_cluster::{Entry, Event, MemberFilter, MemberState, Node, PeerAddr, Value};

use crate::checker::Rule;
use crate::torture::coverage::Operation;
use crate::torture::deployment::{Seeding, keyring, understand_each_other};
use crate::torture::excuse::Excuse;
use crate::torture::finale::islands;
use crate::torture::past::refusal_over_limit;
use crate::torture::plan::{Fault, FaultKind};
use crate::torture::run::{Action, Fact, Process, Role, Run};
use crate::torture::speed::DETECTION_ROUND_TRIPS;
use crate::torture::workload::GROUP;
use crate::torture::write_loop;

/// The tables are compared after every change of a member, and after one in this many changes of
/// keys. Comparing them is the slowest part of a run.
const COMPARE_EVERY: u64 = 16;
/// The slow tables are read after one in this many changes.
const SLOW_EVERY: u64 = 128;

impl Run<'_> {
    /// Lets a process's application read its updates, and checks everything it sees.
    pub(super) fn look(&mut self, id: usize) {
        let process = &self.processes[id];
        if process.is_paused {
            return;
        }
        let node = process.node.clone();
        self.generations.insert((process.peer, node.generation()), id);
        let events = self.engine().take_events(process.peer);
        let Some(tables) = &mut self.processes[id].tables else { return };
        tables.looks += 1;
        tables.events.catch_up(&node);
        let looks = tables.looks;
        for (_, event) in &events {
            tables.incidents.count(event);
        }
        for (time, event) in &events {
            self.processes[id].own_events.note(*time, event);
            self.check_event(id, *time, event);
        }
        self.check_ready_event(id);
        self.check_readiness(id);
        self.read_shared_changes(id);
        self.read_messages(id);
        let have_members_changed = events.iter().any(|(_, event)| event.key().is_none());
        if have_members_changed || looks % COMPARE_EVERY == 0 {
            self.check_tables(id);
            self.check_shared_table(id);
            self.check_names(id);
            self.check_spread_owners(id);
        }
        if looks % SLOW_EVERY == 0 {
            self.check_slow_tables(id);
            self.check_slow_shared_table(id);
        }
        let is_about_group = |event: &Event| event.key().is_some_and(|key| GROUP.contains(&key));
        if have_members_changed || events.iter().any(|(_, event)| is_about_group(event)) {
            self.check(Rule::UpdatesAreWhole, id, torn_update(&node));
        }
    }

    // Tables.

    pub(super) fn check_tables(&mut self, id: usize) {
        let Process { node, tables: Some(tables), .. } = &mut self.processes[id] else { return };
        let found = node.find("");
        tables.events.catch_up(node);
        let members = tables.events.differs_from_members(node);
        let entries = tables.events.differs_from(node, &found);
        let watched = tables.watch.differs_from(&found);
        let stats = node.stats();
        let miscounted = tables.incidents.differ_from(&stats);
        let owners = node.owners("any key", usize::MAX, MemberFilter::alive());
        let lost = tables.events.alive().iter().find(|(name, peer)| {
            let has_role = found.iter().any(|it| it.name == **name && &*it.key == "role");
            !has_role || !owners.contains(peer)
        });
        let lost =
            lost.map(|it| format!("{it:?} was not reported gone, but has no entries or shards"));
        let disagreement =
            search_that_differs(node, &found).map(|search| format!("{search} differs from find"));
        self.check(Rule::CopiesHaveRoom, id, refusal_over_limit(&stats));
        self.check(Rule::SearchesAgree, id, disagreement);
        self.check(Rule::IncidentsAreCounted, id, miscounted);
        self.check(Rule::RestartsKeepEntries, id, lost);
        self.check(Rule::EventsMatchMembers, id, members);
        self.check(Rule::EventsMatchFind, id, entries);
        self.check(Rule::WatchMatchesFind, id, watched);
        for operation in [Operation::Find, Operation::Members, Operation::Owners] {
            self.count(operation);
        }
    }

    pub(super) fn check_slow_tables(&mut self, id: usize) {
        let Process { node, tables: Some(tables), .. } = &mut self.processes[id] else { return };
        let found = node.find("");
        tables.slow_events.catch_up(node);
        let members = tables.slow_events.differs_from_members(node);
        let entries = tables.slow_events.differs_from(node, &found);
        let watched = tables.slow_watch.differs_from(&found);
        let slow = |problem: Option<String>| problem.map(|text| format!("a slow reader: {text}"));
        self.check(Rule::EventsMatchMembers, id, slow(members));
        self.check(Rule::EventsMatchFind, id, slow(entries));
        self.check(Rule::WatchMatchesFind, id, slow(watched));
    }

    // Events.

    fn check_event(&mut self, id: usize, time: Instant, event: &Event) {
        let unless = |holds: bool| (!holds).then(|| format!("{event:?}"));
        match event {
            Event::PeerAlive { peer, name, generation, .. } => {
                let Some(other) = self.process_of(*peer, *generation) else { return };
                let is_whole = *name == self.processes[other].name && self.has_initial(id, other);
                self.check(Rule::MembersArriveWhole, id, unless(is_whole));
                if self.processes[id].forgotten.contains_key(&other) {
                    self.excuse(Excuse::ForgottenMap);
                }
                self.check_zone(id, other);
                self.check_hearsay(id, other, time);
                self.check_clusters_stay_apart(id, other);
            }
            Event::PeerFailed { peer, generation, .. } => {
                if let Some(other) = self.process_of(*peer, *generation) {
                    self.check_failure(id, other, time, event);
                }
            }
            Event::PeerForgotten { peer, generation, .. } => {
                if let Some(other) = self.process_of(*peer, *generation) {
                    self.processes[id].forgotten.insert(other, time);
                }
            }
            Event::NameConflict { peer, .. } => {
                self.processes[id].last_conflict = Some(time);
                let me = &self.processes[id];
                let is_real = self.processes.iter().any(|other| {
                    let has_overlapped = other.ended.is_none_or(|ended| ended > me.started);
                    other.peer == *peer && other.name == me.name && has_overlapped
                });
                self.check(Rule::ConflictsAreReported, id, unless(is_real));
            }
            Event::AddressConflict { .. } => {
                // A node can't tell a series of clocks that were set back from a conflict.
                let excuse = self.torture.plan.has_wrong_clocks().then_some(Excuse::ClockBehind);
                self.check_unless(
                    excuse,
                    Rule::ConflictsAreReported,
                    id,
                    Some(format!("{event:?}")),
                );
            }
            _ => {}
        }
    }

    fn process_of(&self, peer: PeerAddr, generation: u64) -> Option<usize> {
        let current = self.running_at(peer);
        let current = current.filter(|id| self.processes[*id].node.generation() == generation);
        current.or(self.generations.get(&(peer, generation)).copied())
    }

    /// Whether one process can read the initial keys of another, unless it has moved on since.
    fn has_initial(&mut self, id: usize, other: usize) -> bool {
        self.count(Operation::Get);
        let node = &self.processes[id].node;
        let peer = self.processes[other].peer;
        !self.processes[id].lists_as_alive(&self.processes[other])
            || node.value(peer, "id") == Value::encode(&other).ok()
                && node.value(peer, "blob").is_some()
    }

    fn check_hearsay(&mut self, id: usize, other: usize, time: Instant) {
        let Some(ended) = self.processes[other].ended else { return };
        let excuse = self.may_replay_heartbeats().then_some(Excuse::ReplayedHeartbeat);
        let age = time - ended;
        let peer = self.processes[other].peer;
        let problem = (age > self.intervals(15) + self.torture.links.loaded_round_trip())
            .then(|| format!("it reports {peer} as alive, which ended {age:.1?} ago"));
        self.check_unless(excuse, Rule::NoStaleHearsay, id, problem);
    }

    fn check_clusters_stay_apart(&mut self, id: usize, other: usize) {
        if !self.processes[other].is_foreign() {
            return;
        }
        let problem = format!("it reports {} of another cluster", self.processes[other].peer);
        let excuse = (!self.must_stay_apart(other)).then_some(Excuse::MergeThroughSeed);
        self.check_unless(excuse, Rule::ClustersStayApart, id, Some(problem));
    }

    /// Whether nothing excuses a merge with the cluster of a foreign process: no seed leads there.
    /// A member without seeds counts as one.
    fn must_stay_apart(&self, foreign: usize) -> bool {
        let since = self.processes[foreign].started - self.intervals(10);
        let is_seed = |it: &Process| {
            let has_it = |ours: &Process| {
                // A hostname may have led there for only a moment.
                let updates = self.hostname_updates.iter().copied().filter(|time| *time > since);
                let mut times = updates.chain([since]);
                let was_own_seed = ours.seeds.is_empty() && ours.peer == it.peer;
                was_own_seed || times.any(|time| self.has_seed(ours, it.peer, time))
            };
            self.processes.iter().filter(|ours| !ours.is_foreign()).any(has_it)
        };
        let overlaps = |it: &&Process| it.is_foreign() && it.ended.is_none_or(|end| end >= since);
        // An attacker can carry a contact from one cluster to the other; see SECURITY.md.
        !self.torture.plan.has(FaultKind::Recorder)
            && self.is_dns_healthy(since)
            && !self.processes.iter().filter(overlaps).any(is_seed)
    }

    fn check_failure(&mut self, id: usize, other: usize, time: Instant, event: &Event) {
        let reporter = &self.processes[id];
        let reported = &self.processes[other];
        if let Some(ended) = reported.ended.filter(|ended| *ended <= time) {
            let was_told = reporter.ready.is_some_and(|ready| ready < ended);
            if reported.left_cleanly && was_told && self.is_network_healthy(ended) {
                let problem = format!("{event:?}, but it has left");
                self.check(Rule::LeavingIsNotFailing, id, Some(problem));
            }
            return self.check(Rule::NoWrongFailure, id, None);
        }
        let seems_replaced = matches!(event, Event::PeerFailed { generation, phi: None, .. }
            if self.seems_replaced(other, *generation));
        let links = self.torture.links.between(reporter.member, reported.member);
        let detection = self.intervals(5) + links.round_trip() * DETECTION_ROUND_TRIPS;
        let separates = |fault: &Fault| fault.separates(reporter.member, reported.member);
        let is_behind_queue = self.torture.links.cross_shared_queue(
            reporter.member,
            reported.member,
            self.torture.deployment.config.interval,
        );
        let excuse = if self.faults_since(time - detection).any(separates) {
            Some(Excuse::Unreachable)
        } else if self.are_second_opinions_late(id, other) {
            Some(Excuse::LateSecondOpinion)
        } else if reported.is_foreign() {
            Some(Excuse::MergeThroughSeed)
        } else if seems_replaced {
            Some(Excuse::ClockBehind)
        } else {
            is_behind_queue.then_some(Excuse::SharedQueue)
        };
        self.last_false_failure = Some(time);
        let problem = format!("{event:?}, but it was healthy and within reach");
        self.check_unless(excuse, Rule::NoWrongFailure, id, Some(problem));
    }

    /// With a clock that is behind, a process seems older than its predecessor at the address until
    /// it has heard of that one and taken a higher generation.
    fn seems_replaced(&self, id: usize, generation: u64) -> bool {
        self.generations.iter().any(|((peer, earlier), owner)| {
            *peer == self.processes[id].peer && *owner < id && *earlier > generation
        })
    }

    // Names.

    /// Checks that no clone has taken the name or the shards of the original.
    fn check_names(&mut self, id: usize) {
        for clone in self.running() {
            let Some(original) = self.original_of(clone) else { continue };
            let reader = &self.processes[id];
            let clone = &self.processes[clone];
            let original = &self.processes[original];
            if reader.ready.is_none() || !reader.lists_as_alive(original) {
                continue;
            }
            let selected = reader.node.member(&original.name).map(|info| info.peer);
            let owners = reader.node.owners("any key", usize::MAX, MemberFilter::alive());
            let has_kept_it = selected == Some(original.peer) && !owners.contains(&clone.peer);
            let problem = format!("{} selects {selected:?}; the owners are {owners:?}", clone.name);
            self.check(Rule::FirstKeepsTheName, id, (!has_kept_it).then_some(problem));
        }
    }

    /// The process whose name a clone has, if it was a known member when the clone started, and
    /// nothing has come between them since.
    fn original_of(&self, clone: usize) -> Option<usize> {
        let clone = &self.processes[clone];
        let original = self.members[clone.member].process?;
        let was_known = clone.expected.iter().any(|fact| fact.owner == original);
        let since = clone.started - self.intervals(5);
        let is_rival =
            |it: &&Process| it.name == clone.name && it.ended.is_none_or(|at| at > since);
        let is_undisturbed =
            self.is_network_healthy(since) && self.processes.iter().filter(is_rival).count() == 2;
        (matches!(clone.role, Role::Clone(_)) && was_known && is_undisturbed).then_some(original)
    }

    /// Checks what a clone or a foreign node should have caused, before it ends.
    pub(super) fn check_conflict_was_reported(&mut self, id: usize) {
        if self.processes[id].is_foreign() && self.must_stay_apart(id) {
            self.check(Rule::ClustersStayApart, id, None);
        }
        let started = self.processes[id].started;
        let original = self.original_of(id).filter(|_| self.now() - started > self.intervals(20));
        for one in original.into_iter().flat_map(|original| [original, id]) {
            self.look(one);
            // The event comes at most once a minute.
            let last = self.processes[one].last_conflict;
            let is_reported = last.is_some_and(|time| time + Duration::from_secs(70) > started);
            let problem = (!is_reported).then(|| "it didn't report the name conflict".to_owned());
            self.check(Rule::ConflictsAreReported, one, problem);
        }
    }

    // Joining.

    fn check_readiness(&mut self, id: usize) {
        self.count(Operation::Health);
        let process = &self.processes[id];
        let health = process.node.health();
        if process.ready.is_some() {
            let problem = (!health.is_participating()).then(|| format!("it is {health:?}"));
            return self.check(Rule::NodesStayReady, id, problem);
        }
        if !health.is_participating() {
            return;
        }
        self.note(format_args!("sees that process {id} is ready"));
        let problem = process.node.wait_joined(Duration::ZERO).err().map(|error| error.to_string());
        self.count(Operation::Join);
        self.check(Rule::NodesStayReady, id, problem);
        self.check_who_starts_the_cluster(id);
        let excuse = self.excuse_for_missing_state(id);
        let problem = self.missing_fact(id, &self.processes[id].expected);
        self.check_unless(excuse, Rule::ReadyMeansWhole, id, problem);
        self.check_shared_keys_of_newcomer(id, excuse);
        self.begin_subscriptions(id);
        let has_joined_someone = self.running().into_iter().any(|other| {
            let other = &self.processes[other];
            let process = &self.processes[id];
            other.ready.is_some()
                && process.lists_as_alive(other)
                && process.own_events.knew_when_ready(other.peer)
        });
        let now = self.now();
        if !has_joined_someone {
            self.last_founding = Some(now);
        }
        self.processes[id].ready = Some(now);
    }

    fn check_who_starts_the_cluster(&mut self, id: usize) {
        let process = &self.processes[id];
        // A peer with the same name is forgotten as soon as it leaves.
        let has_met_a_peer = process.forgotten.keys().any(|other| *other != id)
            || !process.node.members(MemberFilter::all().without_self()).is_empty();
        if process.seeds.is_empty() || has_met_a_peer {
            return;
        }
        let may_be_own_address = |seed: &String| match seed.parse::<PeerAddr>() {
            Ok(peer) => peer == process.peer,
            Err(_) => self.published.contains(&process.peer),
        };
        let own = process.seeds.iter().filter(|seed| may_be_own_address(seed)).count();
        let needed = if process.lacks_table { process.seeds.len() } else { 1 };
        let problem = (own < needed)
            .then(|| format!("it is ready and alone, with the seeds {:?}", process.seeds));
        self.check(Rule::OnlySeedsStartClusters, id, problem);
    }

    /// Why a process that has just become ready may have had no chance to get the whole state.
    fn excuse_for_missing_state(&self, id: usize) -> Option<Excuse> {
        let process = &self.processes[id];
        let since = process.started - self.intervals(5);
        let is_known = |other: &usize| process.expected.iter().any(|fact| fact.owner == *other);
        let mut earlier = self.running();
        earlier.retain(|other| *other <= id);
        let survivors: Vec<usize> = earlier.iter().copied().filter(is_known).collect();
        // A node that has started a second cluster misleads those that join it.
        let is_misled = self.last_founding >= Some(process.started);
        // So does another cluster that takes it in first.
        let is_taken_in =
            self.processes.iter().any(|other| other.is_foreign() && process.lists_as_alive(other));
        if is_misled || is_taken_in {
            return Some(Excuse::SecondCluster);
        }
        if survivors.iter().any(|other| process.lists_as_alive(&self.processes[*other])) {
            // A member that has never got through is forgotten without being reported as failed.
            let is_lost = |other: &usize| {
                let separates =
                    |it: &Fault| it.separates(process.member, self.processes[*other].member);
                process.forgotten.contains_key(other) && self.faults_since(since).any(separates)
            };
            let is_split = !self.is_everyone_within_reach(since) || survivors.iter().any(is_lost);
            return is_split.then_some(Excuse::JoinInPartition);
        }
        let has_seed = |from: usize, to: usize| {
            let leads_there =
                |time| self.has_seed(&self.processes[from], self.processes[to].peer, time);
            let is_remembered = from == id
                && process.remembered.contains(&self.processes[to].peer)
                && process.shares_a_seed_with(&self.processes[to]);
            // Members only look for lost seeds, and a hostname that includes them is never lost.
            let is_sought = to != id || self.torture.deployment.seeding != Seeding::HostnameForAll;
            is_remembered || is_sought && leads_there(process.started) && leads_there(self.now())
        };
        let is_linked = islands(&earlier, has_seed).iter().any(|island| {
            island.contains(&id) && island.iter().any(|other| survivors.contains(other))
        });
        // Neither a pause of its own nor lookups that still hang at its peers are an excuse, as
        // long as it returns to the address where they knew it.
        let is_back =
            self.processes[..id].iter().rfind(|it| it.peer == process.peer).is_some_and(|it| {
                let is_same = it.member == process.member && it.name == process.name;
                is_same
                    && it.ended > Some(since)
                    && survivors
                        .iter()
                        .all(|other| self.processes[*other].node.member(it.peer).is_some())
            });
        let is_excuse = |fault: &Fault| match fault {
            Fault::Pause(member) => *member != process.member || !is_back,
            Fault::Dns(dns) => !is_back || dns.max_addresses.is_some() || !dns.staleness.is_zero(),
            _ => fault.disturbs_the_network(),
        };
        let had_a_way = is_linked
            && !self.faults_since(since).any(is_excuse)
            && self.is_dns_healthy(process.started);
        (!had_a_way).then_some(Excuse::SecondCluster)
    }

    /// Checks the state after `join_seeds` has returned.
    pub(super) fn check_join(&mut self, id: usize, began: Instant, facts: &[Fact]) {
        let is_blocked =
            self.faults_since(began + Duration::from_micros(1)).any(Fault::blocks_members);
        self.look_everywhere();
        let is_split = is_blocked || self.last_false_failure >= Some(began);
        let (behind, others): (Vec<_>, Vec<_>) =
            facts.iter().partition(|fact| self.seems_replaced(fact.owner, fact.generation));
        if self.missing_fact(id, behind).is_some() {
            self.excuse(Excuse::ClockBehind);
        }
        let excuse = is_split.then_some(Excuse::JoinInPartition);
        self.check_unless(excuse, Rule::JoinReturnsTheState, id, self.missing_fact(id, others));
    }

    pub(super) fn look_everywhere(&mut self) {
        for id in self.running() {
            self.look(id);
        }
    }

    /// Checks that nobody is stuck joining, and helps those that have no way in.
    pub(super) fn monitor(&mut self) {
        self.schedule(self.intervals(5), Action::Monitor);
        let now = self.now();
        // A seed may wait for 30 intervals, and at least 10 s, before it starts a cluster.
        let since = now - self.intervals(35).max(Duration::from_secs(12)) - self.time_for_links();
        let is_steady = !self.faults_since(since).any(Fault::holds_up_joins)
            && self.does_dns_answer(since)
            && self.processes.iter().all(|it| it.ended.unwrap_or(it.started) < since);
        for id in self.running() {
            let process = &self.processes[id];
            if process.ready.is_some() {
                continue;
            }
            let has_ready_seed = self.running().into_iter().any(|other| {
                let was_ready = self.processes[other].ready.is_some_and(|ready| ready < since);
                was_ready && self.has_seed(process, self.processes[other].peer, now)
            });
            let has_way_in = has_ready_seed || self.can_start_cluster(process);
            if has_way_in && is_steady {
                let problem = process.node.wait_joined(Duration::ZERO).err();
                self.check(Rule::JoinsEnd, id, problem.map(|error| error.to_string()));
            } else if !has_way_in && process.started < since {
                self.schedule(Duration::ZERO, Action::JoinByHand(process.member));
                self.excuse(Excuse::NoSeedLeft);
            }
        }
    }

    /// The entries that every ready member has, if they all know each other.
    pub(super) fn shared_state(&self) -> Vec<Fact> {
        let mut ready = self.running();
        ready.retain(|id| self.processes[*id].ready.is_some());
        let readers = || ready.iter().map(|id| &self.processes[*id]);
        if !readers().all(|one| readers().all(|other| one.lists_as_alive(other))) {
            return Vec::new();
        }
        let mut facts = ready.first().map(|id| self.facts_known_to(*id)).unwrap_or_default();
        facts.retain(|fact| readers().all(|reader| has_entry(&reader.node, &fact.entry)));
        facts.retain(|fact| ready.contains(&fact.owner));
        // A change is still spreading while a joining member has the owner's map without it.
        for id in self.running().into_iter().filter(|id| !ready.contains(id)) {
            let joining = &self.processes[id];
            facts.retain(|fact| {
                !joining.lists_as_alive(&self.processes[fact.owner])
                    || has_entry(&joining.node, &fact.entry)
            });
        }
        facts
    }

    /// The facts that a process shares with all of its live peers other than `newcomer`.
    pub(super) fn facts_spread_around(&self, id: usize, newcomer: usize) -> Vec<Fact> {
        let mut facts = self.facts_known_to(id);
        for other in self.running().into_iter().filter(|other| *other != newcomer) {
            let peer = &self.processes[other];
            if self.processes[id].lists_as_alive(peer) {
                facts.retain(|fact| has_entry(&peer.node, &fact.entry));
            }
        }
        facts
    }

    /// The entries without a TTL that a process has of the running processes that it lists as
    /// alive.
    fn facts_known_to(&self, id: usize) -> Vec<Fact> {
        let reader = &self.processes[id];
        let mut facts = Vec::new();
        for owner in self.running() {
            if reader.lists_as_alive(&self.processes[owner]) {
                let entries = reader.node.entries(self.processes[owner].peer).into_iter();
                let lasting = entries.filter(|entry| entry.ttl.is_none() && !entry.stale);
                let generation = self.processes[owner].node.generation();
                facts.extend(lasting.map(|entry| Fact { owner, generation, entry }));
            }
        }
        facts
    }

    /// Describes a fact that is still true, but that a process doesn't have.
    fn missing_fact<'f>(
        &self,
        id: usize,
        facts: impl IntoIterator<Item = &'f Fact>,
    ) -> Option<String> {
        let reader = &self.processes[id];
        let missing = facts.into_iter().find(|fact| {
            let owner = &self.processes[fact.owner];
            let is_still_true = owner.is_running()
                && owner.node.generation() == fact.generation
                && has_entry(&owner.node, &fact.entry);
            is_still_true && !(reader.lists_as_alive(owner) && has_entry(&reader.node, &fact.entry))
        })?;
        let Entry { peer, key, .. } = &missing.entry;
        let state = reader.state_of(&self.processes[missing.owner]);
        Some(format!("it lacks {key:?} of {peer}, which it lists as {state:?}"))
    }

    // Leaving and keys.

    /// Whether the peers of a process are all there to confirm that it leaves.
    pub(super) fn can_leave_cleanly(&self, id: usize) -> bool {
        let since = self.now() - self.intervals(10);
        let process = &self.processes[id];
        let is_settled = |it: &Process| {
            it.ended.or(it.ready).is_some_and(|time| time < since)
                && (!it.is_foreign() || !it.is_running())
        };
        let knows_all =
            self.running().into_iter().all(|other| process.lists_as_alive(&self.processes[other]));
        self.is_network_healthy(since)
            && self.processes.iter().all(is_settled)
            && knows_all
            && !self.may_replay_heartbeats()
    }

    /// Asks a node whether it may take a step, and checks that an approved one is safe.
    pub(super) fn check_key_step(&mut self, id: usize, step: u8) {
        self.count(Operation::CheckKeyring);
        let new = keyring(step);
        let process = &self.processes[id];
        if process.node.security().check_keyring(new.as_ref()).is_err() {
            return;
        }
        let cut_off = self.running().into_iter().find(|other| {
            let is_listed = matches!(
                process.state_of(&self.processes[*other]),
                Some(MemberState::Alive | MemberState::Joining)
            );
            // A node that is still joining is about to need the members that it doesn't list yet.
            let is_needed = !process.node.health().is_participating()
                && process.expected.iter().any(|fact| fact.owner == *other);
            let theirs = self.processes[*other].node.security().keyring();
            *other != id
                && (is_listed || is_needed)
                && !understand_each_other(new.as_ref(), theirs.as_ref())
        });
        let problem = cut_off.map(|other| {
            let other = &self.processes[other];
            format!(
                "it approves step {step}, which cuts off {} ({:?})",
                other.peer,
                process.state_of(other)
            )
        });
        self.check(Rule::KeyStepsAreChecked, id, problem);
    }

    // When promises apply.

    pub(super) fn is_network_healthy(&self, since: Instant) -> bool {
        !self.faults_since(since).any(Fault::disturbs_the_network)
    }

    /// Whether the network has at most lost or delayed some datagrams, and nobody failed over it.
    fn is_everyone_within_reach(&self, since: Instant) -> bool {
        !self.faults_since(since).any(Fault::blocks_members)
            && self.last_false_failure < Some(since)
    }

    /// A heartbeat that was held back looks like a new one, and can bring a peer back to life; see
    /// "Known gaps" in SECURITY.md.
    fn may_replay_heartbeats(&self) -> bool {
        let since = self.now() - REPLAY_AFTER.end - self.intervals(15);
        self.begun.iter().any(|(index, until)| {
            let kind = self.torture.plan.faults[*index].kind;
            *until >= since && matches!(kind, FaultKind::Recorder | FaultKind::Replay)
        })
    }

    fn is_dns_healthy(&self, since: Instant) -> bool {
        !self.faults_since(since).any(|fault| matches!(fault, Fault::Dns(_)))
    }

    /// Whether DNS gives prompt and current answers, though perhaps only a few at a time.
    fn does_dns_answer(&self, since: Instant) -> bool {
        let is_broken =
            |fault: &Fault| matches!(fault, Fault::Dns(faults) if faults.max_addresses.is_none());
        // A lookup that began during an outage still hangs after its end.
        !self.faults_since(since - Duration::from_secs(10)).any(is_broken)
    }
}

/// Whether a node has this very version of an entry, or any version if a loop overwrites it.
fn has_entry(node: &Node, entry: &Entry) -> bool {
    let held = node.entry(entry.peer, &entry.key);
    let is_same = |held: Entry| held.version == entry.version && held.value == entry.value;
    held.is_some_and(|held| entry.key.starts_with(write_loop::PREFIX) || is_same(held))
}

/// Names a search that disagrees with `found`, the result of `find("")`.
fn search_that_differs(node: &Node, found: &[Entry]) -> Option<&'static str> {
    let with_key_a: Vec<Entry> = found.iter().filter(|it| &*it.key == "a").cloned().collect();
    if node.find_key("a") != with_key_a {
        return Some("find_key");
    }
    let mut members = node.members_with_entries(MemberFilter::alive(), "");
    members.sort_by_key(|(member, _)| member.peer);
    if !members.iter().flat_map(|(_, entries)| entries).eq(found) {
        return Some("members_with_entries");
    }
    let value = &with_key_a.first()?.value;
    let filter = MemberFilter::alive().with_value("a", value.clone());
    let mut selected = node.owners("any key", usize::MAX, &filter);
    selected.sort();
    let expected = with_key_a.iter().filter(|entry| entry.value == *value);
    (!expected.map(|entry| entry.peer).eq(selected)).then_some("a filter by value")
}

/// Describes a member of whose last update a node has only a part.
fn torn_update(node: &Node) -> Option<String> {
    let found = node.find("group/");
    let is_torn = |entries: &&[Entry]| {
        entries.len() != GROUP.len() || entries.iter().any(|entry| entry.value != entries[0].value)
    };
    let torn = found.chunk_by(|one, other| one.peer == other.peer).find(is_torn)?;
    let versions: Vec<_> = torn.iter().map(|entry| (&entry.key, entry.version)).collect();
    Some(format!("it has {versions:?} of {}", torn[0].peer))
}

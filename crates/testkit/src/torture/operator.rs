//! Carries out a plan: starts and stops processes, and sets up the faults of the network and DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use grapevine_cluster::internals::{
    Cause, DnsFaults, Draws, Faults, Instant, Purpose, START_MS, Scope, Violation,
};
use grapevine_cluster::{Builder, Config, Error, EventFilter, MemberFilter, PeerAddr};

use crate::busy::{self, STOP_WITHIN};
use crate::checker::{Checks, Rule};
use crate::liar::Liar;
use crate::recorder::Recorder;
use crate::torture::coverage::{Item, Operation};
use crate::torture::deployment::{ALL, FIRST, address, keyring, with_random_settings};
use crate::torture::disks::data_dir;
use crate::torture::excuse::Excuse;
use crate::torture::own_events::OwnEvents;
use crate::torture::plan::{
    Comeback, Exit, Fault, FaultKind, SITES, SuspendedClock, log_uniform, pick, site_of,
};
use crate::torture::run::{Action, Process, Role, Run, Tables};
use crate::torture::shared_keys::Holdings;
use crate::torture::tables::{EventTable, Incidents, WatchTable};
use crate::torture::zones::random_zone;
use crate::with;

/// The addresses of the attackers.
const LIAR: ([u8; 4], u16) = ([10, 66, 0, 1], 6_666);
const RECORDER: ([u8; 4], u16) = ([10, 66, 0, 2], 6_666);
/// The address of a process whose network is not up yet.
const PROVISIONAL: ([u8; 4], u16) = ([172, 17, 0, 1], 9_000);
/// How long the operator waits for a leave, and for a join, on a LAN.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A timeout may last this many times as long on a clock that drifts.
const SLOWEST_CLOCK: f64 = 1.1;

/// What distinguishes one process from another.
pub(super) struct Launch {
    pub(super) member: usize,
    pub(super) role: Role,
    pub(super) peer: PeerAddr,
    pub(super) name: String,
    pub(super) seeds: Vec<String>,
    pub(super) wall_ms: i64,
}

impl Run<'_> {
    pub(super) fn begin_fault(&mut self, index: usize, rng: &mut Rng) {
        let planned = &self.torture.plan.faults[index];
        self.note(format_args!("begins {:?}", planned.fault));
        self.begun.insert(index, Instant::MAX);
        let took_effect = match &planned.fault {
            Fault::Stop(members, exit, _) => self.hold_down(members, *exit),
            Fault::PowerCut(length, first) => {
                self.black_out(*length);
                self.bring_back(&[*first], Comeback::Same, rng);
                true
            }
            Fault::Disk(..) => {
                self.apply_disk_faults();
                self.torture.deployment.has_disks
            }
            Fault::RetireSeed => {
                self.is_seed_retired = true;
                self.hold_down(&[0], Exit::Leave)
            }
            Fault::AddressReused(member, _) => {
                let delay = log_uniform(rng, Duration::from_millis(10), Duration::from_secs(10));
                self.schedule(delay, Action::Continue { fault: index, step: 0 });
                self.hold_down(&[*member], Exit::Crash)
            }
            Fault::ClonedDisk(member) => {
                let addresses = [self.new_address(), self.new_address()];
                self.start_from_copied_disk(index, *member, addresses)
            }
            Fault::MovedHost(member) => {
                self.hold_down(&[*member], Exit::Leave);
                let addresses = [self.members[*member].address, self.new_address()];
                self.start_from_copied_disk(index, *member, addresses)
            }
            Fault::ClockStep(member, wall_ms) => self.set_clock(*member, *wall_ms),
            Fault::RollingUpgrade(_) | Fault::KeyRotation => {
                self.schedule(Duration::ZERO, Action::Continue { fault: index, step: 0 });
                true
            }
            Fault::Clone(member, wall_ms) => self.start_clone(index, *member, *wall_ms),
            Fault::LateNetwork(member) => self.reboot_without_network(*member, rng),
            Fault::Pause(member) => self.pause(*member, SuspendedClock::Runs),
            Fault::Suspend(member, clock) => self.pause(*member, *clock),
            Fault::WriteLoop(write_loop) => self.begin_write_loop(index, *write_loop),
            Fault::Recorder => {
                let recorder = Recorder::new(self.torture.plan.seed);
                self.engine().intrude(SocketAddr::from(RECORDER), recorder);
                true
            }
            Fault::Lies => {
                self.start_liar();
                true
            }
            _ => true,
        };
        if took_effect {
            self.coverage.count(Item::Fault(planned.kind));
        }
        self.apply_network_faults();
    }

    pub(super) fn end_fault(&mut self, index: usize, rng: &mut Rng) {
        let planned = &self.torture.plan.faults[index];
        // These are properties of the deployment. The cluster has to work with them.
        if matches!(planned.kind, FaultKind::DnsSubset | FaultKind::Drift) {
            return;
        }
        self.note(format_args!("ends {:?}", planned.fault));
        self.begun.insert(index, self.now());
        self.apply_network_faults();
        match &planned.fault {
            Fault::Stop(members, _, comeback) => self.bring_back(members, *comeback, rng),
            Fault::PowerCut(_, first) => {
                let mut others = self.all_members();
                others.remove(*first);
                self.bring_back(&others, Comeback::Same, rng);
            }
            Fault::Disk(..) => self.apply_disk_faults(),
            Fault::RetireSeed => self.bring_back(&[0], Comeback::NewAddress, rng),
            Fault::ClonedDisk(_) => self.stop_all(Role::Foreign(index), Exit::Crash),
            Fault::ClockStep(member, _) => {
                self.set_clock(*member, 0);
            }
            Fault::AddressReused(member, _) | Fault::MovedHost(member) => {
                self.stop_all(Role::Foreign(index), Exit::Crash);
                self.bring_back(&[*member], Comeback::Same, rng);
            }
            Fault::Clone(..) => {
                self.stop_all(Role::Clone(index), pick(rng, [Exit::Crash, Exit::Leave]));
            }
            Fault::LateNetwork(member) => self.finish_boot(*member),
            Fault::Pause(member) | Fault::Suspend(member, _) => self.resume(*member),
            // An operator who has repaired the network doesn't always wait.
            Fault::Cut(members) if rng.bool() => {
                self.schedule(Duration::ZERO, Action::JoinByHand(members[0]));
            }
            Fault::WriteLoop(_) => self.end_write_loop(index),
            Fault::Recorder => self.engine().expel(SocketAddr::from(RECORDER)),
            Fault::Lies => self.engine().expel(SocketAddr::from(LIAR)),
            _ => {}
        }
    }

    pub(super) fn continue_fault(&mut self, index: usize, step: usize, rng: &mut Rng) {
        if self.begun[&index] < Instant::MAX {
            return;
        }
        let next = match self.torture.plan.faults[index].fault {
            Fault::AddressReused(member, cluster) => {
                let config =
                    with!(Config { cluster: cluster.to_owned(), ..self.config_of(member) });
                let mut addresses = [self.new_address(), self.members[member].address];
                rng.shuffle(&mut addresses);
                self.start_other_cluster(index, member, config, addresses);
                None
            }
            Fault::WriteLoop(write_loop) => {
                return self.continue_write_loop(index, write_loop, step);
            }
            Fault::RollingUpgrade(comeback) => self.upgrade(step, comeback, rng),
            Fault::KeyRotation => self.rotate_key(rng).then_some(step + 1),
            _ => None,
        };
        if let Some(step) = next {
            let delay = log_uniform(rng, Duration::from_millis(50), Duration::from_secs(2));
            self.schedule(delay, Action::Continue { fault: index, step });
        }
    }

    /// Restarts the member with the number `step`, once the one before it is ready. Returns the
    /// step to take next.
    fn upgrade(&mut self, step: usize, comeback: Comeback, rng: &mut Rng) -> Option<usize> {
        if step == self.members.len() {
            return None;
        }
        let is_ready = |member: usize| {
            self.members[member].process.is_some_and(|id| self.processes[id].ready.is_some())
        };
        if !step.checked_sub(1).is_none_or(is_ready) {
            return Some(step);
        }
        self.hold_down(&[step], Exit::Leave);
        self.bring_back(&[step], comeback, rng);
        Some(step + 1)
    }

    /// Asks a member that is furthest behind to take its next step, as `grapevine keyring` does.
    /// Returns whether the rotation goes on.
    fn rotate_key(&mut self, rng: &mut Rng) -> bool {
        let steps = self.members.iter().map(|member| member.key_step);
        let lowest = steps.min().unwrap_or_default();
        // The liar knows only the first key.
        if lowest >= 9 || self.torture.plan.has(FaultKind::Lies) {
            return false;
        }
        let behind = (0..self.members.len()).filter(|it| self.members[*it].key_step == lowest);
        let Some(member) = rng.choice(behind.collect::<Vec<_>>()) else { return false };
        let mut processes = self.running();
        processes.retain(|id| self.processes[*id].member == member);
        if processes.iter().any(|id| self.processes[*id].is_paused) {
            return true;
        }
        for id in processes {
            // The operator knows that the step is safe, and forces it if the check disagrees.
            self.check_key_step(id, lowest + 1);
            self.count(Operation::SetKeyring);
            let _ = self.processes[id].node.security().set_keyring(keyring(lowest + 1));
        }
        self.members[member].key_step = lowest + 1;
        true
    }

    /// Stops these members, and keeps them from starting. Returns whether any was running.
    pub(super) fn hold_down(&mut self, members: &[usize], exit: Exit) -> bool {
        let mut was_running = false;
        for member in members {
            self.members[*member].holds += 1;
            if let Some(id) = self.members[*member].process.take() {
                self.stop(id, exit);
                was_running = true;
            }
        }
        was_running
    }

    /// Undoes [`Run::hold_down`], and schedules the starts.
    fn bring_back(&mut self, members: &[usize], comeback: Comeback, rng: &mut Rng) {
        let addresses: Vec<PeerAddr> = members.iter().map(|it| self.members[*it].address).collect();
        let spread = Duration::from_millis(pick(rng, [1, 1, 1_000, 10_000]));
        for (place, &member) in members.iter().enumerate() {
            match comeback {
                Comeback::Same => {}
                Comeback::WrongClock(wall_ms) => {
                    self.set_clock(member, wall_ms);
                }
                Comeback::WipedDisk => {
                    self.engine().files(data_dir(member)).clear();
                    self.members[member].saved.clear();
                }
                Comeback::NewAddress => self.members[member].address = self.new_address(),
                Comeback::FreedAddress => {
                    self.members[member].address = address(rng.usize(..self.addresses));
                }
                Comeback::Swapped => {
                    self.members[member].address = addresses[(place + 1) % addresses.len()];
                }
                Comeback::OtherProgram => self.members[member].name.push('x'),
            }
            self.members[member].holds -= 1;
            let delay = if members.len() > 1 { spread.mul_f64(rng.f64()) } else { Duration::ZERO };
            self.schedule(delay, Action::Start(member));
        }
    }

    /// Sets the error of a member's wall clock. Returns whether the member is running.
    fn set_clock(&mut self, member: usize, wall_ms: i64) -> bool {
        let before = std::mem::replace(&mut self.members[member].wall_ms, wall_ms);
        if self.torture.deployment.has_disks {
            self.clock_steps += Duration::from_millis(before.abs_diff(wall_ms));
        }
        let Some(id) = self.members[member].process else { return false };
        self.engine().set_wall_clock(self.processes[id].peer, wall_ms);
        true
    }

    pub(super) fn new_address(&mut self) -> PeerAddr {
        self.addresses += 1;
        address(self.addresses - 1)
    }

    /// The address at which a member starts next. It moves if its old one is taken or retired.
    pub(super) fn address_for(&mut self, member: usize) -> PeerAddr {
        let wanted = self.members[member].address;
        if self.running_at(wanted).is_some() || self.is_seed_retired && wanted == address(0) {
            self.members[member].address = self.new_address();
        }
        self.members[member].address
    }

    pub(super) fn start_member(&mut self, member: usize) {
        let seeds = self.torture.deployment.seeds(member);
        self.start_member_with(member, seeds);
    }

    pub(super) fn start_member_with(&mut self, member: usize, seeds: Vec<String>) {
        if self.members[member].holds > 0 || self.members[member].process.is_some() {
            return;
        }
        let peer = self.address_for(member);
        let name = self.members[member].name.clone();
        let wall_ms = self.members[member].wall_ms;
        let launch = Launch { member, role: Role::Member, peer, name, seeds, wall_ms };
        self.members[member].process = self.launch(launch, self.config_of(member));
        self.publish_hostnames();
        if self.torture.deployment.joined_by_hand.contains(&member) {
            self.schedule(Duration::from_secs(1), Action::JoinByHand(member));
        }
    }

    fn start_clone(&mut self, fault: usize, member: usize, offset_ms: i64) -> bool {
        let original = self.members[member].process.filter(|_| self.torture.deployment.has_names);
        let Some(original) = original else { return false };
        let mut seeds = self.torture.deployment.seeds(member);
        seeds.push(self.processes[original].peer.to_string());
        let launch = Launch {
            member,
            role: Role::Clone(fault),
            peer: self.new_address(),
            name: self.members[member].name.clone(),
            seeds,
            wall_ms: self.members[member].wall_ms + offset_ms,
        };
        self.launch(launch, self.config_of(member)).is_some()
    }

    fn start_from_copied_disk(
        &mut self,
        fault: usize,
        member: usize,
        addresses: [PeerAddr; 2],
    ) -> bool {
        let copy = format!("copy for fault {fault}");
        let files = self.engine().files(data_dir(member)).clone();
        if files.is_empty() {
            return false;
        }
        *self.engine().files(&copy) = files;
        let config = with!(Config { data_dir: Some(copy.into()), ..self.config_of(member) });
        self.start_other_cluster(fault, member, config, addresses)
    }

    /// Starts a cluster of two, unless an address is in use. The first node is the seed, and gets
    /// the data directory.
    fn start_other_cluster(
        &mut self,
        fault: usize,
        member: usize,
        mut config: Config,
        addresses: [PeerAddr; 2],
    ) -> bool {
        if addresses.iter().any(|peer| self.running_at(*peer).is_some()) {
            return false;
        }
        for peer in addresses {
            let id = self.processes.len();
            // A node that has had seeds refuses to start without any.
            let needs_seed =
                config.data_dir.is_some() && !self.torture.deployment.seeds(member).is_empty();
            let has_seed = peer != addresses[0] || id.is_multiple_of(2) || needs_seed;
            let seeds = if has_seed { vec![addresses[0].to_string()] } else { Vec::new() };
            let name = format!("other-{id}");
            let role = Role::Foreign(fault);
            self.launch(Launch { member, role, peer, name, seeds, wall_ms: 0 }, config.clone());
            config.data_dir = None;
        }
        true
    }

    fn start_liar(&mut self) {
        self.is_damaged = true;
        let peers: Vec<PeerAddr> = self.members.iter().map(|member| member.address).collect();
        let addr = SocketAddr::from(LIAR);
        let liar = Liar::new(self.torture.plan.seed, addr, &self.config_of(0), &peers);
        let mut engine = self.engine();
        engine.expect_lies();
        engine.intrude(addr, liar);
    }

    /// The settings for the next start of a member.
    fn config_of(&self, member: usize) -> Config {
        let mut config = self.torture.deployment.config.clone();
        config.zone = self.torture.deployment.zoning.zone_of(member);
        config.batch_period = self.torture.deployment.batching.period(member);
        let which = [member as u64, self.processes.len() as u64];
        let mut rng = Draws::new(self.torture.plan.seed, which).rng(Purpose::Program);
        if self.active_faults().any(|fault| *fault == Fault::OtherSettings(member)) {
            config = with_random_settings(config, &mut rng);
        }
        if self.active_faults().any(|fault| *fault == Fault::OtherZone(member)) {
            config.zone = random_zone(&mut rng);
        }
        with!(Config { keyring: keyring(self.members[member].key_step), ..config })
    }

    /// Moves a clock on if it would give a new process the generation of an earlier one at its
    /// address. The checker would take the two for one process.
    fn avoid_repeated_generation(&mut self, peer: PeerAddr, mut wall_ms: i64) -> i64 {
        // Starting a node takes a millisecond.
        let true_ms = START_MS + self.now().as_micros() / 1_000 + 1;
        while self.generations.contains_key(&(peer, true_ms.saturating_add_signed(wall_ms))) {
            self.excuse(Excuse::RepeatedGeneration);
            wall_ms += 1;
        }
        wall_ms
    }

    /// Starts a process and its application, and returns its id.
    fn launch(&mut self, launch: Launch, config: Config) -> Option<usize> {
        let Launch { member, role, peer, name, seeds, wall_ms } = launch;
        let id = self.processes.len();
        self.note(format_args!("starts process {id}: {name} at {peer}, {role:?}, {seeds:?}"));
        let blob_bytes =
            [0, 3_000, 0, 40_000, 0][(self.torture.plan.seed as usize / 7 + member) % 5];
        let mut builder = Builder::from(config)
            .bind(peer.socket_addr())
            .initial("id", id)
            .initial("role", "web")
            .initial("blob", "x".repeat(self.size_that_fits(blob_bytes)))
            .initial(format!("only of {name}"), true);
        for seed in &seeds {
            if self.torture.deployment.has_inventory && seed.parse::<PeerAddr>().is_err() {
                self.count(Operation::SeedLookup);
                builder = self.inventory.add_seed(builder, seed);
            } else {
                builder = builder.seed(seed);
            }
        }
        if self.torture.deployment.has_names {
            builder = builder.name(name);
        }
        if self.has_disk(role) {
            self.count(Operation::DataDir);
            builder = builder.data_dir(data_dir(member));
        }
        let expected = self.shared_state();
        // The first datagrams must meet the network faults of the member.
        self.apply_network_faults_with(Some((member, peer)));
        // Clones and other clusters run on the LAN, which keeps round trips within their limit.
        self.torture.links.connect(&self.sim, (role == Role::Member).then_some(member), peer);
        let remembered = self.remembered_by(member, role);
        let lacks_table = self.has_disk(role)
            && !self.engine().files(data_dir(member)).contains_key("shared-keys");
        let wall_ms = self.avoid_repeated_generation(peer, wall_ms);
        let node = match self.sim.start_with_clock(builder, wall_ms) {
            Ok(node) => node,
            Err(error) => {
                let text = format!("cannot start: {error}");
                self.violations.push(Violation::new(
                    Rule::JoinsEnd.name(),
                    self.now(),
                    Some(peer),
                    text,
                ));
                return None;
            }
        };
        let is_foreign = matches!(role, Role::Foreign(_));
        let tables = (!is_foreign).then(|| Tables {
            events: EventTable::plain(&node),
            slow_events: EventTable::with_state(&node),
            watch: WatchTable::new(&node),
            slow_watch: WatchTable::new(&node),
            incidents: Incidents::default(),
            looks: 0,
        });
        use Operation::{Start, Subscribe, SubscribeWithState, Watch};
        for operation in [Start, Subscribe, SubscribeWithState, Watch] {
            self.count(operation);
        }
        let mut drift = 0;
        for fault in self.active_faults().collect::<Vec<_>>() {
            match *fault {
                Fault::Drift(it, ppm) if it == member => drift = ppm,
                Fault::StalledSubscriber(it) if it == member => {
                    self.stalled.push(node.subscribe(EventFilter::all()));
                }
                _ => {}
            }
        }
        self.engine().drift(peer, drift);
        self.generations.insert((peer, node.generation()), id);
        let shares_from = self.draw_first_use(member).filter(|_| !is_foreign);
        let own_events = OwnEvents::new(&node);
        self.processes.push(Process {
            member,
            role,
            peer,
            name: node.name(),
            node,
            seeds,
            remembered,
            lacks_table,
            started: self.now(),
            ready: None,
            ended: None,
            left_cleanly: false,
            left_in_sync: false,
            was_frozen_before_known: false,
            wrote_junk: None,
            is_paused: false,
            forgotten: BTreeMap::new(),
            last_conflict: None,
            own_events,
            expected,
            expected_writes: self.common_holdings(),
            held_at_last_tick: Holdings::new(),
            known_while_listening: BTreeSet::new(),
            tables,
            shares_from,
            shared: None,
            topics: Vec::new(),
        });
        self.check_restored_keys(id);
        self.begin_sharing_if_due(id);
        self.look(id);
        Some(id)
    }

    /// The addresses in the file that the next process of a member will read.
    fn remembered_by(&self, member: usize, role: Role) -> Vec<PeerAddr> {
        if role != Role::Member {
            return Vec::new();
        }
        self.engine().remembered_peers(data_dir(member))
    }

    fn stop_all(&mut self, role: Role, exit: Exit) {
        for id in 0..self.processes.len() {
            if self.processes[id].role == role && self.processes[id].is_running() {
                self.check_conflict_was_reported(id);
                self.stop(id, exit);
            }
        }
    }

    pub(super) fn stop(&mut self, id: usize, exit: Exit) {
        self.note(format_args!("stops process {id}: {exit:?}"));
        self.look(id);
        if exit == Exit::Crash {
            self.slow_down_disk(id);
        }
        let node = self.processes[id].node.clone();
        let is_graceful = exit == Exit::Leave && !self.processes[id].is_paused;
        if is_graceful {
            // The last writes fall into the drain, like a handler's.
            node.begin_leaving();
        }
        self.share_last_words(id);
        self.apply_disk_faults();
        if is_graceful {
            self.leave(id);
        } else {
            self.count(Operation::Stop);
            self.sim.cut_power(&node);
        }
        self.generations.insert((self.processes[id].peer, node.generation()), id);
        let last_events = self.engine().take_events(self.processes[id].peer);
        for (time, event) in &last_events {
            self.processes[id].own_events.note(*time, event);
        }
        self.processes[id].ended = Some(self.now());
        self.processes[id].tables = None;
        self.publish_hostnames();
    }

    fn leave(&mut self, id: usize) {
        self.count(Operation::Leave);
        let must_succeed = self.can_leave_cleanly(id);
        self.note_outages();
        self.processes[id].left_in_sync = self.is_in_sync();
        let has_bad_disk = self.disk_faults_since(self.processes[id].member, self.now()).is_some();
        let held = self.holdings(id);
        let to_save = self.holdings_to_save(id);
        let for_links = self.time_for_links();
        let timeout = LEAVE_TIMEOUT + for_links;
        let must_be_quick = must_succeed && self.can_hand_over_quickly(id);
        let limit =
            if must_be_quick { STOP_WITHIN + for_links } else { timeout.mul_f64(SLOWEST_CLOCK) };
        let stop = busy::leave(&self.sim, &self.processes[id].node, timeout);
        self.check(Rule::StopsAreQuick, id, stop.problem(limit));
        let result = stop.result;
        if result.is_ok() {
            self.check_handover(id, &held);
        }
        if result.is_ok() || !has_bad_disk {
            self.expect_on_disk(id, to_save);
        }

        let is_justified = match result {
            Err(Error::NotSaved { .. }) => has_bad_disk,
            // Nobody is left who could take its writes.
            Err(Error::NotReplicated { .. }) => self.running() == [id],
            _ => false,
        };
        if must_succeed && !is_justified {
            self.processes[id].left_cleanly = result.is_ok();
            self.check(Rule::LeavingIsNotFailing, id, result.err().map(|it| it.to_string()));
        }
    }

    fn can_hand_over_quickly(&self, id: usize) -> bool {
        use Fault::{AtNode, BetweenSites, Network, OnLink};
        // Messages get several round trips to spread, and the estimate outlasts a delay.
        let had_delays = self
            .faults_since(self.now() - self.intervals(60))
            .any(|fault| matches!(fault, Network(_) | BetweenSites(_) | AtNode(..) | OnLink(..)));
        // The last member waits for a successor.
        let has_peers = self.running() != [id];
        has_peers && !had_delays && self.processes[id].left_in_sync
    }

    /// Returns whether the new process has a provisional address. One without seeds never does.
    fn reboot_without_network(&mut self, member: usize, rng: &mut Rng) -> bool {
        self.hold_down(&[member], Exit::Crash);
        self.bring_back(&[member], Comeback::Same, rng);
        self.start_member(member);
        let Some(id) = self.members[member].process else { return false };
        self.change_address(id, SocketAddr::from(PROVISIONAL).into())
    }

    fn finish_boot(&mut self, member: usize) {
        if let Some(id) = self.members[member].process
            && self.processes[id].node.addr() != self.processes[id].peer
        {
            self.change_address(id, self.processes[id].peer);
        }
    }

    /// Does what the threads of a real node do when the addresses of its host change.
    fn change_address(&mut self, id: usize, new: PeerAddr) -> bool {
        let real = self.processes[id].peer;
        let has_changed = self.engine().call(real, Cause::Call, |core, now, out| {
            core.change_address(now, new, out);
            core.set_provisional(new != real);
            core.me() == new
        });
        has_changed == Some(true)
    }

    fn pause(&mut self, member: usize, clock: SuspendedClock) -> bool {
        let Some(id) = self.members[member].process else { return false };
        self.look(id);
        let process = &mut self.processes[id];
        process.is_paused = true;
        let is_unknown =
            process.forgotten.is_empty() && process.node.members(MemberFilter::all()).len() == 1;
        process.was_frozen_before_known |= is_unknown && matches!(clock, SuspendedClock::Stops);
        match clock {
            SuspendedClock::Runs => self.engine().pause(self.processes[id].peer),
            SuspendedClock::Stops => self.engine().sleep(self.processes[id].peer),
        }
        true
    }

    fn resume(&mut self, member: usize) {
        let pauses_it = |fault: &Fault| matches!(fault, Fault::Pause(it) | Fault::Suspend(it, _) if *it == member);
        if let Some(id) = self.members[member].process
            && !self.active_faults().any(pauses_it)
        {
            self.processes[id].is_paused = false;
            self.engine().resume(self.processes[id].peer);
        }
    }

    /// Joins a member to a random other one that is ready.
    pub(super) fn join_by_hand(&mut self, member: usize, rng: &mut Rng) {
        let Some(id) = self.awake(member) else { return };
        let others = (0..self.members.len()).filter_map(|other| self.awake(other));
        let ready = others.filter(|other| *other != id && self.processes[*other].ready.is_some());
        if let Some(target) = rng.choice(ready.collect::<Vec<_>>()) {
            self.join(id, target);
        }
    }

    /// Calls `join_seeds` on a process with the address of another one.
    pub(super) fn join(&mut self, id: usize, target: usize) {
        self.note(format_args!("joins process {id} to {target}"));
        self.count(Operation::JoinSeeds);
        let began = self.now();
        let facts = self.facts_spread_around(target, id);
        let seed = self.processes[target].peer;
        let timeout = JOIN_TIMEOUT + self.torture.links.time_for(0);
        if self.processes[id].node.join([seed], timeout).is_ok() {
            self.check_join(id, began, &facts);
        }
    }

    /// Gives the hostnames the addresses that the members have now.
    pub(super) fn publish_hostnames(&mut self) {
        let is_listed = |member: &usize| {
            self.members[*member].process.is_some() || self.torture.deployment.dns_keeps_stopped
        };
        let first = if self.is_seed_retired { 0..0 } else { 0..1 };
        let mut published = Vec::new();
        for (hostname, members) in [(FIRST, first), (ALL, 0..self.members.len())] {
            let peers: Vec<PeerAddr> =
                members.filter(is_listed).map(|member| self.members[member].address).collect();
            self.sim.set_hostname(hostname, peers.iter().map(|peer| peer.ip()));
            self.inventory.set(hostname, &peers);
            published.extend(peers);
        }
        self.published.extend(published);
        self.hostname_updates.push(self.now());
    }

    pub(super) fn apply_network_faults(&self) {
        self.apply_network_faults_with(None);
    }

    /// Sets up the active faults of the network and DNS from scratch, because they follow members
    /// from one address to the next. `starting` is a member with an address that is about to run.
    fn apply_network_faults_with(&self, starting: Option<(usize, PeerAddr)>) {
        let running = self.processes.iter().filter(|process| process.is_running());
        let places: Vec<(usize, PeerAddr)> =
            running.map(|process| (process.member, process.peer)).chain(starting).collect();
        let split = |members: &[usize]| {
            let (inside, outside) = places.iter().partition(|(it, _)| members.contains(it));
            [inside, outside].map(|side: Vec<(usize, PeerAddr)>| -> Vec<PeerAddr> {
                side.into_iter().map(|(_, peer)| peer).collect()
            })
        };
        let mut scoped: Vec<(Scope, Faults)> = Vec::new();
        let mut dns = DnsFaults::NONE;
        let mut engine = self.engine();
        engine.heal();
        engine.clear_site_faults();
        for (member, peer) in &places {
            engine.place(*peer, site_of(*member));
        }
        for fault in self.active_faults() {
            let [inside, outside] = split(&fault.members());
            match fault {
                Fault::Network(faults) => scoped.push((Scope::Everywhere, faults.clone())),
                Fault::BetweenSites(faults) => {
                    for from in 0..SITES {
                        for to in (0..SITES).filter(|to| *to != from) {
                            engine.connect_sites(from, to, faults.clone());
                        }
                    }
                }
                Fault::AtNode(_, faults) => {
                    scoped.extend(inside.iter().map(|peer| (Scope::Node(*peer), faults.clone())));
                }
                Fault::OnLink(from, to, faults) => {
                    let [senders, _] = split(&[*from]);
                    let [receivers, _] = split(&[*to]);
                    for sender in senders {
                        let link = |to: &PeerAddr| (Scope::Link(sender, *to), faults.clone());
                        scoped.extend(receivers.iter().map(link));
                    }
                }
                Fault::Cut(_) | Fault::LateNetwork(_) | Fault::Suspend(..) => {
                    engine.cut(&inside, &outside)
                }
                Fault::CutOneWay(_) => engine.cut_one_way(&inside, &outside),
                Fault::Dns(faults) => {
                    dns.delay = dns.delay.max(faults.delay);
                    dns.failure = dns.failure.max(faults.failure);
                    dns.staleness = dns.staleness.max(faults.staleness);
                    dns.max_addresses = dns.max_addresses.or(faults.max_addresses);
                }
                _ => {}
            }
        }
        engine.replace_scoped_faults(scoped);
        *engine.dns_faults() = dns;
    }
}

//! Members with overlapping patterns start, stop, crash, refuse calls, are drained and are cut off
//! in a seeded order, and their whole cluster restarts. An oracle knows which patterns are
//! recorded, and a ledger knows how often each call has run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use fastrand::Rng;
use grapevine_cluster::transport::MemoryNetwork;
use grapevine_service::{ActError, Drained, Failure, Service};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::absences::records;
use crate::common::ms;
use crate::harness::{LONG, SetOnDrop, alert, by, server, until, with_others};

/// Each of these patterns hides the next.
const PATTERNS: [&str; 4] = ["a:1,b:1,c:1", "a:1,b:1", "a:1,b:*", "a:1"];
/// The best pattern for each message has the same index.
const MESSAGES: [&str; 3] = ["a:1,b:1,c:1", "a:1,b:1", "a:1,b:2"];
const MEMBERS: usize = 4;
/// The member that has a data directory, and is never cut off or down for longer than a step.
const SEED: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Ordinary,
    Fallback,
}

#[derive(Clone, Copy)]
struct Action {
    kind: Kind,
    refuses: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Plain,
    Idempotent,
    Sharded,
    To(usize),
    ToAll,
}

/// What is known about each call, by its ID.
#[derive(Default)]
struct Ledger {
    /// How each was made, and whether its error says that it hasn't run.
    calls: Vec<(Way, bool)>,
    /// The members that have run it.
    runs: BTreeMap<usize, Vec<usize>>,
}

struct Member {
    service: Service,
    actions: BTreeMap<usize, Action>,
    is_cut_off: bool,
}

struct World {
    network: MemoryNetwork,
    disk: TempDir,
    members: [Option<Member>; MEMBERS],
    retired: BTreeSet<usize>,
    drained: BTreeSet<usize>,
    ledger: Arc<Mutex<Ledger>>,
}

/// What the calling thread may rely on.
#[derive(Default)]
struct Oracle {
    recorded: BTreeSet<usize>,
    /// The members that have had the time to hear of those records.
    callers: Vec<Service>,
}

impl World {
    fn start(&mut self, index: usize, actions: &BTreeMap<usize, Action>) {
        let mut transport = None;
        until("the address is free", || {
            transport = self.network.bind(address(index)).ok();
            transport.is_some()
        });
        let mut node = alert().name(format!("m{index}")).seed(address(SEED));
        if index == SEED {
            node = node.data_dir(self.disk.path());
        }
        let service = server().gossip(node.transport(transport.unwrap())).start().unwrap();
        self.members[index] = Some(Member { service, actions: BTreeMap::new(), is_cut_off: false });
        for (pattern, action) in actions {
            self.offer(index, *pattern, *action);
        }
    }

    fn offer(&mut self, index: usize, pattern: usize, action: Action) {
        let member = self.members[index].as_mut().unwrap();
        let ledger = self.ledger.clone();
        let suffix = if action.kind == Kind::Fallback { "f" } else { "" };
        let handler = move |message: Value| {
            if action.refuses {
                return Err(Failure::new("busy", "no").not_run());
            }
            if let Some(id) = message["id"].as_u64() {
                ledger.lock().runs.entry(id as usize).or_default().push(index);
            }
            Ok(json!({ "by": format!("{pattern}{suffix}") }))
        };
        match action.kind {
            Kind::Ordinary => member.service.add(PATTERNS[pattern], handler).unwrap(),
            Kind::Fallback => member.service.add_fallback(PATTERNS[pattern], handler).unwrap(),
        }
        member.actions.insert(pattern, action);
        self.retired.remove(&pattern);
    }

    fn crash(&mut self, index: usize) -> Option<BTreeMap<usize, Action>> {
        let Member { service, actions, .. } = self.members[index].take()?;
        service.node().stop();
        service.close();
        Some(actions)
    }

    fn reachable(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().flatten().filter(|member| !member.is_cut_off)
    }

    fn kinds(&self, pattern: usize) -> Vec<Kind> {
        self.reachable().filter_map(|member| Some(member.actions.get(&pattern)?.kind)).collect()
    }

    /// Changes something, and returns what.
    fn step(&mut self, rng: &mut Rng, oracle: &Mutex<Oracle>) -> &'static str {
        let index = rng.usize(..MEMBERS);
        let pattern = rng.usize(..PATTERNS.len());
        let kind = if rng.u8(..3) == 0 { Kind::Fallback } else { Kind::Ordinary };
        let action = Action { kind, refuses: rng.u8(..4) == 0 };
        let Some(member) = &mut self.members[index] else {
            self.start(index, &BTreeMap::from([(pattern, action)]));
            return "start";
        };
        match rng.usize(..16) {
            _ if member.is_cut_off => {
                member.is_cut_off = false;
                "heal"
            }
            0 | 1 if index != SEED => {
                let _ = member.service.leave(LONG);
                self.crash(index);
                "leave"
            }
            2 if index != SEED => {
                self.crash(index);
                "crash"
            }
            3 if index != SEED => {
                member.is_cut_off = true;
                "cut"
            }
            4 => {
                self.crash(index);
                self.start(index, &BTreeMap::new());
                "restart as a caller"
            }
            5 => {
                let actions = Vec::from_iter((0..MEMBERS).map(|index| self.crash(index)));
                self.network.heal();
                for (index, actions) in actions.iter().enumerate() {
                    if let Some(actions) = actions.as_ref().filter(|_| index == SEED || rng.bool())
                    {
                        self.start(index, actions);
                    }
                }
                "restart the cluster"
            }
            6..=8 if member.actions.remove(&pattern).is_some() => {
                member.service.remove(PATTERNS[pattern]).unwrap();
                "withdraw"
            }
            9 if oracle.lock().recorded.remove(&pattern) => {
                member.service.retire(PATTERNS[pattern]).unwrap();
                self.retired.insert(pattern);
                "retire"
            }
            10 | 11 if self.drained.remove(&index) => {
                member.service.undrain_member(member.service.node().name()).unwrap();
                "undrain"
            }
            10 => {
                member
                    .service
                    .drain_member(member.service.node().name(), Drained::default())
                    .unwrap();
                self.drained.insert(index);
                "drain"
            }
            _ => {
                self.offer(index, pattern, action);
                "offer"
            }
        }
    }

    fn apply_cuts(&self) {
        self.network.heal();
        for member in self.members.iter().flatten().filter(|it| it.is_cut_off) {
            for other in (0..MEMBERS).map(address) {
                self.network.cut(member.service.node().addr().socket_addr(), other);
            }
        }
    }

    /// Waits until every reachable member knows who offers what, and has the records that are due.
    /// Returns the patterns of those records.
    fn settle(&self, mut recorded: BTreeSet<usize>) -> BTreeSet<usize> {
        let hides_action = |pattern: usize| {
            (pattern + 1..PATTERNS.len()).any(|it| self.kinds(it).contains(&Kind::Ordinary))
        };
        let offered = (0..PATTERNS.len()).filter(|it| !self.kinds(*it).is_empty());
        recorded.extend(offered.filter(|it| hides_action(*it) && !self.retired.contains(it)));
        let offers = |service: &Service| {
            let mut all = service.services();
            all.sort_by(|one, other| one.addr.cmp(&other.addr));
            all
        };
        let own = |it: &Member| {
            offers(&it.service).into_iter().find(|info| info.peer == Some(it.service.node().addr()))
        };
        let mut expected = Vec::from_iter(self.reachable().filter_map(own));
        expected.sort_by(|one, other| one.addr.cmp(&other.addr));
        let retired = BTreeSet::from_iter(self.retired.iter().map(|it| PATTERNS[*it].to_owned()));
        for Member { service, .. } in self.reachable() {
            service.wait_joined(LONG).unwrap();
            until("it knows the offers and the records", || {
                let keys = records(service);
                let is_drained = |it: &usize| keys.contains(&format!("#drain/m{it}"));
                offers(service) == expected
                    && BTreeSet::from_iter((0..MEMBERS).filter(is_drained)) == self.drained
                    && recorded.iter().all(|it| keys.iter().any(|key| key == PATTERNS[*it]))
                    && BTreeSet::from_iter(service.retired().iter().map(ToString::to_string))
                        == retired
            });
        }
        recorded
    }

    /// Returns the pattern that takes a call of the pattern `first`, whose providers must be of these
    /// kinds.
    fn taker(&self, first: usize, mut kinds: &[Kind]) -> Option<usize> {
        let mut last_resort = None;
        for pattern in (first..PATTERNS.len()).filter(|it| !self.kinds(*it).is_empty()) {
            if !self.kinds(pattern).iter().any(|kind| kinds.contains(kind)) {
                break;
            }
            for (index, member) in self.members.iter().enumerate() {
                let action = member
                    .iter()
                    .filter(|it| !it.is_cut_off)
                    .find_map(|it| it.actions.get(&pattern));
                if action.is_none_or(|it| it.refuses || !kinds.contains(&it.kind)) {
                    continue;
                }
                if !self.drained.contains(&index) {
                    return Some(pattern);
                }
                last_resort.get_or_insert(pattern);
            }
            kinds = &[Kind::Fallback];
        }
        last_resort
    }

    /// Describes a call that fails or skips an action, although nothing is changing.
    fn find_outage(&self) -> Option<String> {
        for (best, message) in MESSAGES.iter().enumerate() {
            let mut takers = vec![self.taker(best, &[Kind::Ordinary, Kind::Fallback])];
            if self.kinds(best).is_empty() {
                // A better pattern may have a record.
                takers.push(self.taker(best, &[Kind::Fallback]));
            }
            for member in self.reachable() {
                let outcome = member.service.act::<Value>(*message);
                let taker = outcome.as_ref().ok().map(|result| by(result)[..1].parse().unwrap());
                let is_explained = |error: &ActError| {
                    let is_offered = (best..PATTERNS.len()).any(|it| !self.kinds(it).is_empty());
                    error.code() == "busy" || error.details().is_some() || !is_offered
                };
                if !takers.contains(&taker) || !outcome.as_ref().err().is_none_or(is_explained) {
                    return Some(format!("{message} gave {outcome:?} instead of {takers:?}"));
                }
            }
        }
        None
    }

    /// Takes random steps, while another thread keeps calling.
    fn run(&mut self, seed: u64, steps: usize) {
        let mut rng = Rng::with_seed(seed);
        let oracle = Mutex::new(Oracle::default());
        let is_over = AtomicBool::new(false);
        let ledger = self.ledger.clone();
        let mut history = Vec::new();
        thread::scope(|scope| {
            let calling = scope.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    assert_eq!(oracle.lock().find_wrong_call(&ledger), None, "seed {seed}");
                    thread::sleep(ms(2));
                }
            });
            let end = SetOnDrop(&is_over);
            for _ in 0..steps {
                history.push(self.step(&mut rng, &oracle));
                self.apply_cuts();
                let before = oracle.lock().recorded.clone();
                let recorded = self.settle(before);
                let callers = self.reachable().map(|it| it.service.clone()).collect();
                *oracle.lock() = Oracle { recorded, callers };
                assert_eq!(
                    oracle.lock().find_wrong_call(&ledger),
                    None,
                    "seed {seed}: {history:?}"
                );
                if self.drained.is_empty() {
                    assert_eq!(self.find_outage(), None, "seed {seed}: {history:?}");
                } else {
                    // On busy cores, timeouts can make a drained provider the better one for a while.
                    until(&format!("seed {seed}: {history:?}"), || self.find_outage().is_none());
                }
            }
            drop(end);
            calling.join().unwrap();
        });
        ledger.lock().check(seed);
    }
}

impl Oracle {
    /// Describes a call that runs an action which a recorded pattern hides, and isn't a fallback.
    fn find_wrong_call(&self, ledger: &Mutex<Ledger>) -> Option<String> {
        for (best, message) in MESSAGES.iter().enumerate() {
            let least = self.recorded.range(best..).next().unwrap_or(&usize::MAX);
            for caller in &self.callers {
                let (way, results) = call(caller, message, ledger);
                let is_wrong =
                    |it: &&Value| by(it).parse().is_ok_and(|ordinary: usize| ordinary > *least);
                if let Some(result) = results.iter().find(is_wrong) {
                    return Some(format!(
                        "{message}, {way:?}, ran {} instead of {least}",
                        by(result)
                    ));
                }
            }
        }
        None
    }
}

impl Ledger {
    fn check(&self, seed: u64) {
        for (id, members) in &self.runs {
            let (way, is_not_run) = self.calls[*id];
            let is_allowed = match way {
                Way::Plain | Way::Sharded => members.len() == 1,
                Way::Idempotent => true,
                Way::To(member) => *members == [member],
                Way::ToAll => BTreeSet::from_iter(members).len() == members.len(),
            };
            assert!(
                is_allowed && !is_not_run,
                "seed {seed}: {:?} ran on {members:?}",
                self.calls[*id]
            );
        }
        assert!(self.runs.keys().any(|id| self.calls[*id].0 == Way::ToAll), "seed {seed}");
    }
}

/// Makes a call in one of the ways, and returns that and the results.
fn call(caller: &Service, message: &str, ledger: &Mutex<Ledger>) -> (Way, Vec<Value>) {
    let mut locked = ledger.lock();
    let id = locked.calls.len();
    let to = Way::To(id / 5 % MEMBERS);
    let way = [Way::Plain, Way::Idempotent, Way::Sharded, to, Way::ToAll][id % 5];
    locked.calls.push((way, false));
    drop(locked);
    let call = caller.call(format!("{message},id:{id}")).timeout(ms(100));
    let outcome = match way {
        Way::Plain => call.send().map(|result| vec![result]),
        Way::Idempotent => call.idempotent().send().map(|result| vec![result]),
        Way::Sharded => call.shard(id.to_string()).send().map(|result| vec![result]),
        Way::To(member) => call.to(&*format!("m{member}")).send().map(|result| vec![result]),
        Way::ToAll => call.act_all().map(|all| all.into_iter().flat_map(|it| it.result).collect()),
    };
    ledger.lock().calls[id].1 = outcome.as_ref().is_err_and(ActError::is_not_run);
    (way, outcome.unwrap_or_default())
}

fn address(index: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], index as u16 + 1))
}

#[test]
#[ignore = "slow"]
fn only_a_fallback_stands_in_for_a_recorded_pattern_and_it_always_does() {
    let _others = with_others();
    for seed in 0..6 {
        let mut world = World {
            network: MemoryNetwork::new(),
            disk: tempfile::tempdir().unwrap(),
            members: Default::default(),
            retired: BTreeSet::new(),
            drained: BTreeSet::new(),
            ledger: Arc::default(),
        };
        let general = Action { kind: Kind::Ordinary, refuses: false };
        world.start(SEED, &BTreeMap::from([(PATTERNS.len() - 1, general)]));
        world.run(seed, 40);
    }
}

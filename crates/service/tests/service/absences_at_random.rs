//! Members with overlapping patterns start, stop, crash and are cut off in a seeded order, and so
//! does their whole cluster. An oracle knows which patterns are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use fastrand::Rng;
use grapevine_cluster::transport::MemoryNetwork;
use grapevine_service::Service;
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;

use crate::absences::records;
use crate::common::ms;
use crate::fallbacks::fall_back;
use crate::harness::{LONG, SetOnDrop, alert, by, echo, server, until, with_others};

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

struct Member {
    service: Service,
    actions: BTreeMap<usize, Kind>,
    is_cut_off: bool,
}

struct World {
    network: MemoryNetwork,
    disk: TempDir,
    members: [Option<Member>; MEMBERS],
    retired: BTreeSet<usize>,
}

/// What the calling thread may rely on.
#[derive(Default)]
struct Oracle {
    recorded: BTreeSet<usize>,
    /// The members that have had the time to hear of those records.
    callers: Vec<Service>,
}

impl World {
    fn start(&mut self, index: usize, actions: &BTreeMap<usize, Kind>) {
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
        for (pattern, kind) in actions {
            self.offer(index, *pattern, *kind);
        }
    }

    fn offer(&mut self, index: usize, pattern: usize, kind: Kind) {
        let member = self.members[index].as_mut().unwrap();
        match kind {
            Kind::Ordinary => echo(&member.service, PATTERNS[pattern], &pattern.to_string()),
            Kind::Fallback => fall_back(&member.service, PATTERNS[pattern], &format!("{pattern}f")),
        }
        member.actions.insert(pattern, kind);
        self.retired.remove(&pattern);
    }

    fn crash(&mut self, index: usize) -> Option<BTreeMap<usize, Kind>> {
        let Member { service, actions, .. } = self.members[index].take()?;
        service.node().stop();
        service.close();
        Some(actions)
    }

    fn reachable(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().flatten().filter(|member| !member.is_cut_off)
    }

    fn kinds(&self, pattern: usize) -> Vec<Kind> {
        self.reachable().filter_map(|member| member.actions.get(&pattern).copied()).collect()
    }

    /// Changes something, and returns what.
    fn step(&mut self, rng: &mut Rng, oracle: &Mutex<Oracle>) -> &'static str {
        let index = rng.usize(..MEMBERS);
        let pattern = rng.usize(..PATTERNS.len());
        let kind = if rng.u8(..3) == 0 { Kind::Fallback } else { Kind::Ordinary };
        let Some(member) = &mut self.members[index] else {
            self.start(index, &BTreeMap::from([(pattern, kind)]));
            return "start";
        };
        match rng.usize(..14) {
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
            _ => {
                self.offer(index, pattern, kind);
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
                offers(service) == expected
                    && recorded.iter().all(|it| keys.iter().any(|key| key == PATTERNS[*it]))
                    && BTreeSet::from_iter(service.retired().iter().map(ToString::to_string))
                        == retired
            });
        }
        recorded
    }

    /// Describes a call that fails or skips an action, although nothing is changing.
    fn find_outage(&self) -> Option<String> {
        for (best, message) in MESSAGES.iter().enumerate() {
            let Some(next) = (best..PATTERNS.len()).find(|it| !self.kinds(*it).is_empty()) else {
                continue;
            };
            let must_work = next == best || self.kinds(next).contains(&Kind::Fallback);
            for member in self.reachable() {
                match member.service.act::<Value>(*message) {
                    Ok(result) if by(&result).starts_with(&next.to_string()) => {}
                    Err(error) if !must_work && error.details().is_some() => {}
                    other => return Some(format!("{message} gave {other:?} instead of {next}")),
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
        let mut history = Vec::new();
        thread::scope(|scope| {
            let calling = scope.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    assert_eq!(oracle.lock().find_wrong_call(), None, "seed {seed}");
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
                assert_eq!(oracle.lock().find_wrong_call(), None, "seed {seed}: {history:?}");
                assert_eq!(self.find_outage(), None, "seed {seed}: {history:?}");
            }
            drop(end);
            calling.join().unwrap();
        });
    }
}

impl Oracle {
    /// Describes a call that runs an action which a recorded pattern hides, and isn't a fallback.
    fn find_wrong_call(&self) -> Option<String> {
        for (best, message) in MESSAGES.iter().enumerate() {
            let Some(least) = self.recorded.range(best..).next() else { continue };
            for caller in &self.callers {
                if let Ok(result) = caller.call(*message).timeout(ms(100)).send::<Value>()
                    && by(&result).parse::<usize>().is_ok_and(|ordinary| ordinary > *least)
                {
                    return Some(format!("{message} ran {} instead of {least}", by(&result)));
                }
            }
        }
        None
    }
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
        };
        world.start(SEED, &BTreeMap::from([(PATTERNS.len() - 1, Kind::Ordinary)]));
        world.run(seed, 40);
    }
}

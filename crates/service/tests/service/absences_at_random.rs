//! Providers of overlapping patterns start, stop, crash and are cut off in a seeded order. An oracle
//! knows which pattern each message belongs to, and no call may run a less specific one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use grapevine_cluster::transport::MemoryNetwork;
use grapevine_cluster::{MemberFilter, MemberState};
use grapevine_service::{Inbox, Service, ServiceBuilder};
use parking_lot::Mutex;
use serde_json::Value;

use crate::common::{ms, secs};
use crate::harness::{LONG, SetOnDrop, alert, by, echo, server, until, with_others};

/// Each of these patterns is more specific than the next. The caller has the last one itself.
const PATTERNS: [&str; 4] = ["a:1,b:1,c:1", "a:1,b:1", "a:1,b:*", "a:1"];
const GENERAL: usize = 3;
/// The best pattern for each message has the same index.
const MESSAGES: [&str; 3] = ["a:1,b:1,c:1", "a:1,b:1", "a:1,b:2"];
const NAMES: [&str; 3] = ["x", "y", "z"];

struct Provider {
    service: Service,
    patterns: BTreeSet<usize>,
    is_cut_off: bool,
}

struct World {
    network: MemoryNetwork,
    caller: Service,
    providers: [Option<Provider>; 3],
    /// The address that each name has had last.
    addresses: [u16; 3],
    /// How long an absence lasts after a stop. The grace period is as long.
    absence_time: Duration,
}

/// The patterns that are offered or absent, so that nothing less specific may run.
type Oracle = Mutex<BTreeSet<usize>>;

impl World {
    fn new(absence_time: Duration) -> World {
        let network = MemoryNetwork::new();
        let node = alert().grace(absence_time).transport(network.bind(address(1)).unwrap());
        let caller = Service::builder().absence_time(absence_time).gossip(node).start().unwrap();
        caller.wait_joined(LONG).unwrap();
        echo(&caller, PATTERNS[GENERAL], &GENERAL.to_string());
        World { network, caller, providers: [None, None, None], addresses: [2, 3, 4], absence_time }
    }

    fn start(&self, index: usize, settings: ServiceBuilder) -> Service {
        let mut transport = None;
        until("the address is free", || {
            transport = self.network.bind(address(self.addresses[index])).ok();
            transport.is_some()
        });
        let node = alert().name(NAMES[index]).seed(address(1)).transport(transport.unwrap());
        settings.absence_time(self.absence_time).gossip(node).start().unwrap()
    }

    fn reachable(&self) -> impl Iterator<Item = &Provider> {
        self.providers.iter().flatten().filter(|provider| !provider.is_cut_off)
    }

    /// Waits until the caller knows exactly who offers what.
    fn settle(&self) {
        let offers = |it: &Provider| {
            let addr = it.service.local_addr().unwrap().to_string();
            Vec::from_iter(it.patterns.iter().map(|n| (addr.clone(), PATTERNS[*n].to_owned())))
        };
        let expected: BTreeSet<_> = self.reachable().flat_map(offers).collect();
        until("the caller knows the offers", || {
            let mut known = BTreeSet::new();
            for service in self.caller.services() {
                known.extend(
                    service.patterns.iter().map(|it| (service.addr.clone(), it.to_string())),
                );
            }
            known == expected
        });
    }

    /// Changes something about one provider, and returns what.
    fn step(&mut self, rng: &mut fastrand::Rng, oracle: &Oracle) -> &'static str {
        let index = rng.usize(..NAMES.len());
        let pattern = rng.usize(..GENERAL);
        let Some(mut provider) = self.providers[index].take() else {
            let has_moved = rng.bool();
            self.addresses[index] += if has_moved { 3 } else { 0 };
            let service = self.start(index, server());
            echo(&service, PATTERNS[pattern], &pattern.to_string());
            let patterns = BTreeSet::from([pattern]);
            self.providers[index] = Some(Provider { service, patterns, is_cut_off: false });
            return if has_moved { "start at a new address" } else { "start" };
        };
        let is_last = !self.reachable().any(|other| other.patterns.contains(&pattern));
        let what = match rng.usize(..9) {
            _ if provider.is_cut_off => {
                provider.is_cut_off = false;
                "heal"
            }
            0 => {
                let _ = provider.service.leave(LONG);
                return "leave";
            }
            1 => {
                provider.service.node().stop();
                provider.service.close();
                return "crash";
            }
            2 => {
                provider.is_cut_off = true;
                "cut"
            }
            3 if provider.patterns.remove(&pattern) => {
                if is_last {
                    oracle.lock().remove(&pattern);
                }
                provider.service.remove(PATTERNS[pattern]).unwrap();
                until("it takes effect", || {
                    !self.caller.absent().contains(&PATTERNS[pattern].parse().unwrap())
                        && provider
                            .service
                            .absent()
                            .iter()
                            .all(|it| it.to_string() != PATTERNS[pattern])
                });
                "withdraw"
            }
            4 if !provider.patterns.contains(&pattern) => {
                let worker: Inbox = provider.service.worker_inbox(1, 1);
                worker.add(PATTERNS[pattern], None).unwrap();
                "crash a worker"
            }
            _ => {
                echo(&provider.service, PATTERNS[pattern], &pattern.to_string());
                provider.patterns.insert(pattern);
                "offer"
            }
        };
        self.providers[index] = Some(provider);
        what
    }

    fn apply_cuts(&self) {
        self.network.heal();
        let all = Vec::from_iter([1].into_iter().chain(self.addresses).map(address));
        for provider in self.providers.iter().flatten().filter(|it| it.is_cut_off) {
            for other in &all {
                self.network.cut(provider.service.node().addr().socket_addr(), *other);
            }
        }
    }

    /// Takes random steps, while another thread keeps calling. Returns the steps, and the calls that
    /// ran a less specific action than the oracle allows.
    fn run(&mut self, seed: u64, steps: usize) -> (Vec<&'static str>, Vec<String>) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let oracle = Oracle::default();
        let is_over = AtomicBool::new(false);
        let caller = self.caller.clone();
        let mut history = Vec::new();
        thread::scope(|scope| {
            let calling = scope.spawn(|| {
                let mut wrong = Vec::new();
                while !is_over.load(Ordering::SeqCst) {
                    wrong.extend(check(&caller, &oracle));
                    thread::sleep(ms(2));
                }
                wrong
            });
            let end = SetOnDrop(&is_over);
            let mut wrong = Vec::new();
            for _ in 0..steps {
                history.push(self.step(&mut rng, &oracle));
                self.apply_cuts();
                self.settle();
                oracle.lock().extend(self.reachable().flat_map(|it| it.patterns.clone()));
                wrong.extend(check(&caller, &oracle));
            }
            drop(end);
            wrong.extend(calling.join().unwrap());
            (history, wrong)
        })
    }

    /// Waits until every message goes to the best pattern that is on offer.
    fn absences_end(&self) {
        let offered: BTreeSet<_> = self.reachable().flat_map(|it| it.patterns.clone()).collect();
        for (best, message) in MESSAGES.iter().enumerate() {
            let expected = offered.range(best..).next().unwrap_or(&GENERAL).to_string();
            let what = format!("{message} goes to {expected}");
            until(&what, || self.caller.act(*message).is_ok_and(|it: Value| by(&it) == expected));
        }
        until("nothing is absent", || self.caller.absent().is_empty());
    }
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Makes each call once, and describes those that went wrong.
fn check(caller: &Service, oracle: &Oracle) -> Vec<String> {
    let mut wrong = Vec::new();
    for (best, message) in MESSAGES.iter().enumerate() {
        // The lock keeps a withdrawal from coming between the verdict and the call.
        let oracle = oracle.lock();
        let least = *oracle.range(best..).next().unwrap_or(&GENERAL);
        if let Ok(result) = caller.call(*message).timeout(ms(100)).send::<Value>()
            && by(&result).parse::<usize>().unwrap() > least
        {
            wrong.push(format!("{message} ran {} instead of {least}", by(&result)));
        }
    }
    wrong
}

#[test]
#[ignore = "slow"]
fn no_call_runs_a_less_specific_action_while_a_better_one_is_absent() {
    let _others = with_others();
    for seed in 0..6 {
        let mut world = World::new(secs(3_600));
        let (history, wrong) = world.run(seed, 30);
        assert_eq!(wrong.first(), None, "seed {seed}: {history:?}");
        // Within this test, only an operator can end them.
        for member in world.caller.node().members(MemberFilter::in_state(MemberState::Failed)) {
            world.caller.node().forget(member.peer).unwrap();
        }
        for pattern in world.caller.absent() {
            world.caller.retire(pattern).unwrap();
        }
        world.absences_end();
    }
}

#[test]
#[ignore = "slow"]
fn every_absence_ends_by_itself() {
    let _others = with_others();
    for seed in 0..6 {
        let mut world = World::new(secs(2));
        world.run(seed, 15);
        world.absences_end();
    }
}

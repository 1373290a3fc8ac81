//! The job runner, with 30 jobs (200 in a long run) and a singleton on five workers.

#[allow(dead_code)]
#[path = "../../../../../examples/jobs.rs"]
mod example;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use example::{Jobs, TICK, VOTE_TTL, WAIT, Worker};
use grapevine_cluster::sim::{Faults, Sim};
use grapevine_cluster::{Node, PeerAddr};
use grapevine_testkit::nodes::{addr, at};
use grapevine_testkit::{ms, secs, seeded_rng, sized, unchecked_sim};

/// The running jobs, and how many more ticks each of them needs to stop.
type Running = BTreeMap<String, u8>;

impl Jobs for Running {
    fn start(&mut self, job: &str) {
        assert!(self.insert(job.to_owned(), 5).is_none());
    }

    fn stop(&mut self, job: &str) -> bool {
        *self.get_mut(job).unwrap() -= 1;
        self[job] == 0 && self.remove(job).is_some()
    }
}

struct Process {
    node: Node,
    worker: Worker,
    running: Running,
}

struct Cluster {
    sim: Sim,
    rng: fastrand::Rng,
    jobs: BTreeSet<String>,
    processes: BTreeMap<u8, Process>,
}

impl Cluster {
    fn start(&mut self, number: u8) {
        let builder = at(number).name(format!("worker-{number}")).seeds((0..5).map(addr));
        let node = self.sim.start(builder).unwrap();
        let worker = Worker::new(node.clone(), 5, self.sim.elapsed()).unwrap();
        self.processes.insert(number, Process { node, worker, running: Running::new() });
    }

    fn drain(&mut self, number: u8) {
        self.processes.get_mut(&number).unwrap().worker.is_draining = true;
    }

    /// Checks all along that no job runs twice. Returns for how long any job had no worker.
    fn run_for(&mut self, time: Duration) -> Duration {
        let end = self.sim.elapsed() + time;
        let mut gaps = Duration::ZERO;
        while self.sim.elapsed() < end {
            self.sim.run_for(TICK);
            let mut seen = BTreeSet::new();
            for Process { worker, running, .. } in self.processes.values_mut() {
                worker.tick(self.sim.elapsed(), &self.jobs, running).unwrap();
                for job in running.keys() {
                    assert!(seen.insert(job), "{job} runs twice");
                }
            }
            if seen.len() < self.jobs.len() {
                gaps += TICK;
            }
        }
        gaps
    }

    /// Checks that the jobs end up on exactly these workers. Returns what `run_for` does.
    fn settles_on(&mut self, workers: &[u8]) -> Duration {
        let gaps = self.run_for(secs(25));
        assert_eq!(self.run_for(TICK), Duration::ZERO, "a job has no worker");
        for (number, process) in &self.processes {
            assert_eq!(process.running.is_empty(), !workers.contains(number), "worker {number}");
        }
        gaps
    }
}

/// Runs a scenario on settled clusters, and gives it the workers in random order.
fn each_cluster(scenario: impl Fn(&mut Cluster, [u8; 5])) {
    for seed in 1..=sized(1, 50) {
        println!("seed {seed}");
        let queues = (0..sized(30, 200)).map(|job| format!("queue/{job}"));
        let jobs = queues.chain(["scheduler".into()]).collect();
        let rng = seeded_rng(seed);
        let mut cluster =
            Cluster { sim: unchecked_sim(seed), rng, jobs, processes: BTreeMap::new() };
        let mut workers = [0, 1, 2, 3, 4];
        cluster.rng.shuffle(&mut workers);
        for number in workers {
            cluster.start(number);
        }
        cluster.settles_on(&workers);
        scenario(&mut cluster, workers);
    }
}

fn peers(workers: &[u8]) -> Vec<PeerAddr> {
    workers.iter().map(|number| addr(*number).into()).collect()
}

#[test]
fn planned_changes_stop_a_job_only_for_a_moment() {
    each_cluster(|cluster, workers| {
        // The remaining two only have a majority because draining workers still vote.
        for &number in &workers[2..] {
            cluster.drain(number);
        }
        assert!(cluster.settles_on(&workers[..2]) < secs(2));
        for index in 2..5 {
            let process = cluster.processes.remove(&workers[index]).unwrap();
            assert!(process.worker.is_drained());
            process.node.leave(secs(5)).unwrap();
            cluster.start(workers[index]);
            assert!(cluster.settles_on(&workers[..=index]) < secs(2));
        }
    });
}

#[test]
fn jobs_move_away_from_workers_that_crash_or_freeze() {
    each_cluster(|cluster, workers| {
        cluster.processes.remove(&workers[0]).unwrap().node.stop();
        assert!(cluster.settles_on(&workers[1..]) < WAIT + secs(4));
        let mut frozen = cluster.processes.remove(&workers[1]).unwrap();
        cluster.sim.pause(frozen.node.addr());
        cluster.settles_on(&workers[2..]);
        cluster.sim.resume(frozen.node.addr());
        // It isn't a lock: the old jobs run twice until they have stopped.
        for _ in 0..5 {
            frozen.worker.tick(cluster.sim.elapsed(), &cluster.jobs, &mut frozen.running).unwrap();
        }
        cluster.processes.insert(workers[1], frozen);
        cluster.settles_on(&workers[1..]);
    });
}

#[test]
fn hurried_rolling_restart_leaves_no_long_gap() {
    each_cluster(|cluster, workers| {
        for number in workers {
            cluster.drain(number);
            let mut gaps = Duration::ZERO;
            while !cluster.processes[&number].worker.is_drained() {
                gaps += cluster.run_for(TICK);
            }
            assert!(gaps < secs(3), "{gaps:?}");
            cluster.processes[&number].node.leave(secs(5)).unwrap();
            cluster.start(number);
        }
    });
}

#[test]
fn worker_in_a_crash_loop_keeps_no_job_waiting() {
    each_cluster(|cluster, [number, ..]| {
        let mut gaps = Duration::ZERO;
        for _ in 0..5 {
            cluster.processes[&number].node.stop();
            cluster.start(number);
            let uptime = secs(cluster.rng.u64(1..17));
            gaps += cluster.run_for(uptime);
        }
        assert!(gaps < WAIT + secs(4), "{gaps:?}");
    });
}

#[test]
fn list_of_jobs_can_change_and_be_larger_than_a_value() {
    each_cluster(|cluster, workers| {
        cluster.jobs = (0..sized(300, 2_000)).map(|job| format!("{job:240}")).collect();
        cluster.run_for(secs(2));
        assert!(
            cluster.processes.values().all(|it| it.running.is_empty()),
            "an old job still runs"
        );
        cluster.settles_on(&workers);
    });
}

#[test]
fn minority_stops_even_if_it_can_still_hear_the_others() {
    each_cluster(|cluster, workers| {
        for cut in [Sim::cut, Sim::cut_one_way] {
            let (minority, majority) = workers.split_at(cluster.rng.usize(1..=2));
            cut(&cluster.sim, &peers(minority), &peers(majority));
            cluster.run_for(2 * VOTE_TTL);
            cluster.settles_on(majority);
            cluster.sim.heal();
            cluster.settles_on(&workers);
        }
    });
}

#[test]
fn no_job_runs_twice_while_trouble_overlaps() {
    each_cluster(|cluster, mut workers| {
        for _ in 0..20 {
            cluster.rng.shuffle(&mut workers);
            let (left, right) = workers.split_at(cluster.rng.usize(1..5));
            match cluster.rng.u8(..7) {
                0 => cluster.sim.cut(&peers(left), &peers(right)),
                1 => cluster.sim.cut_one_way(&peers(left), &peers(right)),
                2 => cluster.sim.set_faults(Faults::NONE.with_loss(0.1)),
                3 => cluster.drain(left[0]),
                4 => {
                    cluster.processes[&left[0]].node.stop();
                    cluster.start(left[0]);
                }
                _ => cluster.sim.heal(),
            }
            let time = ms(cluster.rng.u64(..15_000));
            cluster.run_for(time);
        }
        cluster.sim.heal();
        for process in cluster.processes.values_mut() {
            process.worker.is_draining = false;
        }
        cluster.settles_on(&workers);
    });
}

#[test]
fn cluster_that_cannot_spare_a_worker_is_refused() {
    let sim = unchecked_sim(1);
    let node = sim.start(at(0)).unwrap();
    let is_accepted = |size| Worker::new(node.clone(), size, sim.elapsed()).is_ok();
    assert_eq!([1, 2, 3].map(is_accepted), [false, false, true]);
}

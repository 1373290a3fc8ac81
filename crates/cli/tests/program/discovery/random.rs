//! `announce` and `watch --exec` while announcers come and go, agents restart, hosts shut down, and
//! the command is slow or fails. `GRAPEVINE_TEST_SEED=7` runs a different scenario.

use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use super::{Host, Run, Watcher, switch, values_of};
use crate::harness::Process;

const STEPS: usize = 30;
/// The default of `--linger`.
const LINGER: Duration = Duration::from_secs(5);

/// A process that announces a unique value.
struct Announcer {
    value: String,
    host: usize,
    process: Process,
}

#[test]
#[ignore = "slow"]
fn views_are_whole_and_end_up_right_whatever_happens() {
    let seed = std::env::var("GRAPEVINE_TEST_SEED").map_or(3, |seed| seed.parse().unwrap());
    let mut rng = Rng::with_seed(seed);
    let balancer = Host::running("balancer", None);
    let web = Host::running("web", Some(&balancer));
    let mut hosts = [balancer, web];
    let watcher = Watcher::start(&hosts[0], &[]);
    let mut announcers: Vec<Announcer> = Vec::new();
    // Each value that was withdrawn, with the number of runs that had begun before.
    let mut withdrawn: Vec<(String, usize)> = Vec::new();
    for step in 0..STEPS {
        let host = rng.usize(..hosts.len());
        let signal = if rng.bool() { Signal::KILL } else { Signal::TERM };
        match rng.u32(..12) {
            0..4 => {
                let value = format!("v{step}");
                let process = hosts[host].start(&["announce", &format!("k/{step}"), &value]);
                announcers.push(Announcer { value, host, process });
            }
            4..6 if !announcers.is_empty() => {
                let Announcer { value, process, .. } =
                    announcers.remove(rng.usize(..announcers.len()));
                withdrawn.push((value, watcher.runs().len()));
                process.signal(signal);
            }
            6 | 7 => {
                hosts[host].stop_agent(signal);
                thread::sleep(Duration::from_millis(rng.u64(..1_000)));
                hosts[host].start_agent();
                // Agents that restart repeatedly could outlast the time that keys linger.
                settle(&hosts[0], &watcher, &announcers);
            }
            10 | 11 => {
                settle(&hosts[0], &watcher, &announcers);
                // The backend host stops its services, and then its agent.
                let stopped = announcers.extract_if(.., |announcer| announcer.host == 1);
                for Announcer { value, process, .. } in stopped {
                    withdrawn.push((value, watcher.runs().len()));
                    process.signal(Signal::TERM);
                    process.end();
                }
                hosts[1].stop_agent(Signal::TERM);
                let start = Instant::now();
                settle(&hosts[0], &watcher, &announcers);
                assert!(start.elapsed() < LINGER - LINGER / 5, "withdrawn keys have lingered");
                hosts[1].start_agent();
            }
            8 => switch(hosts[0].file("broken"), rng.bool()),
            _ => switch(hosts[0].file("slow"), rng.bool()),
        }
        // This sleep isn't waiting for anything. It varies which steps fall into the same burst.
        thread::sleep(Duration::from_millis(rng.u64(..250)));
    }
    settle(&hosts[0], &watcher, &announcers);
    check_rules(&watcher.runs(), &withdrawn);
}

/// Repairs the command, and waits until it has applied exactly the values that are announced.
fn settle(balancer: &Host, watcher: &Watcher, announcers: &[Announcer]) {
    switch(balancer.file("broken"), false);
    switch(balancer.file("slow"), false);
    let values: Vec<&str> = announcers.iter().map(|announcer| &*announcer.value).collect();
    balancer.finds("k/", &values);
    watcher.applies(&values);
}

fn check_rules(runs: &[Run], withdrawn: &[(String, usize)]) {
    for number in 1..runs.len() {
        let before = &runs[number - 1];
        let run = &runs[number];
        let has_succeeded = before.has_succeeded.expect("a run ends before the next one begins");
        assert!(!has_succeeded || run.input != before.input, "run {number} is needless: {runs:#?}");
        for value in values_of(&before.input) {
            let is_listed = values_of(&run.input).contains(&value);
            let has_ended = withdrawn.iter().any(|(it, time)| it == value && *time <= number);
            assert!(is_listed || has_ended, "run {number} lacks {value}: {runs:#?}");
        }
    }
}

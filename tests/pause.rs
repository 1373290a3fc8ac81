//! A process that is stopped with `kill -STOP` and continues later.
#![cfg(unix)]

#[macro_use]
extern crate grapevine_watchdog;

use std::env;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use grapevine_cluster::{Builder, Event, EventFilter, MemberFilter, Node};
use rustix::process::{Pid, Signal, kill_process};

const NAME: &str = "a_process_that_was_stopped_reports_no_peer_as_failed";
/// The environment variable that contains the seed, set only for the process to stop.
const SEED: &str = "GRAPEVINE_TEST_SEED_ADDRESS";
/// The timeout of every wait.
const LONG: Duration = Duration::from_secs(60);
/// The heartbeat interval. A failure is reported after about four intervals, which is longer than
/// the delays of a busy machine.
const INTERVAL: Duration = Duration::from_millis(250);
/// Longer than it takes to report a peer as failed.
const AFTERMATH: Duration = Duration::from_secs(2);

fn node() -> Builder {
    Node::builder().interval(INTERVAL)
}

/// A process is stopped until its three peers report it as failed. It reports none of them, and
/// returns.
#[test]
fn a_process_that_was_stopped_reports_no_peer_as_failed() {
    if let Ok(seed) = env::var(SEED) {
        return be_stopped(&seed);
    }
    stop_and_continue(Duration::ZERO);
}

#[test]
#[ignore = "slow"]
fn a_process_that_was_stopped_for_20_s_reports_no_peer_as_failed() {
    stop_and_continue(Duration::from_secs(20));
}

/// Stops a process until its peers have reported it, and for at least this time.
fn stop_and_continue(least: Duration) {
    let first = node().start().unwrap();
    let others: Vec<Node> = (0..2).map(|_| node().seed(first.addr()).start().unwrap()).collect();
    let mut stopped = Stopped::start(&first);
    stopped.says("has 3 alive");
    let alive = |node: &Node| node.members(MemberFilter::alive().without_self()).len();
    assert!(first.wait_until(LONG, |node| alive(node) == 3));

    stopped.signal(Signal::STOP);
    let stopped_at = Instant::now();
    for node in others.iter().chain([&first]) {
        assert!(
            node.wait_until(LONG, |node| alive(node) == 2),
            "a peer did not report the failure"
        );
    }
    std::thread::sleep(least.saturating_sub(stopped_at.elapsed()));
    stopped.signal(Signal::CONT);
    stopped.announce_end_of_pause();

    stopped.says("noticed a pause");
    stopped.says("failed: 0");
    for node in others.iter().chain([&first]) {
        assert!(
            node.wait_until(LONG, |node| alive(node) == 3),
            "the process did not return: {:?}",
            node.members(MemberFilter::all().without_self())
        );
    }
}

/// Runs in the process to stop. It prints what its node sees before and after the pause.
fn be_stopped(seed: &str) {
    let (node, events) =
        node().seed(seed).start_with(|node| Ok(node.subscribe(EventFilter::all()))).unwrap();
    assert!(
        node.wait_until(LONG, |node| node.members(MemberFilter::alive().without_self()).len() == 3)
    );
    // The test stops this process as soon as it has read the next line.
    let before = node.stats().pauses;
    println!("has 3 alive");
    let mut lines = std::io::stdin().lines();
    let _ = lines.next();
    // `Event::Paused` reports only pauses of a second or longer.
    let deadline = Instant::now() + LONG;
    while node.stats().pauses == before {
        assert!(Instant::now() < deadline, "no pause was noticed");
        std::thread::sleep(Duration::from_millis(10));
    }
    println!("noticed a pause");
    let end = Instant::now() + AFTERMATH;
    let aftermath = std::iter::from_fn(|| {
        events.recv_timeout(end.saturating_duration_since(Instant::now())).ok()
    });
    let failed = aftermath.filter(|event| matches!(event, Event::PeerFailed { .. })).count();
    println!("failed: {failed}");
    let _ = std::io::stdout().flush();
    // Keep running until the test closes the input, so that the peers see this node alive.
    let _ = lines.next();
}

/// The process to stop. It is killed when this value is dropped.
struct Stopped {
    child: Child,
    lines: Receiver<String>,
}

impl Stopped {
    fn start(seed: &Node) -> Stopped {
        // On Linux, `current_exe` needs /proc.
        let program = env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap().into());
        let mut command = Command::new(program);
        command
            .args(["--exact", NAME, "--nocapture"])
            .env(SEED, seed.addr().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (sender, lines) = unbounded();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Stopped { child, lines }
    }

    fn says(&self, what: &str) {
        let deadline = Instant::now() + LONG;
        let mut said = Vec::new();
        while let Ok(line) = self.lines.recv_deadline(deadline) {
            // The first line also contains output of the test harness.
            if line.ends_with(what) {
                return;
            }
            said.push(line);
        }
        panic!("the process printed {said:?} instead of `{what}`");
    }

    fn announce_end_of_pause(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"over\n").unwrap();
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! The nodes in this process, and functions that wait until all of them have seen a change.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{env, fs, process, thread};

use grapevine_cluster::Subscription;
use grapevine_cluster::{Builder, Delivery, Error, Event, EventFilter, EventKind, Node, PeerAddr};

use crate::screen::Screen;

/// The heartbeat interval. Detecting a failure takes a few intervals, so this is short enough to
/// watch but long enough for a busy machine.
pub const INTERVAL: Duration = Duration::from_millis(400);
/// The topic to which every node subscribes.
pub const TOPIC: &str = "deploys";
/// The timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for all steps together.
const TIMEOUT: Duration = Duration::from_secs(25);
/// The longest time between two updates of the progress line.
const REDRAW: Duration = Duration::from_millis(100);

/// A node and its name in the output.
pub struct Member {
    pub name: String,
    pub node: Node,
    pub started: Instant,
    pub messages: Subscription<Delivery>,
    events: Subscription,
}

pub struct Cluster {
    /// The running nodes, from the seed to the newest.
    pub members: Vec<Member>,
    ip: IpAddr,
    /// The temporary directory that contains each node's data directory.
    directory: PathBuf,
    deadline: Instant,
    names: BTreeMap<PeerAddr, String>,
    /// The events of all nodes, each with the name of the node that reported it.
    pub log: Vec<(String, Event)>,
}

impl Cluster {
    pub fn new(ip: IpAddr) -> Cluster {
        let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        Cluster {
            members: Vec::new(),
            ip,
            directory: env::temp_dir().join(format!("grapevine-{}-{time}", process::id())),
            deadline: Instant::now() + TIMEOUT,
            names: BTreeMap::new(),
            log: Vec::new(),
        }
    }

    /// The node that joined last.
    pub fn late(&self) -> &Member {
        &self.members[self.members.len() - 1]
    }

    pub fn name(&self, peer: PeerAddr) -> &str {
        self.names.get(&peer).map_or("an unknown node", String::as_str)
    }

    /// Starts the next node. The first node is the seed for the rest.
    pub fn start_next(&mut self) -> Result<&Member, String> {
        let name = format!("node {}", self.members.len());
        let mut builder = Node::builder().bind((self.ip, 0)).initial("name", &name);
        if let Some(seed) = self.members.first() {
            builder = builder.seed(seed.node.addr());
        }
        let member = Member::start(name, builder, &self.directory)?;
        self.names.insert(member.node.addr(), member.name.clone());
        self.members.push(member);
        Ok(self.late())
    }

    /// Stops a node without leaving the cluster, and starts a new one at the same address.
    pub fn restart(
        &mut self,
        place: usize,
        configure: impl FnOnce(Builder) -> Builder,
    ) -> Result<(), String> {
        self.gather_events();
        let Member { name, node, .. } = self.members.remove(place);
        let addr = node.local_addr();
        node.stop();
        let seed = self.members[0].node.addr().to_string();
        let builder = configure(Node::builder().bind(addr).seed(seed));
        self.members.insert(place, Member::start(name, builder, &self.directory)?);
        Ok(())
    }

    /// Stops every node, and only then starts them again. They need no seed this time, because they
    /// remember their peers.
    pub fn restart_all(&mut self) -> Result<(), String> {
        let stopped: Vec<_> =
            self.members.drain(..).map(|member| (member.name, member.node.local_addr())).collect();
        let seed = stopped.first().map(|(_, addr)| *addr);
        for (name, addr) in stopped {
            let builder = Node::builder().bind(addr).seeds(seed);
            self.members.push(Member::start(name, builder, &self.directory)?);
        }
        Ok(())
    }

    /// Takes a node off the running list. The caller decides how to stop it.
    pub fn take(&mut self, place: usize) -> Member {
        self.gather_events();
        self.members.remove(place)
    }

    /// Calls `act` and waits until `check` succeeds on every node. Returns the seconds that each
    /// node took, in ascending order.
    pub fn everywhere_after<T>(
        &self,
        screen: &mut Screen,
        title: &str,
        act: impl FnOnce() -> Result<T, Error>,
        check: impl Fn(&Node) -> Result<(), String> + Sync,
    ) -> Result<Vec<f64>, String> {
        self.each_after(screen, title, act, |member, timeout| member.wait_for(timeout, &check))
    }

    /// Calls `act`, then `wait` on every node with a timeout. Returns the seconds that each node
    /// took, in ascending order.
    pub fn each_after<T>(
        &self,
        screen: &mut Screen,
        title: &str,
        act: impl FnOnce() -> Result<T, Error>,
        wait: impl Fn(&Member, Duration) -> Result<(), String> + Sync,
    ) -> Result<Vec<f64>, String> {
        let act = || {
            let start = Instant::now();
            act().map(|_| start).map_err(|error| error.to_string())
        };
        self.watch(screen, title, act, wait)
    }

    /// Waits until `check` succeeds on every node. Returns the seconds from `start` for each node,
    /// in ascending order.
    pub fn everywhere_since(
        &self,
        screen: &mut Screen,
        title: &str,
        start: Instant,
        check: impl Fn(&Node) -> Result<(), String> + Sync,
    ) -> Result<Vec<f64>, String> {
        self.watch(screen, title, || Ok(start), |member, timeout| member.wait_for(timeout, &check))
    }

    /// Waits for each node on a dedicated thread, which reports success or the last error.
    fn watch(
        &self,
        screen: &mut Screen,
        title: &str,
        act: impl FnOnce() -> Result<Instant, String>,
        wait: impl Fn(&Member, Duration) -> Result<(), String> + Sync,
    ) -> Result<Vec<f64>, String> {
        let timeout = STEP_TIMEOUT.min(self.deadline.saturating_duration_since(Instant::now()));
        let (sender, results) = mpsc::channel();
        thread::scope(|scope| {
            for member in &self.members {
                let sender = sender.clone();
                let wait = &wait;
                scope.spawn(move || {
                    let result = wait(member, timeout);
                    let result = result.map_err(|problem| format!("{} {problem}", member.name));
                    // The receiver outlives this thread.
                    let _ = sender.send((Instant::now(), result));
                });
            }
            drop(sender);
            let start = act()?;
            let mut times = Vec::new();
            let mut missing = Vec::new();
            loop {
                screen.progress(
                    title,
                    times.len(),
                    self.members.len(),
                    seconds(Instant::now(), start),
                );
                match results.recv_timeout(REDRAW) {
                    Ok((at, Ok(()))) => times.push(seconds(at, start)),
                    Ok((_, Err(problem))) => missing.push(problem),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
            if !missing.is_empty() {
                let problems = shortened(missing).join("\n  ");
                return Err(format!(
                    "some nodes did not see it within {timeout:.1?}:\n  {problems}"
                ));
            }
            times.sort_by(f64::total_cmp);
            screen.progress(title, times.len(), self.members.len(), *times.last().unwrap_or(&0.0));
            Ok(times)
        })
    }

    /// Appends the events since the last call to the log.
    pub fn gather_events(&mut self) {
        for Member { name, events, .. } in &self.members {
            let new = std::iter::from_fn(|| events.try_recv().ok());
            self.log.extend(new.map(|event| (name.clone(), event)));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.members.clear();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Member {
    fn start(name: String, builder: Builder, directory: &Path) -> Result<Member, String> {
        let started = Instant::now();
        let cannot_start = |error: Error| format!("{name} cannot start: {error}");
        let builder = builder.data_dir(directory.join(&name));
        let node = builder.interval(INTERVAL).start().map_err(cannot_start)?;
        let messages = node.topic(TOPIC).map_err(cannot_start)?.subscribe();
        let kinds = [EventKind::PeerFailed, EventKind::PeerLeft, EventKind::Expire];
        let events = node.subscribe(EventFilter::all().kinds(kinds));
        Ok(Member { name, node, started, messages, events })
    }

    fn wait_for(
        &self,
        timeout: Duration,
        check: impl Fn(&Node) -> Result<(), String>,
    ) -> Result<(), String> {
        let is_seen = self.node.wait_until(timeout, |node| check(node).is_ok());
        if is_seen { Ok(()) } else { check(&self.node) }
    }
}

/// Returns the seconds from `start` to `at`, negative if `at` is earlier.
pub fn seconds(at: Instant, start: Instant) -> f64 {
    at.saturating_duration_since(start).as_secs_f64()
        - start.saturating_duration_since(at).as_secs_f64()
}

fn shortened(mut lines: Vec<String>) -> Vec<String> {
    const SHOWN: usize = 5;
    if lines.len() > SHOWN {
        let more = lines.len() - SHOWN;
        lines.truncate(SHOWN);
        lines.push(format!("and {more} more"));
    }
    lines
}

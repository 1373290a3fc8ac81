//! The final checks, and a table of timings.

use std::collections::BTreeSet;

use grapevine_cluster::{Event, PeerAddr};

use crate::cluster::{Cluster, Member};
use crate::screen::{Screen, time};

/// How many seconds each node took to see a change, in ascending order.
pub struct Step {
    what: &'static str,
    times: Vec<f64>,
    note: String,
}

impl Step {
    pub fn new(what: &'static str, times: Vec<f64>) -> Step {
        Step { what, times, note: String::new() }
    }

    #[must_use]
    pub fn note(self, note: &str) -> Step {
        Step { note: note.to_owned(), ..self }
    }

    pub fn first(&self) -> f64 {
        self.at(1)
    }

    pub fn last(&self) -> f64 {
        self.at(self.times.len())
    }

    fn half(&self) -> f64 {
        self.at(self.times.len().div_ceil(2))
    }

    /// Returns how long it took the given number of nodes to see the change.
    fn at(&self, nodes: usize) -> f64 {
        self.times.get(nodes.saturating_sub(1)).copied().unwrap_or_default()
    }
}

pub fn print_times(steps: &[Step], screen: &Screen) {
    screen.print(&format!("\n{:<14}{:>10}{:>10}{:>10}", "seen after", "first node", "half", "all"));
    for step in steps {
        let [first, half, last] = [step.first(), step.half(), step.last()].map(time);
        let row = format!("{:<14}{first:>10}{half:>10}{last:>10}  {}", step.what, step.note);
        screen.print(row.trim_end());
    }
}

/// Checks that every node reported each change exactly once, and nothing else.
pub fn check_events(
    cluster: &mut Cluster,
    nodes: usize,
    left: PeerAddr,
    killed: PeerAddr,
    screen: &Screen,
) -> Result<(), String> {
    let mut expiries = Vec::new();
    let mut leaves = Vec::new();
    let mut failures = Vec::new();
    cluster.gather_events();
    for (name, event) in &cluster.log {
        match event {
            Event::Expire { .. } if event.key() == Some("offer") => expiries.push(name),
            Event::PeerLeft { peer, .. } if *peer == left => leaves.push(name),
            Event::PeerFailed { peer, .. } if *peer == killed => failures.push(name),
            Event::PeerFailed { peer, .. } => {
                return Err(format!(
                    "{name} reported {} as failed, but it was running",
                    cluster.name(*peer)
                ));
            }
            other => return Err(format!("{name} reported an unexpected event: {other:?}")),
        }
    }
    once_each("the key expired", &expiries, nodes)?;
    once_each("a node left", &leaves, nodes - 1)?;
    once_each("a node failed", &failures, nodes - 2)?;
    let leaves = leaves.len();
    let failures = failures.len();
    screen.print(&format!(
        "\neach event was reported once by each node: {nodes} expiries, {leaves} leaves, \
         {failures} failures"
    ));
    Ok(())
}

fn once_each(what: &str, names: &[&String], nodes: usize) -> Result<(), String> {
    let different: BTreeSet<_> = names.iter().collect();
    if names.len() == nodes && different.len() == nodes {
        return Ok(());
    }
    let reports = names.len();
    let by = different.len();
    Err(format!("{what}: reported {reports} times by {by} nodes; expected once by each of {nodes}"))
}

/// Prints the traffic of the running nodes. Returns an error if they refused datagrams.
pub fn check_traffic(cluster: &Cluster, screen: &Screen) -> Result<(), String> {
    let mut datagrams = 0.0;
    let mut bytes = 0.0;
    let mut dropped = 0;
    let mut late = 0;
    for Member { name, node, started, .. } in &cluster.members {
        let stats = node.stats();
        let seconds = started.elapsed().as_secs_f64();
        datagrams += stats.datagrams_sent as f64 / seconds;
        bytes += stats.bytes_sent as f64 / seconds;
        dropped += stats.dropped_by_kernel.unwrap_or(0);
        late += stats
            .refused
            .iter()
            .filter(|(reason, _)| reason.is_usual())
            .map(|(_, count)| count)
            .sum::<u64>();
        let refused =
            stats.refused.iter().filter(|(reason, count)| *count > 0 && !reason.is_usual());
        let reasons: Vec<_> =
            refused.map(|(reason, count)| format!("{} {count}", reason.as_str())).collect();
        if !reasons.is_empty() {
            return Err(format!("{name} refused datagrams: {}", reasons.join(", ")));
        }
    }
    let nodes = cluster.members.len() as f64;
    screen.print(&format!(
        "false failures: 0, datagrams refused: 0, late: {late}, dropped by the kernel: {dropped}"
    ));
    screen.print(&format!(
        "each node sent {:.0} datagrams and {:.1} kB per second",
        datagrams / nodes,
        bytes / nodes / 1e3
    ));
    Ok(())
}

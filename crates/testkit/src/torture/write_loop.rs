//! Applications that overwrite their keys in a loop, faster than the network carries them.

use std::time::Duration;

use grapevine_cluster::Node;
use grapevine_cluster::internals::{Instant, with_core};

use crate::checker::Rule;
use crate::torture::plan::WriteLoop;
use crate::torture::run::{Action, Run};

/// The keys of a loop begin with this. They are never deleted, so a member that has the state has
/// some version of each.
pub(super) const PREFIX: &str = "loop/";
const KEYS: usize = 40;
const TICK: Duration = Duration::from_millis(100);
/// What a member may send to each peer in a second besides changes: heartbeats, acks and requests.
const OVERHEAD: f64 = 5_000.0;

/// The process that runs a loop, as it was when the loop began.
pub(super) struct Start {
    process: usize,
    time: Instant,
    bytes_sent: u64,
    /// The most that it has held since. A burst may precede the loss of a forgotten member's map.
    most_held: usize,
}

impl Run<'_> {
    /// Returns whether the member is there to run the loop.
    pub(super) fn begin_write_loop(&mut self, fault: usize, write_loop: WriteLoop) -> bool {
        let Some(process) = self.awake(write_loop.member) else { return false };
        let bytes_sent = self.processes[process].node.stats().bytes_sent;
        self.write_loops
            .insert(fault, Start { process, time: self.now(), bytes_sent, most_held: 0 });
        self.continue_write_loop(fault, write_loop, 0);
        true
    }

    /// `step` is the number of writes so far.
    pub(super) fn continue_write_loop(&mut self, fault: usize, write_loop: WriteLoop, step: usize) {
        let WriteLoop { member, writes_per_tick, value_bytes, has_queue } = write_loop;
        if let Some(id) = self.awake(member) {
            for write in step..step + writes_per_tick {
                let key = format!("{PREFIX}{}", write % KEYS);
                let node = &self.processes[id].node;
                let value = format!("{write:0value_bytes$}");
                let _ = node.set(&key, &value);
                if has_queue && write % 4 == 0 {
                    let _ = node.set(&format!("queue/{}", write + KEYS), &value);
                    let _ = node.delete(&format!("queue/{write}"));
                }
            }
        }
        if let Some(start) = self.write_loops.get_mut(&fault) {
            start.most_held = start.most_held.max(bytes_held(&self.processes[start.process].node));
        }
        self.schedule(TICK, Action::Continue { fault, step: step + writes_per_tick });
    }

    /// Checks that the writer has kept to its send budget.
    pub(super) fn end_write_loop(&mut self, fault: usize) {
        let Some(start) = self.write_loops.remove(&fault) else { return };
        // Joins are exempt, and a bad network makes them repeat their requests.
        let has_been_calm = self.is_network_healthy(start.time)
            && self.processes.iter().all(|it| it.ready.is_some_and(|ready| ready < start.time));
        let process = &self.processes[start.process];
        if !has_been_calm || !process.is_running() {
            return;
        }
        let per_second = process.budget();
        let held = start.most_held.max(bytes_held(&process.node)) as f64;
        // Duplicates get the changes too.
        let nodes = self.members.len().max(self.running().len());
        let seconds = (self.now() - start.time).as_secs_f64();
        let others = OVERHEAD * seconds * nodes as f64;
        let allowed = per_second * (1.25 * seconds + 3.0) + (nodes + 1) as f64 * held + others;
        let sent = (process.node.stats().bytes_sent - start.bytes_sent) as f64;
        let problem = format!("it has sent {sent} bytes in {seconds:.1} s, not {allowed:.0}");
        self.check(
            Rule::WritersKeepToTheBudget,
            start.process,
            (sent > allowed).then_some(problem),
        );
    }
}

fn bytes_held(node: &Node) -> usize {
    with_core(node, |core, _| core.members().bytes_on_the_wire() + core.stats().shared_bytes)
}

//! What an operator does once a liar is gone, as SECURITY.md describes it.

use std::time::Duration;

use grapevine_cluster::internals::Violation;
use grapevine_cluster::{Error, Node};

use crate::checker::Rule;
use crate::liar::FORGED_PREFIX;
use crate::torture::plan::Exit;
use crate::torture::run::{Member, Run};
use crate::torture::topics::RETENTION;

impl Run<'_> {
    /// Stops the members whose clocks are wrong, so that they start again with the right time.
    pub(super) fn correct_clocks(&mut self) {
        for member in self.all_members() {
            let error_ms = std::mem::take(&mut self.members[member].wall_ms);
            self.clock_steps += Duration::from_millis(error_ms.unsigned_abs());
            if let Some(id) = self.members[member].process.take_if(|_| error_ms != 0) {
                self.stop(id, Exit::Crash);
            }
        }
    }

    /// Adds a member, restarts the others one by one, and deletes the liar's shared keys. Returns
    /// whether that has worked, in which case all rules apply again.
    pub(super) fn recover_from_lies(&mut self) -> Result<bool, Violation> {
        let address = self.new_address();
        self.members.push(Member::new(self.members.len(), address, self.members[0].key_step));
        for member in self.all_members().into_iter().rev() {
            if !self.restart_in_place(member)? {
                return Ok(false);
            }
        }
        let id = self.running()[0];
        let node = self.processes[id].node.clone();
        let problem = match delete_forged_keys(&node) {
            Ok(0) => None,
            Ok(hidden) => Some(format!("{hidden} shared keys take up room, but aren't listed")),
            Err(error) => Some(format!("it can't delete the liar's keys: {error}")),
        };
        self.check(Rule::DamageEnds, id, problem);
        // The members keep talking about each other's departures for this long.
        self.idle_until(self.now() + RETENTION + self.intervals(70))?;
        self.is_damaged = false;
        self.must_agree()
    }

    /// Returns whether the new process becomes ready, and everyone agrees again.
    fn restart_in_place(&mut self, member: usize) -> Result<bool, Violation> {
        let seeds = self.members.iter().map(|it| it.address.to_string()).collect();
        if let Some(id) = self.members[member].process.take() {
            self.stop(id, Exit::Leave);
        }
        self.start_member_with(member, seeds);
        self.must_agree()
    }
}

/// Returns the number of keys that count toward the quota afterward, although nobody can see them.
fn delete_forged_keys(node: &Node) -> Result<usize, Error> {
    let shared = node.shared();
    for entry in shared.list(FORGED_PREFIX)? {
        shared.delete(&entry.key)?;
    }
    Ok(node.stats().shared_keys - shared.list("")?.len())
}

//! Describes how a state was reached.

use std::fmt;
use std::fmt::{Display, Formatter, Write as _};

use grapevine_cluster::internals::{Content, Delta, Instant, Map, Progress};

use crate::model::exchange::{Answer, Fetched};
use crate::model::explore::{Explorer, Payload, State, Step};
use crate::model::holder::{Holder, write_of};
use crate::model::owner::Owner;

impl Explorer {
    /// Lists the steps to a state, and the violation there or in the next step.
    pub fn trace(
        &mut self,
        order: &[(State, u32)],
        place: usize,
        last: Option<Step>,
        problem: &str,
    ) -> String {
        let mut path = vec![place];
        while let Some(place) = path.last().copied().filter(|place| *place != 0) {
            path.push(order[place].1 as usize);
        }
        path.reverse();
        let mut text = format!("{}, {:?}:\n", self.scenario.name, self.scenario.rules.fault);
        // The explorer renumbers the holders of a state. In a trace, they keep their numbers.
        let mut state = order[0].0;
        for place in &path[1..] {
            let steps = self.successors(&state);
            let found = steps.into_iter().find_map(|(step, after)| {
                let after = after.ok()?;
                (self.canonical(after) == order[*place].0).then_some((step, after))
            });
            let (step, after) = found.unwrap();
            self.describe(&mut text, step, &state, &after);
            state = after;
        }
        let problem = if let Some(step) = last {
            // With these numbers, the first wrong step may differ from `last`.
            let wrong = self.successors(&state).into_iter().find(|(_, after)| after.is_err());
            let (step, problem) = wrong
                .map_or((step, problem.to_owned()), |(step, after)| (step, after.unwrap_err()));
            self.describe(&mut text, step, &state, &state);
            problem
        } else {
            self.invariants.clear();
            self.converging.clear();
            self.check(&state).err().unwrap_or_else(|| problem.to_owned())
        };
        let _ = writeln!(text, "  WRONG: {problem}");
        text
    }

    pub fn describe(&mut self, text: &mut String, step: Step, before: &State, after: &State) {
        let payload = |number: u32| match &*self.payloads.get(number) {
            Payload::Digest(digest) => {
                format!(
                    "g{} max_version {} gc_version {}",
                    digest.generation, digest.max_version, digest.gc_version
                )
            }
            Payload::Answer(answer) => answer.to_string(),
            Payload::Value(Fetched { generation, version, value, .. }) => {
                format!("write {}, the value of g{generation} version {version}", write_of(value))
            }
        };
        let name = |node: usize| {
            if node == 0 { "the owner".to_owned() } else { format!("holder {node}") }
        };
        let line = match step {
            Step::Op(op) => format!("the owner does {op:?}"),
            Step::Tick(at) => format!("the clock of holder {at} advances"),
            Step::Expire(at) => format!("holder {at} hides expired entries"),
            Step::Restart(at) => format!("holder {at} restarts"),
            Step::Hears { at, from } => {
                format!("{} receives the record of {}", name(at), name(from))
            }
            Step::SendsDigest { from, to } => {
                format!("{} sends a digest to {}", name(from), name(to))
            }
            Step::Exchange { asker, at, answer } => {
                format!("holder {asker} asks {} and receives {}", name(at), payload(answer))
            }
            Step::Asks { asker, at, answer } => {
                format!("holder {asker} asks {}; in transit: {}", name(at), payload(answer))
            }
            Step::OldExchange { digest, answer } => format!(
                "{} answers the old digest ({}) of {}, which receives {}",
                name(digest.to),
                payload(digest.payload),
                name(digest.from),
                payload(answer)
            ),
            Step::OldAsks { digest, answer } => format!(
                "{} answers the old digest ({}) of {}; in transit: {}",
                name(digest.to),
                payload(digest.payload),
                name(digest.from),
                payload(answer)
            ),
            Step::OldHears(digest) => {
                format!(
                    "{} receives the old digest ({}) of {}",
                    name(digest.to),
                    payload(digest.payload),
                    name(digest.from)
                )
            }
            Step::Arrives(message) => {
                format!(
                    "{} receives from {}: {}",
                    name(message.to),
                    name(message.from),
                    payload(message.payload)
                )
            }
        };
        let _ = writeln!(text, "- {line}");
        if before.owner != after.owner {
            let _ = writeln!(text, "    owner:    {}", self.owners.get(after.owner));
        }
        for at in 1..=self.scenario.holders {
            if before.holders[at - 1] != after.holders[at - 1] {
                let _ =
                    writeln!(text, "    holder {at}: {}", self.holders.get(after.holders[at - 1]));
            }
        }
    }
}

/// One line about a map, for traces.
fn line(progress: Progress, map: &Map, now: Instant) -> String {
    let mut line = format!(
        "g{} max_version {} gc_version {}",
        progress.generation, progress.max_version, progress.gc_version
    );
    for (key, entry) in map.iter().chain(map.awaited()) {
        let what = match &entry.content {
            Content::Value(value) if entry.readable(now).is_some() => {
                format!("write {}", write_of(value))
            }
            Content::Value(value) => format!("write {}, expired here", write_of(value)),
            Content::Awaited(_) => "missing".to_owned(),
            Content::Deleted => "deleted".to_owned(),
            Content::Expired => "expired".to_owned(),
        };
        let stale = if entry.stale { ", stale" } else { "" };
        line += &format!("  {key}:{} ({what}{stale})", entry.version);
    }
    line
}

impl Display for Owner {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&line(self.own.progress(), self.own.map(), self.now()))
    }
}

impl Display for Holder {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&line(self.replica.progress(), self.replica.map(), self.now()))
    }
}

impl Display for Answer {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Delta { generation, from, to, gc_version, owner_version, .. } = self.delta;
        write!(f, "g{generation} ({from}, {to}] of {owner_version}, gc_version {gc_version}, [")?;
        for entry in &self.entries {
            write!(f, " {}:{} {:?}", entry.key, entry.version, entry.content)?;
        }
        f.write_str(" ]")
    }
}

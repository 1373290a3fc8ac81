//! An application that follows one node as `watch` does, and checks what it reads.

use std::collections::{BTreeMap, BTreeSet};

use grapevine_cluster::internals::{Instant, Snapshot};
use grapevine_cluster::{Event, Key, MemberState, PeerAddr, Value};

#[derive(Default)]
pub struct Reader {
    /// The result of `find` at the last check. `None` before the first one.
    found: Option<BTreeMap<(PeerAddr, Key), Value>>,
    /// The latest generation and version of each key, and whether that was deleted or has expired.
    latest: BTreeMap<(PeerAddr, Key), (u64, u64, bool)>,
}

impl Reader {
    /// Each change of `find` needs an event, or `watch` would miss it. No old value may return.
    pub fn check(&mut self, events: &[(Instant, Event)], view: Snapshot) -> Option<String> {
        let mut problem = None;
        for (_, event) in events {
            let (peer, key, new) = match event {
                Event::Update { peer, key, generation, version, .. } => {
                    (peer, key, (*generation, *version, false))
                }
                Event::Delete { peer, key, generation, version, .. }
                | Event::Expire { peer, key, generation, version, .. } => {
                    (peer, key, (*generation, *version, true))
                }
                // A node remembers nothing of a forgotten member, so an older copy may come first.
                Event::PeerForgotten { peer, .. } => {
                    self.latest.retain(|(owner, _), _| owner != peer);
                    continue;
                }
                _ => continue,
            };
            let old = self.latest.insert((*peer, key.clone()), new);
            if !new.2 && old.is_some_and(|old| new < old) {
                problem = Some(format!("{key} of {peer} went back from {old:?} to {new:?}"));
            }
        }
        let alive = view.peers.into_values().filter(|peer| peer.info.state == MemberState::Alive);
        let found: BTreeMap<_, _> = alive
            .flat_map(|peer| peer.entries)
            .filter(|entry| entry.version > 0)
            .map(|entry| ((entry.peer, entry.key), entry.value))
            .collect();
        if let Some(before) = self.found.as_ref().filter(|before| **before != found) {
            let reported: BTreeSet<_> =
                events.iter().filter_map(|(_, event)| Some((event.peer()?, event.key()))).collect();
            for id @ (peer, key) in before.keys().chain(found.keys()) {
                let is_reported =
                    reported.contains(&(*peer, None)) || reported.contains(&(*peer, Some(key)));
                if before.get(id) != found.get(id) && !is_reported {
                    problem = Some(format!("{key} of {peer} changed without an event"));
                }
            }
        }
        self.found = Some(found);
        problem
    }
}

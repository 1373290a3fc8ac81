//! Detects the losses that leave no gap in a stream, because their sender is gone.
//!
//! A notice of lost messages names no topic, and doesn't say how many were lost on the way. Exact
//! counts would need state for every topic, and would still fail once the sender is gone.
//! Applications reload everything either way.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::departures::{RETENTION, is_refuted};
use crate::protocol::context::symptoms::Symptom;
use crate::protocol::layer::Maps;
use crate::protocol::wire::Departure;

/// How long to wait for a departed member's next message, or for word that it left gracefully.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The round trips to wait on top of that, because the messages may have to be fetched.
const ROUND_TRIPS: u32 = 4;
const RECHECK: Duration = Duration::from_secs(1);
const MAX_DOUBTS: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The revision of the departures that were last looked at.
    revision: u64,
    /// The departures that may have cost messages, by address and generation.
    doubts: BTreeMap<(PeerAddr, u64), Doubt>,
    next_recheck: Instant,
    /// When the last live peer failed.
    cut_off_since: Option<Instant>,
    /// When to look at the peers that have turned up after a long isolation.
    reunion_check: Option<Instant>,
}

#[derive(Debug)]
struct Doubt {
    departure: Departure,
    since: Instant,
    /// When the last of the member's messages arrived, or `since` if that is later.
    last_arrival: Instant,
}

impl Losses {
    /// Notes that a message has arrived. If its sender has departed, more may follow.
    pub(super) fn note_arrival(&mut self, now: Instant, sender: PeerAddr, generation: u64) {
        if let Some(doubt) = self.doubts.get_mut(&(sender, generation)) {
            doubt.last_arrival = now;
        }
    }

    /// Returns whether messages from after `listening_since` may have been lost. `has_all` tells
    /// whether this node has all the messages of a member that has left.
    pub(super) fn update(
        &mut self,
        maps: &mut Maps<'_>,
        listening_since: Instant,
        has_all: impl Fn(&Departure) -> bool,
    ) -> bool {
        let now = maps.now();
        let mut questions = self.add_doubts(maps, listening_since);
        let mut has_lost = self.has_ended_long_isolation(maps);
        if has_lost {
            log_loss(maps, format_args!("this node was cut off for more than {RETENTION:?}"));
        }
        if self.next_recheck <= now || self.doubts.len() > MAX_DOUBTS {
            self.next_recheck = now + RECHECK;
            self.doubts.retain(|_, Doubt { departure, .. }| {
                let is_complete = departure.has_left && has_all(departure);
                !is_complete && !is_refuted(maps.members(), departure)
            });
            if self.doubts.len() > MAX_DOUBTS {
                has_lost = true;
                log_loss(maps, format_args!("more than {MAX_DOUBTS} publishers are gone at once"));
            }
            let timeout = TIMEOUT + maps.rtt() * ROUND_TRIPS;
            let overdue = self.doubts.values().find(|doubt| {
                now - doubt.last_arrival >= timeout
                    && !maps.departures().has_offer_since(now - timeout, &doubt.departure)
            });
            if let Some(Doubt { departure, .. }) = overdue {
                has_lost = true;
                log_departure(maps, departure);
            }
            questions = self.doubts.values().map(|doubt| doubt.at(now)).collect();
        }
        if has_lost {
            // One notice covers them all.
            self.doubts.clear();
            return true;
        }
        // In a rollout, the news of a restart can overtake the news of the leave.
        questions.retain(|departure| !departure.has_left);
        maps.ask_about(questions);
        false
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let recheck = (!self.doubts.is_empty()).then_some(self.next_recheck);
        recheck.into_iter().chain(self.reunion_check).min()
    }

    /// Looks at the departures that have changed, and returns those that are in doubt.
    fn add_doubts(&mut self, maps: &Maps<'_>, listening_since: Instant) -> Vec<Departure> {
        let now = maps.now();
        let mut added = Vec::new();
        for departure in maps.departures().changed_since(now, self.revision) {
            let key = (departure.peer, departure.generation);
            let is_predecessor = departure.peer == maps.members().me();
            let is_old = is_predecessor || departure.age > now - listening_since;
            if is_old || !departure.has_published() {
                self.doubts.remove(&key);
            } else {
                self.doubts.insert(key, Doubt { departure, since: now, last_arrival: now });
                added.push(departure);
            }
        }
        self.revision = maps.departures().revision();
        added
    }

    /// After a long isolation, no member may be left who knows that this node was away. But if all
    /// peers have only just started, it is they who were away.
    fn has_ended_long_isolation(&mut self, maps: &Maps<'_>) -> bool {
        let now = maps.now();
        let members = maps.members();
        if members.alive().is_empty() {
            if !members.in_state(MemberState::Failed).is_empty() {
                self.cut_off_since.get_or_insert(now);
            }
        } else if self.cut_off_since.take().is_some_and(|since| now - since >= RETENTION) {
            self.reunion_check = Some(now + RECHECK);
        }
        let mut peers = members.alive().iter().filter_map(|peer| members.get(*peer));
        self.reunion_check.take_if(|due| *due <= now).is_some()
            && peers.any(|peer| !maps.is_recent(peer.generation(), RETENTION))
    }
}

pub(super) fn log_loss(maps: &mut Maps<'_>, cause: fmt::Arguments<'_>) {
    maps.log(Symptom::MessageLoss, format_args!("subscribers may have missed messages: {cause}"));
}

fn log_departure(maps: &mut Maps<'_>, departure: &Departure) {
    if departure.is_unknown() {
        let cause = "members were out of touch, and a publisher may have gone unnoticed";
        return log_loss(maps, format_args!("{cause}"));
    }
    let name = maps.members().label(departure.peer);
    let fate = if departure.has_left { "left" } else { "failed or restarted" };
    log_loss(maps, format_args!("the publisher {name} has {fate}"));
}

impl Doubt {
    fn at(&self, now: Instant) -> Departure {
        Departure { age: self.departure.age + (now - self.since), ..self.departure }
    }
}

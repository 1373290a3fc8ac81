//! Tells whether peers are still taking over the data of a node that is leaving.
//!
//! A leave without an explicit timeout waits for as long as they are, because no fixed time suits
//! both a slow link and a dead one.
//!
//! A *step* is a sign that a peer has received something that it lacked: an ack for data that this
//! node had when it began to leave, or a request for its data that differs from the earlier ones.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use siphasher::sip::SipHasher13;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::path::Sender;
use crate::protocol::state::{Map, Table};
use crate::protocol::wire::Message;

/// How long the first step may take if the network works at all. The round-trip estimate is no
/// guide here, because it may date from before the link's queue filled up.
const FIRST_STEP: Duration = Duration::from_secs(5);
/// How many round trips may pass between two steps, on top of the pause below.
const ROUND_TRIPS: u32 = 4;
/// A handover may pause for as long as it has been making progress, within these bounds. A long
/// one suggests a slow link, where queues and backoffs last for seconds.
const SHORTEST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);
/// Steps stop counting after this time, plus the time to send the node's data at [`MIN_RATE`].
/// Otherwise a peer that keeps coming up with new requests could hold the node forever.
const BASE_TIME: Duration = Duration::from_secs(30);
/// In bytes per second, which is about one datagram per round trip on the longest links.
const MIN_RATE: u64 = 1_000;
/// How many requests are remembered to recognize repeats.
const REMEMBERED: usize = 1_024;

/// The progress of this node's handover and leave.
#[derive(Debug)]
pub(crate) struct LeaveProgress {
    began: Instant,
    ends: Instant,
    /// The table's number of changes at the beginning.
    changes: u64,
    /// When the next step is due, not counting the round trips.
    next_step: Instant,
    /// The hashes of the latest requests.
    requests: VecDeque<u64>,
}

impl LeaveProgress {
    pub(crate) fn new(now: Instant, table: &Table, own_map: &Map) -> LeaveProgress {
        let bytes = (table.size().bytes + own_map.bytes()) as u64;
        LeaveProgress {
            began: now,
            ends: now + BASE_TIME + Duration::from_secs(bytes / MIN_RATE),
            changes: table.changes(),
            next_step: now,
            requests: VecDeque::new(),
        }
    }

    /// Whether it is worth waiting for the peers any longer.
    pub(crate) fn continues(&self, now: Instant, rtt: Duration) -> bool {
        now < self.next_step + rtt * ROUND_TRIPS
    }

    /// Gives the peers time to answer something new, such as the announcement of the leave.
    pub(crate) fn await_answer(&mut self, now: Instant) {
        self.next_step = self.next_step.max(now);
    }

    /// Whether a shared key is as it was at the beginning. Other members' later writes don't count.
    pub(crate) fn covers(&self, table: &Table, key: &str) -> bool {
        table.rows().get(key).is_some_and(|row| row.change <= self.changes)
    }

    /// The sum for a heartbeat. A writer takes a match for a receipt, so there must be none once
    /// the table has changes that the handover doesn't cover.
    pub(crate) fn table_sum(&self, table: &Table) -> u64 {
        table.sum() ^ u64::from(table.changes() > self.changes)
    }

    pub(crate) fn step(&mut self, now: Instant) {
        if now < self.ends {
            let pause = (now - self.began).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            self.next_step = self.next_step.max(now + pause);
        }
    }

    /// Notes that the network works, and counts a step if the message is a new request for shared
    /// keys or for the map of `me`.
    pub(crate) fn handle_message(
        &mut self,
        now: Instant,
        me: PeerAddr,
        sender: &Sender,
        message: &Message<'_>,
    ) {
        self.next_step = self.next_step.max(self.began + FIRST_STEP);
        let mut hasher = SipHasher13::new();
        sender.peer.hash(&mut hasher);
        match message {
            Message::Pull(pull) => pull.query.hash(&mut hasher),
            Message::Fetch(fetch) if fetch.owner == me => {
                (fetch.key, fetch.value, fetch.ranges).hash(&mut hasher);
            }
            Message::Digest(message) => {
                let mut digests = message.digests(sender.generation).flatten();
                let Some(own) = digests.find(|digest| digest.owner == me) else { return };
                own.progress.hash(&mut hasher);
            }
            _ => return,
        }
        self.handle_request(now, hasher.finish());
    }

    fn handle_request(&mut self, now: Instant, request: u64) {
        if self.requests.contains(&request) {
            return;
        }
        self.requests.truncate(REMEMBERED - 1);
        self.requests.push_front(request);
        self.step(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many seconds a peer holds up the leave if it sends a request every second.
    fn held_up_by(request: impl Fn(u64) -> u64) -> u64 {
        let mut leave_progress =
            LeaveProgress::new(Instant::ZERO, &Table::default(), &Map::default());
        let gives_up = |&second: &u64| {
            let now = Instant::ZERO + Duration::from_secs(second);
            leave_progress.handle_request(now, request(second));
            !leave_progress.continues(now, Duration::ZERO)
        };
        (0..1_000).find(gives_up).unwrap()
    }

    #[test]
    fn repeated_requests_are_no_progress() {
        assert_eq!(held_up_by(|_| 7), 2);
        assert_eq!(held_up_by(|second| second % 2), 3);
    }

    #[test]
    fn endless_new_requests_do_not_hold_a_node_forever() {
        assert_eq!(held_up_by(|second| second), 44);
    }
}

//! Rumors: a change is sent to a few members at a time, in waves, until several receivers in a row
//! knew it already.
//!
//! This is rumor mongering with feedback and a counter (Demers et al., "Epidemic Algorithms for
//! Replicated Database Maintenance", 1987, section 1.4).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::instant::Instant;
use crate::peer::Peer;

/// The most members whose changes are under way. The comparison of fingerprints finds the others.
const MAX_RUMORS: usize = 512;
/// A rumor ends when this many receivers in a row knew it.
const KNOWN_ENOUGH: u8 = 4;
/// A rumor ends after this many waves, even without confirmations.
const MAX_WAVES: u8 = 12;
/// The pause after the first wave. It doubles with each further one, up to `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a late wave is this many times its delay, because the machine is busy.
const BUSY_FACTOR: u32 = 40;
/// The longest pause on a busy machine.
const MAX_BUSY_PAUSE: Duration = Duration::from_secs(2);
/// The number of waves whose confirmations are still expected.
const PENDING_WAVES: usize = 16;

/// A change of a member that others may not know yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rumor {
    /// The member that changed.
    pub owner: Peer,
    /// The version of its map that receivers have, if they knew all before this change.
    pub from: u64,
    /// The highest version that a receiver has confirmed since the last change.
    confirmed: u64,
    /// The first wave with this change.
    first_wave: u64,
    /// The number of receivers in a row that knew the change.
    known: u8,
    /// The number of waves with this rumor.
    waves: u8,
}

/// A datagram with rumors that is not confirmed yet.
#[derive(Clone, Debug)]
struct Pending {
    id: u32,
    wave: u64,
    sent: Instant,
    /// The members in the order of their records, with the versions that their maps had.
    /// Not a slice, so that all blocks have one size; see "Memory" in docs/DECISIONS.md.
    owners: Arc<Vec<(Peer, u64)>>,
}

/// The rumors that a node spreads.
#[derive(Clone, Debug, Default)]
pub struct Rumors {
    rumors: Vec<Rumor>,
    pending: VecDeque<Pending>,
    /// The pause after the next wave. It doubles with each wave until there is a new change.
    pause: Duration,
    /// The shortest time between two waves.
    distance: Duration,
    last_wave: Option<Instant>,
    next_wave: Option<Instant>,
    waves: u64,
}

impl Rumors {
    /// Starts a rumor about a member, whose map was at version `from` before the change.
    pub fn add(&mut self, now: Instant, owner: Peer, from: u64) {
        let first_wave = self.waves;
        let fresh = Rumor { owner, from, confirmed: 0, first_wave, known: 0, waves: 0 };
        match self.rumors.iter().position(|rumor| rumor.owner == owner) {
            // Leave out the entries that a receiver has confirmed, because it spreads them itself.
            // Otherwise a node that writes all the time would send only old entries.
            Some(index) => {
                let known = self.rumors[index];
                let renewed = Rumor { from: known.from.max(known.confirmed).min(from), ..fresh };
                if known.waves == 0 {
                    self.rumors[index] = renewed;
                } else {
                    // It queues up again. Members that write all the time would otherwise be in
                    // each wave, and leave no room for the others.
                    self.rumors.remove(index);
                    self.rumors.push(renewed);
                }
            }
            None => {
                if self.rumors.len() == MAX_RUMORS {
                    // Drop the one that was sent most often, and the oldest of several.
                    let most_sent = self.rumors.iter().enumerate().rev();
                    let most_sent = most_sent.max_by_key(|(_, rumor)| rumor.waves);
                    self.rumors.remove(most_sent.map_or(0, |(index, _)| index));
                }
                self.rumors.push(fresh);
            }
        }
        self.pause = MIN_PAUSE;
        let earliest = self.last_wave.map_or(now, |last| now.max(last + self.distance));
        self.next_wave = Some(self.next_wave.map_or(earliest, |next| next.min(earliest)));
    }

    /// When the next wave is due.
    pub fn next_wave(&self) -> Option<Instant> {
        self.next_wave
    }

    /// The rumors, those in the fewest waves first.
    pub fn least_sent(&self) -> Vec<Rumor> {
        // Unlike clones, these vectors have only a few sizes.
        let mut rumors = Vec::with_capacity(self.rumors.capacity());
        rumors.extend_from_slice(&self.rumors);
        rumors.sort_by_key(|rumor| rumor.waves);
        rumors
    }

    /// The version that the rumor about a member builds on. `None` without a rumor.
    pub fn base_version(&self, owner: Peer) -> Option<u64> {
        self.rumors.iter().find(|rumor| rumor.owner == owner).map(|rumor| rumor.from)
    }

    /// The number of waves so far.
    pub fn waves(&self) -> u64 {
        self.waves
    }

    /// Notes that a wave about these members was sent, in rumors with the given ids. Each member
    /// has the version that its map has reached.
    pub fn sent(&mut self, now: Instant, ids: &[u32], owners: Vec<(Peer, u64)>) {
        let is_in_wave = |rumor: &&mut Rumor| owners.iter().any(|(peer, _)| *peer == rumor.owner);
        self.rumors.iter_mut().filter(is_in_wave).for_each(|rumor| rumor.waves += 1);
        let owners = Arc::new(owners);
        for id in ids {
            if self.pending.len() >= PENDING_WAVES * ids.len().max(4) {
                self.pending.pop_front();
            }
            let (wave, owners) = (self.waves, owners.clone());
            self.pending.push_back(Pending { id: *id, wave, sent: now, owners });
        }
        self.waves += 1;
        self.retain(|rumor| rumor.waves < MAX_WAVES);
        self.postpone(now);
    }

    /// Schedules the next wave after the usual pause.
    pub fn postpone(&mut self, now: Instant) {
        let late = self.next_wave.map_or(Duration::ZERO, |due| now - due);
        self.distance =
            (late * BUSY_FACTOR).max(self.distance / 2).clamp(MIN_PAUSE, MAX_BUSY_PAUSE);
        self.last_wave = Some(now);
        self.next_wave = (!self.rumors.is_empty()).then_some(now + self.pause.max(self.distance));
        self.pause = (self.pause * 2).min(MAX_PAUSE);
    }

    /// Drops all rumors. Confirmations that are still expected measure round trips only.
    pub fn clear(&mut self) {
        self.rumors = Vec::new();
        self.next_wave = None;
        let none = Arc::new(Vec::new());
        self.pending.iter_mut().for_each(|pending| pending.owners = none.clone());
    }

    /// Notes that a receiver confirmed the rumor with this id. Bit n of `new_records` is set if the
    /// change of member n was new to it. Returns the time since the rumor was sent. `None` if no
    /// confirmation is pending.
    pub fn confirmed(&mut self, now: Instant, id: u32, new_records: u64) -> Option<Duration> {
        let index = self.pending.iter().position(|pending| pending.id == id)?;
        let Pending { wave, sent, owners, .. } = self.pending.remove(index)?;
        for (n, (owner, version)) in owners.iter().enumerate() {
            let Some(rumor) = self.rumors.iter_mut().find(|rumor| rumor.owner == *owner) else {
                continue;
            };
            let is_new = new_records.checked_shr(n as u32).is_some_and(|bits| bits & 1 == 1);
            // An earlier wave did not have the last change.
            rumor.known = match is_new {
                true => 0,
                false => rumor.known + u8::from(wave >= rumor.first_wave),
            };
            rumor.confirmed = rumor.confirmed.max(*version);
        }
        self.retain(|rumor| rumor.known < KNOWN_ENOUGH);
        Some(now - sent)
    }

    /// Drops rumors, for example about members that were removed.
    pub fn retain(&mut self, is_kept: impl Fn(&Rumor) -> bool) {
        self.rumors.retain(is_kept);
        if self.rumors.is_empty() {
            self.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(port: u16) -> Peer {
        Peer::from(std::net::SocketAddr::from(([127, 0, 0, 1], port)))
    }

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn first_wave_is_sent_at_once_and_the_pauses_grow() {
        let mut rumors = Rumors::default();
        assert_eq!(rumors.next_wave(), None);
        rumors.add(at(500), peer(1), 1);
        let mut waves = Vec::new();
        while let Some(now) = rumors.next_wave() {
            waves.push((now - at(500)).as_millis());
            rumors.sent(now, &[1, 2, 3], vec![(peer(1), 1)]);
        }
        assert_eq!(waves, [0, 10, 30, 70, 150, 250, 350, 450, 550, 650, 750, 850]);
    }

    #[test]
    fn waves_keep_a_distance_at_any_rate_of_changes() {
        let mut rumors = Rumors::default();
        let mut waves = 0;
        for millis in 0..1_000 {
            rumors.add(at(millis), peer(1), millis);
            if rumors.next_wave().unwrap() <= at(millis) {
                rumors.sent(at(millis), &[millis as u32], vec![(peer(1), 1)]);
                waves += 1;
            }
        }
        assert_eq!(waves, 100);
    }

    /// Many nodes that start together on one machine would otherwise leave each other no CPU time.
    #[test]
    fn busy_machine_spreads_fewer_and_larger_waves() {
        let mut rumors = Rumors::default();
        rumors.add(at(0), peer(1), 1);
        rumors.sent(at(5), &[1], vec![(peer(1), 1)]);
        assert_eq!(rumors.next_wave(), Some(at(205)), "it was 5 ms late");
        rumors.add(at(100), peer(2), 1);
        assert_eq!(rumors.next_wave(), Some(at(205)));
        rumors.sent(at(205), &[2], vec![(peer(1), 1)]);
        assert_eq!(rumors.next_wave(), Some(at(305)), "the pauses shrink again");
    }

    #[test]
    fn rumor_ends_when_enough_receivers_in_a_row_knew_it() {
        let mut rumors = Rumors::default();
        rumors.add(at(0), peer(1), 1);
        rumors.add(at(0), peer(2), 1);
        rumors.sent(at(0), &[1, 2, 3, 4, 5], vec![(peer(1), 1), (peer(2), 1)]);
        // The first receiver did not know the change of the second member.
        assert_eq!(rumors.confirmed(at(7), 1, 0b10), Some(Duration::from_millis(7)));
        assert_eq!(rumors.confirmed(at(7), 1, 0), None, "each receiver is counted once");
        assert!((2..=4).all(|id| rumors.confirmed(at(7), id, 0).is_some()));
        assert_eq!(
            rumors.least_sent().iter().map(|rumor| rumor.owner).collect::<Vec<_>>(),
            [peer(2)]
        );
        assert!(rumors.confirmed(at(7), 5, 0).is_some());
        assert_eq!((rumors.next_wave(), rumors.least_sent().len()), (None, 0));
        assert_eq!(rumors.confirmed(at(7), 99, 0), None);
    }

    #[test]
    fn number_of_rumors_is_bounded() {
        let mut rumors = Rumors::default();
        (1..5_000).for_each(|port| rumors.add(at(0), peer(port), 1));
        assert_eq!(rumors.least_sent().len(), MAX_RUMORS);
        assert!(rumors.least_sent().iter().any(|rumor| rumor.owner == peer(4_999)));
    }

    #[test]
    fn confirmed_changes_are_not_repeated_with_the_next_one() {
        let mut rumors = Rumors::default();
        rumors.add(at(0), peer(1), 4);
        rumors.sent(at(0), &[1], vec![(peer(1), 5)]);
        rumors.add(at(1), peer(1), 5);
        assert_eq!(rumors.base_version(peer(1)), Some(4), "nobody has confirmed it yet");
        assert!(rumors.confirmed(at(2), 1, 1).is_some());
        rumors.add(at(3), peer(1), 6);
        assert_eq!(rumors.base_version(peer(1)), Some(5));
    }

    #[test]
    fn acks_of_earlier_waves_do_not_end_a_new_rumor() {
        let mut rumors = Rumors::default();
        rumors.add(at(0), peer(1), 4);
        rumors.sent(at(0), &[1, 2, 3, 4], vec![(peer(1), 5)]);
        rumors.add(at(1), peer(1), 5);
        (1..=4).for_each(|id| assert!(rumors.confirmed(at(2), id, 0).is_some()));
        assert!(rumors.next_wave().is_some());
    }
}

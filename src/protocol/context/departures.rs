//! Remembers how members ended, so that subscribers can tell whether messages were lost with them.
//!
//! Messages live in their sender's map. A restart replaces that map, and nobody fetches the map of
//! a member that came and went unnoticed. Only the members that were present know what it held, so
//! every node keeps track, whether or not it uses topics. A departure causes traffic only if the
//! member is known to have published.
//!
//! On its own, a subscriber would have to guess whether a job came and went during a brief outage,
//! or whether a restarted member left first. It would either lose messages silently, or report
//! losses in every rollout.

use std::collections::VecDeque;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::clock::Limiter;
use crate::protocol::state::{Map, Members, Peer, TRANSIENT_TTL};
use crate::protocol::wire::Departure;
use crate::value::{COUNT_KEY, MESSAGE_PREFIX};

/// The TTL of a message. Receivers work out ages from this and [`COUNT_TTL`], so both are part of
/// the protocol rather than settings.
pub(crate) const RETENTION: Duration = TRANSIENT_TTL;
/// The TTL of [`COUNT_KEY`], which is as long as the longest grace period.
pub(crate) const COUNT_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

const MAX_DEPARTURES: usize = 1_024;
/// The shortest time between two rounds of gossip about departures.
const ROUND: Duration = Duration::from_secs(1);
/// The number of rounds that are left to reach a member that was away for [`RETENTION`].
const SPARE_ROUNDS: u32 = 60;
/// Nodes that report an unknown departure within this many milliseconds usually give it the same
/// identity, so subscribers are told only once.
const UNKNOWN_PERIOD_MS: u64 = 10_000;

/// The latest departures that this node has seen or heard of.
#[derive(Debug)]
pub(crate) struct Departures {
    /// In the order of their last change.
    kept: VecDeque<KnownDeparture>,
    revision: u64,
    /// The age up to which a publisher's departure is passed on.
    spread_for: Duration,
    /// When this node last learned of a publisher's departure.
    last_of_publisher: Option<Instant>,
    /// Whether some member may have missed a departure that is no longer passed on.
    has_gap: bool,
    rounds: Limiter,
}

#[derive(Debug)]
struct KnownDeparture {
    /// Its age refers to the time of the last change.
    departure: Departure,
    changed: Instant,
    /// When it last changed, or a peer offered one of the member's large messages.
    offered: Instant,
    revision: u64,
}

impl Departures {
    pub(crate) fn new(interval: Duration) -> Self {
        Departures {
            kept: VecDeque::new(),
            revision: 0,
            spread_for: RETENTION + interval.max(ROUND) * SPARE_ROUNDS,
            last_of_publisher: None,
            has_gap: false,
            rounds: Limiter::default(),
        }
    }

    /// Counts the changes.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn changed_since(&self, now: Instant, revision: u64) -> Vec<Departure> {
        let changed = self.kept.iter().rev().take_while(|kept| kept.revision > revision);
        changed.map(|kept| kept.at(now)).collect()
    }

    /// Notes that a peer is about to enter `state`.
    pub(crate) fn changing(
        &mut self,
        now: Instant,
        peer: PeerAddr,
        member: &Peer,
        state: MemberState,
    ) {
        match (member.state(), state) {
            (old, new) if old == new => {}
            (_, MemberState::Alive) => self.returning(now, peer, member),
            (_, MemberState::Left) | (MemberState::Alive, _) => {
                self.merge(now, describe(now, peer, member, state));
            }
            (MemberState::Failed, MemberState::Forgotten) => self.giving_up(now, peer, member),
            _ => {}
        }
    }

    /// Notes that a later generation is about to replace a peer.
    pub(crate) fn restarting(&mut self, now: Instant, peer: PeerAddr, member: &Peer) {
        if [member.state(), member.status().state()].contains(&MemberState::Failed) {
            self.giving_up(now, peer, member);
        } else if member.state() == MemberState::Alive {
            self.renew(now, member, describe(now, peer, member, MemberState::Failed));
        }
    }

    /// Notes that more of a peer's map has arrived, which can happen after its departure.
    pub(crate) fn on_map_changed(&mut self, now: Instant, peer: PeerAddr, member: &Peer) {
        if member.state() != MemberState::Alive {
            self.merge(now, describe(now, peer, member, member.state()));
        }
    }

    /// Notes that a peer has one of a departed member's large messages, which this node lacks.
    pub(crate) fn note_offer(&mut self, now: Instant, peer: PeerAddr, generation: u64) {
        if let Some(index) = self.position(peer, generation) {
            self.kept[index].offered = now;
        }
    }

    /// Whether that has happened after `time`.
    pub(crate) fn has_offer_since(&self, time: Instant, departure: &Departure) -> bool {
        let index = self.position(departure.peer, departure.generation);
        index.is_some_and(|index| self.kept[index].offered > time)
    }

    /// Takes in what a peer says about a departure. Returns a correction if this node knows more.
    pub(crate) fn hear(&mut self, now: Instant, theirs: Departure) -> Option<Departure> {
        if self.position(theirs.peer, theirs.generation).is_none() && !self.is_news(&theirs) {
            return None;
        }
        let merged = self.merge(now, theirs);
        adds_to(&merged, &theirs).then_some(merged)
    }

    /// Drops old departures, and returns the ones to pass on in this interval.
    pub(crate) fn handle_interval(&mut self, now: Instant, wall_clock: u64) -> Vec<Departure> {
        // A publisher's departure stays until its room is needed, or a replay would be news again.
        self.kept.retain(|kept| {
            kept.departure.has_published() || now - kept.changed <= self.spread_for * 2
        });
        if self.kept.is_empty() {
            self.kept.shrink_to_fit();
        }
        if self.has_gap {
            self.merge(now, unknown(wall_clock));
            self.has_gap = false;
        }
        if !self.rounds.allows(now, ROUND, 2) {
            return Vec::new();
        }
        self.kept.iter().map(|kept| kept.at(now)).filter(|it| self.is_news(it)).collect()
    }

    /// Notes that the rest of a failed member's map will never arrive. A publisher may have kept
    /// publishing, so it is assumed to have got further. That makes it news to everyone, including
    /// the members that joined after the failure and never knew it.
    fn giving_up(&mut self, now: Instant, peer: PeerAddr, member: &Peer) {
        let mut departure = describe(now, peer, member, MemberState::Failed);
        if departure.has_published() {
            departure.version = departure.version.saturating_add(1);
        }
        self.renew(now, member, departure);
    }

    /// Records a failure as recent, even if it has been reported before.
    fn renew(&mut self, now: Instant, member: &Peer, mut departure: Departure) {
        if let Some(earlier) = self.take_failure(departure.peer, member) {
            departure.version = departure.version.max(earlier.version);
        }
        self.merge(now, departure);
    }

    fn returning(&mut self, now: Instant, peer: PeerAddr, member: &Peer) {
        self.take_failure(peer, member);
        let Some(last) = self.last_of_publisher else { return };
        let was_away_long = now - member.since() >= RETENTION;
        let may_have_missed_one = was_away_long && member.since() < last + self.spread_for;
        self.has_gap |= may_have_missed_one || member.state() == MemberState::Forgotten;
    }

    fn take_failure(&mut self, peer: PeerAddr, member: &Peer) -> Option<Departure> {
        let index = self.position(peer, member.generation())?;
        if self.kept[index].departure.has_left {
            return None;
        }
        self.kept.remove(index).map(|kept| kept.departure)
    }

    /// Keeps a departure unless a better report of it is known, and returns the one that is kept.
    fn merge(&mut self, now: Instant, departure: Departure) -> Departure {
        if let Some(index) = self.position(departure.peer, departure.generation) {
            let known = self.kept[index].at(now);
            if !adds_to(&departure, &known) {
                return known;
            }
            self.kept.remove(index);
        } else if self.kept.len() >= MAX_DEPARTURES {
            let dispensable = self.kept.iter().position(|kept| !self.is_news(&kept.at(now)));
            self.has_gap |= dispensable.is_none();
            self.kept.remove(dispensable.unwrap_or(0));
        }
        if departure.has_published() {
            self.last_of_publisher = Some(now);
        }
        self.revision += 1;
        self.kept.push_back(KnownDeparture {
            departure,
            changed: now,
            offered: now,
            revision: self.revision,
        });
        departure
    }

    fn position(&self, peer: PeerAddr, generation: u64) -> Option<usize> {
        let mut departures = self.kept.iter().map(|kept| &kept.departure);
        departures.position(|it| it.generation == generation && it.peer == peer)
    }

    fn is_news(&self, departure: &Departure) -> bool {
        departure.has_published() && departure.age < self.spread_for
    }
}

impl Departure {
    /// Whether its reporter has seen any sign of a message.
    pub(crate) fn has_published(&self) -> bool {
        self.version > 0
    }

    /// Whether it only [stands in](unknown) for other departures.
    pub(crate) fn is_unknown(&self) -> bool {
        self.peer == PeerAddr::LOWEST
    }
}

impl KnownDeparture {
    fn at(&self, now: Instant) -> Departure {
        let age = self.departure.age.saturating_add(now - self.changed);
        Departure { age, ..self.departure }
    }
}

/// Describes this node's own leave.
pub(crate) fn own_leave(now: Instant, members: &Members) -> Departure {
    let own = members.own();
    describe_map(now, members.me(), own.progress().generation, own.map(), MemberState::Left)
}

/// Whether a member that is said to have failed is alive, as far as this node knows.
pub(crate) fn is_refuted(members: &Members, departure: &Departure) -> bool {
    let Departure { peer, generation, has_left, .. } = *departure;
    let is_current = members.record(peer).is_some_and(|it| it.progress.generation == generation);
    let is_alive = peer == members.me() || members.is_alive(peer);
    !has_left && is_current && is_alive
}

/// Reports are never mixed, because the age of a failure would make the last message of a member
/// that has left look recent.
fn adds_to(new: &Departure, known: &Departure) -> bool {
    (new.version, new.has_left) > (known.version, known.has_left)
}

fn describe(now: Instant, peer: PeerAddr, member: &Peer, state: MemberState) -> Departure {
    describe_map(now, peer, member.generation(), member.map(), state)
}

fn describe_map(
    now: Instant,
    peer: PeerAddr,
    generation: u64,
    map: &Map,
    state: MemberState,
) -> Departure {
    let has_left = state == MemberState::Left;
    // Entries with version 0 are left over from an earlier generation.
    let count = map.get(COUNT_KEY).filter(|entry| entry.version > 0 && entry.deadline > Some(now));
    let version = match count {
        Some(entry) => entry.version,
        // The count follows the messages, so it may not have arrived.
        None => {
            let messages = map.readable(MESSAGE_PREFIX, now);
            messages.map(|(_, entry, _)| entry.version).max().unwrap_or(0)
        }
    };
    let age = match count.and_then(|entry| entry.ttl(now)) {
        Some(ttl) if has_left => COUNT_TTL.saturating_sub(ttl),
        _ => Duration::ZERO,
    };
    Departure { peer, generation, has_left, version, age }
}

/// Stands in for departures that can't be passed on any more. It looks like the crash of a
/// publisher that nobody knew.
fn unknown(wall_clock: u64) -> Departure {
    Departure {
        peer: PeerAddr::LOWEST,
        generation: wall_clock / UNKNOWN_PERIOD_MS,
        has_left: false,
        version: 1,
        age: Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leave_keeps_its_age_in_any_order_of_reports() {
        let presumed_crash = Departure { version: 57, ..unknown(0) };
        let incomplete = Departure { has_left: true, ..unknown(0) };
        let complete = Departure { has_left: true, age: ROUND * 6, ..presumed_crash };
        let mut reports = [presumed_crash, incomplete, complete];
        for _ in 0..reports.len() {
            let mut departures = Departures::new(ROUND);
            for report in reports {
                departures.hear(Instant::ZERO, report);
            }
            assert_eq!(departures.changed_since(Instant::ZERO, 0), [complete]);
            reports.rotate_left(1);
        }
    }

    #[test]
    fn overflow_is_reported_as_an_unknown_departure() {
        let mut departures = Departures::new(ROUND);
        for generation in 1..2_000 {
            departures.hear(Instant::ZERO, Departure { generation, has_left: true, ..unknown(0) });
        }
        let news = departures.handle_interval(Instant::ZERO, 0);
        assert_eq!(news.len(), MAX_DEPARTURES);
        assert!(news.contains(&unknown(0)));
    }
}

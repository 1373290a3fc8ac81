//! Checks the states of members against the events, and the events against the truth.

use std::collections::BTreeMap;
use std::time::Duration;

use grapevine_cluster::internals::{Instant, Status};
use grapevine_cluster::{Event, MemberState, PeerAddr};

use crate::checker::view::{Seen, View};
use crate::checker::{Broken, Rule, Truth, ensure};

/// The shortest silence before a failure, in intervals. Timeouts take at least two, of which a
/// short pause may hide a part.
const MIN_SILENCE_INTERVALS: f64 = 1.3;

/// The states of peers that one process has reported so far.
#[derive(Default)]
pub(super) struct MemberLog {
    peers: BTreeMap<PeerAddr, Known>,
    /// The last step, on the clock of the process.
    last: Option<Instant>,
    /// The total time without pauses.
    awake: Duration,
}

/// A peer according to the events, also after it was forgotten.
#[derive(Clone, Copy, Debug)]
struct Known {
    generation: u64,
    status: Status,
    /// `None` when it is forgotten.
    state: Option<MemberState>,
    /// The value of [`MemberLog::awake`] at the last heartbeat.
    heard: Duration,
    highest_alive: u64,
    /// Whether it was alive when this generation began, and hasn't been reported alive again.
    is_restarting: bool,
}

impl MemberLog {
    pub(super) fn check(&mut self, view: &View, truth: &Truth) -> Result<(), Broken> {
        self.measure_silence(view);
        for event in &view.events {
            match event {
                Event::PeerForgotten { peer, .. } if *peer == view.me => {}
                Event::NewPeer { peer, generation, .. } => {
                    self.new_peer(view, *peer, *generation, truth)?;
                }
                Event::PeerAlive { peer, generation, .. }
                | Event::PeerFailed { peer, generation, .. }
                | Event::PeerLeft { peer, generation, .. }
                | Event::PeerForgotten { peer, generation, .. } => {
                    self.change(view, event, *peer, *generation, truth)?;
                }
                _ => {}
            }
        }
        for seen in &view.members {
            self.compare(view, seen)?;
            if !truth.among_liars {
                has_the_owners_incarnation(seen, truth)?;
            }
        }
        for peer in &view.gone {
            // The node dropped the record. The peer may return with the same generation.
            if let Some(known) = self.peers.get_mut(peer) {
                known.status = Status::ALIVE;
                known.generation = 0;
            }
        }
        let expected = self.peers.values().filter(|known| known.state.is_some()).count();
        ensure(expected == view.listed, Rule::EventsMatchTheState, || {
            format!("events reported {expected} peers, but it lists {}", view.listed)
        })
    }

    /// Adds up the time in which the process was not paused. More than two intervals between two
    /// steps count as a pause.
    fn measure_silence(&mut self, view: &View) {
        let passed = self.last.map_or(Duration::ZERO, |last| view.local - last);
        if passed <= view.interval * 2 {
            self.awake += passed;
        }
        self.last = Some(view.local);
        for seen in &view.members {
            if let (Some(known), Some(silence)) = (self.peers.get_mut(&seen.peer), seen.silence) {
                known.heard = self.awake.saturating_sub(silence);
            }
        }
    }

    /// Checks an event about a change of a known peer.
    fn change(
        &mut self,
        view: &View,
        event: &Event,
        peer: PeerAddr,
        generation: u64,
        truth: &Truth,
    ) -> Result<(), Broken> {
        use MemberState::{Alive, Failed, Joining, Left};
        ensure(peer != view.me, Rule::NoNodeIsItsOwnPeer, || {
            format!("it reported itself: {event:?}")
        })?;
        let known = self.peers.get_mut(&peer).ok_or_else(|| {
            (Rule::EventsMatchTheState, format!("an event about an unknown peer: {event:?}"))
        })?;
        let before = *known;
        // Another member has taken the address, so the events end the name of an earlier run.
        let is_replaced = generation <= known.generation
            && matches!(event, Event::PeerFailed { phi: None, .. } | Event::PeerForgotten { .. });
        let (from, to): (&[Option<MemberState>], Option<MemberState>) = match event {
            Event::PeerAlive { .. } if known.is_restarting => (&[Some(Alive)], Some(Alive)),
            Event::PeerAlive { .. } => (&[Some(Joining), Some(Failed), Some(Left)], Some(Alive)),
            // The node may have missed that a false report of leaving was refuted.
            Event::PeerFailed { phi: None, .. } => {
                (&[Some(Joining), Some(Alive), Some(Left)], Some(Failed))
            }
            Event::PeerFailed { .. } => (&[Some(Joining), Some(Alive)], Some(Failed)),
            Event::PeerLeft { .. } => (&[Some(Joining), Some(Alive), Some(Failed)], Some(Left)),
            _ => (&[Some(Joining), Some(Alive), Some(Failed), Some(Left)], None),
        };
        ensure(
            (known.generation == generation || is_replaced) && from.contains(&known.state),
            Rule::EventsMatchTheState,
            || format!("{event:?}, but {before:?}"),
        )?;
        known.state = to;
        known.is_restarting = false;
        if to == Some(Alive) {
            ensure(
                generation >= known.highest_alive || truth.among_liars,
                Rule::OldRunsDoNotReturn,
                || format!("{event:?}, after {before:?}"),
            )?;
            known.highest_alive = generation;
            // A joining peer may be reported long after its last heartbeat, when it gets its name.
            if matches!(before.state, Some(Failed | Left)) {
                known.heard = self.awake;
            }
        }
        if let Event::PeerFailed { phi: Some(_), .. } = event {
            let silence = self.awake.saturating_sub(before.heard);
            ensure(
                silence >= view.interval.mul_f64(MIN_SILENCE_INTERVALS),
                Rule::PausesCauseNoFailures,
                || format!("{event:?} after only {silence:?} of silence, without its own pauses"),
            )?;
        }
        let has_left = || truth.history.run(peer, generation).is_some_and(|run| run.left);
        ensure(
            to != Some(Left) || truth.among_liars || has_left(),
            Rule::OnlyTheOwnerWrites,
            || format!("{event:?}, but it did not leave"),
        )
    }

    fn new_peer(
        &mut self,
        view: &View,
        peer: PeerAddr,
        generation: u64,
        truth: &Truth,
    ) -> Result<(), Broken> {
        ensure(peer != view.me, Rule::NoNodeIsItsOwnPeer, || {
            "it reported itself as a new peer".to_owned()
        })?;
        let seen = view.members.iter().find(|seen| seen.peer == peer);
        let status = seen.map_or(Status::ALIVE, |seen| seen.status);
        let before = self.peers.get(&peer).copied();
        let highest_alive = before.map_or(0, |before| before.highest_alive);
        let same_run = before.filter(|before| before.generation == generation);
        let heard = same_run.map_or(self.awake, |before| before.heard);
        let is_restarting = before.is_some_and(|before| before.state == Some(MemberState::Alive));
        let state = Some(if is_restarting { MemberState::Alive } else { MemberState::Joining });
        self.peers
            .insert(peer, Known { generation, status, state, heard, highest_alive, is_restarting });
        let Some(before) = before else { return Ok(()) };
        let is_same_run = generation == before.generation;
        ensure(
            generation >= before.generation || truth.among_liars,
            Rule::OldRunsDoNotReturn,
            || format!("generation {generation} of {peer} is new after {before:?}"),
        )?;
        // A peer that failed before its map arrived is joining again when it returns.
        let is_listed = matches!(before.state, Some(MemberState::Joining | MemberState::Alive));
        ensure(!is_same_run || !is_listed, Rule::EventsMatchTheState, || {
            format!("{peer} with generation {generation} was reported as new twice")
        })?;
        ensure(
            !is_same_run || status >= before.status || truth.among_liars,
            Rule::ProgressNeverDecreases,
            || format!("{peer} came back with {status:?}, after {before:?}"),
        )
    }

    /// Checks that the state matches what the events reported.
    fn compare(&mut self, view: &View, seen: &Seen) -> Result<(), Broken> {
        let Seen { peer, state, status, ref held, .. } = *seen;
        ensure(peer != view.me, Rule::NoNodeIsItsOwnPeer, || {
            "it lists itself as a peer".to_owned()
        })?;
        let known = self.peers.get_mut(&peer).ok_or_else(|| {
            (Rule::EventsMatchTheState, format!("it lists {peer} as {state} without an event"))
        })?;
        let generation = held.progress.generation;
        let listed = (state != MemberState::Forgotten).then_some(state);
        if listed.is_none() && generation > known.generation {
            // A forgotten peer has restarted and ended again, which is not reported.
            *known = Known { generation, status, ..*known };
        }
        ensure(
            (known.generation, known.state) == (generation, listed),
            Rule::EventsMatchTheState,
            || format!("{peer} is {state} with generation {generation}; events reported {known:?}"),
        )?;
        let before = std::mem::replace(&mut known.status, status);
        ensure(status >= before, Rule::ProgressNeverDecreases, || {
            format!("the status of {peer} went back from {before:?} to {status:?}")
        })
    }
}

fn has_the_owners_incarnation(seen: &Seen, truth: &Truth) -> Result<(), Broken> {
    let run = truth.run(seen.peer, seen.held.progress.generation)?;
    let highest = run.status.map_or(0, Status::incarnation);
    ensure(seen.status.incarnation() <= highest, Rule::OnlyTheOwnerWrites, || {
        format!("{} never had {:?}, only incarnation {highest}", seen.peer, seen.status)
    })
}

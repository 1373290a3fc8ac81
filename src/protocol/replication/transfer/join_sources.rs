//! Chooses the members that a joining node fetches the cluster's state from.
//!
//! Every member has every map, so there is no need to put all the load on the seed. A joining node
//! picks a few sources, from its own zone if possible, and sends its requests to them in turn. It
//! sticks with those few because the first request to an address costs an extra round trip, and
//! only adds a peer that turns out to be much nearer.

use fastrand::Rng;

use crate::member::PeerAddr;
use crate::protocol::congestion::is_much_longer;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::state::Members;
use crate::protocol::wire::{DigestMessage, Message};

const SOURCES: usize = 5;

#[derive(Debug, Default)]
pub(super) struct JoinSources {
    sources: Vec<PeerAddr>,
    turn: usize,
    /// The number of live peers when the sources were picked.
    drawn_among: usize,
    /// The last peer that became a source because it was so much nearer than the others.
    nearest: Option<PeerAddr>,
}

impl JoinSources {
    /// The source that gets the next request. `announcer` is known to have the data.
    pub(super) fn next(&mut self, cx: &mut Context, announcer: PeerAddr) -> Option<PeerAddr> {
        self.sources.retain(|source| cx.members.is_alive(*source));
        if self.sources.is_empty() || cx.members.alive().len() != self.drawn_among {
            self.draw(&cx.members, &mut cx.rng, announcer);
        }
        let rtt = |source: &PeerAddr| cx.path_state(*source).current();
        let fastest = self.sources.iter().filter_map(rtt).min().unwrap_or_default();
        if let Some(nearest) = cx.path_states.nearest(|peer| cx.members.is_alive(peer))
            && rtt(&nearest).is_some_and(|it| is_much_longer(fastest, it))
            && self.nearest.replace(nearest) != Some(nearest)
        {
            self.sources.push(nearest);
        }
        // A source that hasn't been measured yet gets its chance.
        let is_fast = |source: &&PeerAddr| {
            let is_slow = rtt(source).is_some_and(|it| is_much_longer(it, fastest));
            !is_slow && !cx.path_state(**source).is_silent()
        };
        let mut fast = self.sources.iter().filter(is_fast);
        self.turn += 1;
        fast.nth((self.turn - 1).checked_rem(fast.clone().count())?).copied()
    }

    /// Stops asking a member that doesn't answer, or doesn't have the state itself.
    pub(super) fn remove(&mut self, peer: PeerAddr) {
        self.sources.retain(|source| *source != peer);
    }

    /// Tops up the list of sources. The announcer comes first, so that a small state takes only one
    /// request.
    fn draw(&mut self, members: &Members, rng: &mut Rng, announcer: PeerAddr) {
        self.drawn_among = members.alive().len();
        let mut candidates = members.alive().to_vec();
        if candidates.iter().any(|peer| members.is_in_own_zone(*peer)) {
            candidates.retain(|peer| members.is_in_own_zone(*peer));
            self.sources.retain(|source| members.is_in_own_zone(*source));
        }
        candidates.retain(|peer| !self.sources.contains(peer));
        while self.sources.len() < SOURCES && !candidates.is_empty() {
            let announcing = candidates.iter().position(|peer| *peer == announcer);
            let index = announcing.unwrap_or_else(|| rng.usize(..candidates.len()));
            self.sources.push(candidates.swap_remove(index));
        }
    }
}

/// Returns the path to a source, if it will answer a request right away. If not, sends it an empty
/// request to get a token for next time, so that the transfer doesn't lose a round trip.
pub(super) fn path_without_delay(cx: &mut Context, source: PeerAddr) -> Option<Path> {
    let path = cx.path_to(source);
    if path.echo.is_some() {
        return Some(path);
    }
    cx.send(&path, &Message::Digest(DigestMessage::default()));
    None
}

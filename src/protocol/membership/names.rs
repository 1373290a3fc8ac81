//! Members that share a name: a live one replaces those that have ended, and two live ones are a
//! conflict.

use log::Level;

use crate::event::Event;
use crate::member::{Peer, PeerState};
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Probe};

/// The members with the name of `peer` that have ended, if another one with it is alive.
pub(super) fn replaced(members: &Members, peer: Peer) -> Vec<Peer> {
    let name = members.name(peer);
    let state = |peer| members.get(peer).map_or(PeerState::Alive, |member| member.listed_state());
    if !members.named(&name).any(|peer| state(peer) == PeerState::Alive) {
        return Vec::new();
    }
    let has_ended = |peer: &Peer| {
        matches!(state(*peer), PeerState::Failed | PeerState::Left)
            && !members.is_out_of_reach(*peer)
    };
    members.named(&name).filter(has_ended).collect()
}

/// Finds live peers with the name of this node. A peer that is listed as alive may be this node
/// before a crash, so only a heartbeat proves a conflict.
#[derive(Debug, Default)]
pub(crate) struct NameConflicts {
    events: Limiter,
}

impl NameConflicts {
    pub(crate) fn handle_interval(cx: &mut Context) {
        let name = cx.members.name(cx.me());
        let peers: Vec<Peer> =
            cx.members.named(&name).filter(|peer| cx.members.is_alive(*peer)).collect();
        if let Some(peer) = cx.rng.choice(peers) {
            cx.send(&cx.path_to(peer).bare(), &Message::Probe(Probe { peer }));
        }
    }

    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, peer: Peer) {
        let name = cx.members.name(cx.me());
        // A peer that is joining may still have the name of an earlier node at its address.
        let has_name = cx.members.name(peer) == name && !cx.members.joining().contains(&peer);
        if has_name && self.events.allows_once_a_minute(cx.now) {
            let text = format!(
                "{peer} has the name of this node, {name}; give one of them another `name`"
            );
            cx.out.log(Level::Warn, text);
            cx.out.events.push(Event::NameConflict { peer, name });
        }
    }
}

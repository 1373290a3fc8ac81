//! Handles other members that share this node's name. `view` decides which one holds it.

use crate::event::Event;
use crate::member::PeerAddr;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::logging::log_at;
use crate::protocol::membership::refutation::take_generation_above;

/// Gives precedence to any members that had this node's name before it joined. Seniority is decided
/// by generation, so a node whose clock is behind has to switch to a higher one. Returns whether it
/// did.
pub(crate) fn yield_name(cx: &mut Context) -> bool {
    let name = cx.members.name(cx.me());
    let others = cx.members.claimants(&name).filter_map(|peer| cx.members.get(peer));
    let Some(latest) = others.map(|member| member.generation()).max() else { return false };
    if latest < cx.generation() {
        return false;
    }
    take_generation_above(cx, latest);
    true
}

/// Detects live peers that share this node's name. A peer that is listed as alive could be this
/// node's own run from before a crash, so only a heartbeat proves a conflict.
#[derive(Debug, Default)]
pub(crate) struct NameConflicts {
    events: Limiter,
}

impl NameConflicts {
    /// Probes one of the live peers that have this node's name, to get a heartbeat from it.
    pub(crate) fn handle_interval(cx: &mut Context) {
        let name = cx.members.name(cx.me());
        let peers: Vec<PeerAddr> =
            cx.members.claimants(&name).filter(|peer| cx.members.is_alive(*peer)).collect();
        if let Some(peer) = cx.rng.choice(peers) {
            cx.send_probe(peer);
        }
    }

    pub(crate) fn handle_heartbeat(&mut self, cx: &mut Context, peer: PeerAddr) {
        let name = cx.members.name(cx.me());
        // A peer that is joining may still have the name of an earlier node at its address.
        let is_named =
            cx.members.get(peer).is_some_and(|member| member.named_in == member.generation());
        let has_name = is_named && cx.members.name(peer) == name;
        if has_name && self.events.allows_once_a_minute(cx.now) {
            cx.stats.name_conflicts += 1;
            let hidden = latecomer(cx, peer);
            log_at!(
                cx.out,
                Warn,
                Membership,
                "{peer} has the same name as this node ({name}); {hidden} is hidden from \
                 applications, so give one of them a different `name`"
            );
            cx.out.events.push(Event::NameConflict { peer, name });
        }
    }
}

/// Says for the log who loses a name. The first heartbeat may arrive before the name is settled.
fn latecomer(cx: &Context, peer: PeerAddr) -> &'static str {
    if cx.members.is_duplicate(cx.me()) || !cx.has_joined() {
        "this node came later and"
    } else if cx.members.get(peer).is_some_and(|member| member.generation() > cx.generation()) {
        "that member came later and"
    } else {
        // The peer may be older, or a newcomer whose clock is behind.
        "the one that came later"
    }
}

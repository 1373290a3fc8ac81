//! Shortcuts: rumors for members that aren't neighbors. They only reduce latency, since the mesh
//! delivers every change anyway.

use fastrand::Rng;

use crate::member::PeerAddr;
use crate::protocol::context::{Context, sample};
use crate::protocol::replication::broadcast::queue::{Due, Queue};
use crate::protocol::state::Members;
use crate::protocol::wire::Message;

/// The oversampling factor for picking random members from this node's zone.
const DRAWS: usize = 4;

/// Sends one rumor from a queue to random members other than `linked`, without asking for acks, and
/// drops the rest. Returns the size of all copies. `is_cut_off` tells whether the neighbors have
/// stopped answering.
pub(super) fn send_to_random(
    cx: &mut Context,
    mut queue: Queue,
    linked: &[PeerAddr],
    is_cut_off: bool,
) -> usize {
    // Records are urgent everywhere, and a node that is cut off needs any way out.
    let may_go_anywhere = cx.members.own_zone().is_none() || queue.has_records() || is_cut_off;
    let batch = queue.take(cx, Due::ALL, false);
    let fanout = cx.config.fanout;
    let receivers = if may_go_anywhere {
        cx.sample(fanout)
    } else {
        sample_near(&cx.members, fanout, &mut cx.rng)
    };
    let rumor = Message::Rumor(batch.rumor());
    let mut bytes = 0;
    for peer in receivers {
        if !linked.contains(&peer) {
            bytes += cx.send(&cx.path_to(peer), &rumor);
        }
    }
    bytes
}

/// Picks up to `count` random live peers from this node's zone.
fn sample_near(members: &Members, count: usize, rng: &mut Rng) -> Vec<PeerAddr> {
    let mut peers = sample(members.alive(), count * DRAWS, rng);
    peers.retain(|peer| members.is_in_own_zone(*peer));
    rng.shuffle(&mut peers);
    peers.truncate(count);
    peers
}

//! Isolation: no datagram of any member arrives. The network is then more likely to have failed
//! than all peers.

use log::Level;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{Peer, PeerState};
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::suspicion::round;
use crate::protocol::membership;

/// The longest time for which dropped datagrams can delay a failure, in intervals. It is limited
/// because the kernel also counts invalid datagrams, which anybody can send.
const MAX_EXCUSE: u32 = 10;

/// Whether this node receives datagrams. Times are on the clock that stands still in pauses.
#[derive(Debug, Default)]
pub(crate) struct Isolation {
    /// The time and the sender of the last datagram.
    heard: Option<(Instant, Peer)>,
    /// The last sender that is not in the zone of this node.
    distant_sender: Option<Peer>,
    is_isolated: bool,
    /// The time at which all peers are reported as failed.
    deadline: Option<Instant>,
    /// The start of the last series of dropped datagrams.
    dropping_since: Option<Instant>,
}

impl Isolation {
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    pub(super) fn has_heard_since(&self, time: Instant) -> bool {
        self.heard.is_some_and(|(heard, _)| heard >= time)
    }

    /// The member that is most likely to answer.
    pub(crate) fn last_sender(&self) -> Option<Peer> {
        self.heard.map(|(_, peer)| peer)
    }

    /// The member outside this node's zone that is most likely to answer.
    pub(crate) fn last_distant_sender(&self) -> Option<Peer> {
        self.distant_sender
    }

    /// Notes a datagram. Returns whether it ends an isolation.
    pub(crate) fn hear(&mut self, cx: &mut Context, sender: Peer) -> bool {
        (self.heard, self.deadline) = (Some((cx.awake, sender)), None);
        if !cx.members.is_near(sender) {
            self.distant_sender = Some(sender);
        }
        if self.is_isolated {
            cx.out.events.push(Event::Reconnected);
            cx.out.log(Level::Info, format!("no longer isolated: {sender} is within reach"));
            cx.notify(Notice::Returned(cx.me()));
        }
        std::mem::take(&mut self.is_isolated)
    }

    /// Notes that the system has dropped datagrams. Returns whether silent peers get another
    /// chance.
    pub(crate) fn excuses_silence(&mut self, cx: &Context) -> bool {
        let longest = cx.config.interval * MAX_EXCUSE;
        self.dropping_since.take_if(|since| cx.awake - *since >= longest * 2);
        cx.awake - *self.dropping_since.get_or_insert(cx.awake) < longest
    }

    pub(super) fn begin(&mut self, cx: &mut Context) {
        if std::mem::replace(&mut self.is_isolated, true) {
            return;
        }
        // The failure of a single peer is as likely as that of the network. But the answer to the
        // last probe may be on its way.
        let wait = match cx.members.alive().len() {
            0 | 1 => round(cx),
            _ => cx.config.interval.mul_f64(cx.config.detector.isolation),
        };
        self.deadline = Some(cx.awake + wait);
        cx.out.events.push(Event::Isolated);
        let text = "isolated: no datagram arrives from any member; a firewall may block UDP, the \
                    bound or advertised address may be wrong, or all others have stopped; will \
                    keep trying";
        cx.out.log(Level::Warn, text.to_owned());
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Reports all peers as failed. Other members do not receive these reports, which end with the
    /// next sign of life of each peer.
    pub(crate) fn handle_deadline(&mut self, cx: &mut Context) {
        if self.deadline.take_if(|due| *due <= cx.awake).is_some() {
            // Duplicates go first, so that no name passes to one that is about to fail as well.
            let (duplicates, holders): (Vec<Peer>, Vec<Peer>) =
                cx.members.alive().iter().partition(|peer| cx.members.is_duplicate(**peer));
            for peer in duplicates.into_iter().chain(holders) {
                membership::report(cx, peer, PeerState::Failed, None);
            }
        }
    }
}

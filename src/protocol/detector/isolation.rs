//! Isolation: no datagram of any member arrives. The network is then more likely to have failed
//! than all peers.

use std::time::Duration;

use log::Level;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::{Context, Notice};
use crate::protocol::detector::suspicion::round;
use crate::protocol::membership;

/// The longest time for which dropped datagrams can delay a failure, in intervals. It is limited
/// because the kernel also counts invalid datagrams, which anybody can send.
const MAX_EXCUSE: u32 = 10;

/// Whether this node receives datagrams. Times are on the clock that stands still in pauses.
#[derive(Debug, Default)]
pub(crate) struct Isolation {
    /// When the last datagram arrived.
    last_heard: Option<Instant>,
    last_sender: Option<PeerAddr>,
    /// The last sender that is not in the zone of this node.
    distant_sender: Option<PeerAddr>,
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
        self.last_heard.is_some_and(|heard| heard >= time)
    }

    /// The member that is most likely to answer.
    pub(crate) fn last_sender(&self) -> Option<PeerAddr> {
        self.last_sender
    }

    /// The member outside this node's zone that is most likely to answer.
    pub(crate) fn last_distant_sender(&self) -> Option<PeerAddr> {
        self.distant_sender
    }

    /// Notes a datagram. Returns whether it ends an isolation.
    pub(crate) fn hear(&mut self, cx: &mut Context, sender: PeerAddr) -> bool {
        self.last_heard = Some(cx.awake);
        self.last_sender = Some(sender);
        if !cx.members.is_near(sender) {
            self.distant_sender = Some(sender);
        }
        if !self.is_isolated {
            return false;
        }
        self.is_isolated = false;
        self.deadline = None;
        cx.out.events.push(Event::Reconnected);
        cx.out.log(Level::Info, format!("no longer isolated: {sender} is within reach"));
        cx.notify(Notice::Returned(cx.me()));
        true
    }

    /// Notes that the system has dropped datagrams. Returns whether silent peers get another
    /// chance.
    pub(crate) fn excuses_silence(&mut self, awake: Instant, interval: Duration) -> bool {
        let longest = interval * MAX_EXCUSE;
        // Once the excuse has run out, it takes as long again before a new series can begin.
        let since = match self.dropping_since {
            Some(since) if awake - since < longest * 2 => since,
            _ => awake,
        };
        self.dropping_since = Some(since);
        awake - since < longest
    }

    pub(super) fn begin(&mut self, cx: &mut Context) {
        if self.is_isolated {
            return;
        }
        self.is_isolated = true;
        let wait = if cx.members.alive().len() <= 1 {
            // A single peer is as likely to fail as the network, so only wait for the answer to
            // the last probe.
            round(cx.config.interval, cx.round_trip.mean())
        } else {
            cx.config.interval.mul_f64(cx.config.detector.isolation)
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
        let is_due = self.deadline.is_some_and(|due| due <= cx.awake);
        if !is_due {
            return;
        }
        self.deadline = None;
        // Duplicates go first, so that no name passes to one that is about to fail as well.
        let (duplicates, holders): (Vec<PeerAddr>, Vec<PeerAddr>) =
            cx.members.alive().iter().partition(|peer| cx.members.is_duplicate(**peer));
        for peer in duplicates.into_iter().chain(holders) {
            membership::report(cx, peer, MemberState::Failed, None);
        }
    }
}

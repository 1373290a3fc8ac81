//! Notices a member that is alive, but whose datagrams don't reach this node, as when a firewall
//! rule is missing. Nothing in the protocol depends on this.
//!
//! Only an observer can tell. It expects a heartbeat in every interval, so it sees both the
//! beginning and the end, even in a quiet cluster. A member that has failed never qualifies,
//! because each relayed heartbeat has to be newer than the last.

use std::time::Duration;

use crate::instant::AwakeInstant;
use crate::member::PeerAddr;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::logging::log_at;

/// A member is indirect after this many relayed heartbeats, if they take at least this long. Each
/// follows unanswered probes, so mere loss practically never gets there.
const MIN_RELAYED: u32 = 10;
const MIN_LENGTH: Duration = Duration::from_secs(10);
/// A node logs this many warnings at once, and then one per period.
const WARNINGS: u32 = 3;
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// The heartbeats that others have relayed since a member's last datagram.
#[derive(Debug, Default)]
pub(super) struct Detour {
    since: AwakeInstant,
    relayed: u32,
    is_indirect: bool,
    is_logged: bool,
}

impl Detour {
    pub(super) fn is_indirect(&self) -> bool {
        self.is_indirect
    }

    /// Counts a heartbeat that `relay` has passed on, and warns once the member is indirect.
    pub(super) fn on_relayed(
        &mut self,
        cx: &mut Context,
        peer: PeerAddr,
        relay: PeerAddr,
        warnings: &mut Limiter,
    ) {
        if self.relayed == 0 {
            self.since = cx.awake;
        }
        self.relayed = self.relayed.saturating_add(1);
        let length = cx.awake - self.since;
        self.is_indirect = self.relayed >= MIN_RELAYED && length >= MIN_LENGTH;
        let is_due = self.is_indirect && !self.is_logged;
        if is_due && warnings.allows(cx.now, WARNING_PERIOD, WARNINGS) {
            self.is_logged = true;
            log_at!(
                cx.out,
                Warn,
                Paths,
                "no datagram has arrived from {} for {length:.0?}, although {} still hears it; \
                 make sure that firewalls and routes let UDP through between it and {} in both \
                 directions, and that neither side logs refused datagrams",
                cx.members.label(peer),
                cx.members.name(relay),
                cx.me()
            );
        }
    }

    /// Ends the detour, because a datagram has come from the member itself.
    pub(super) fn end(&mut self, cx: &mut Context, peer: PeerAddr) {
        let Detour { since, is_logged, .. } = std::mem::take(self);
        if is_logged {
            log_at!(
                cx.out,
                Info,
                Paths,
                "heard from {} directly again, after {:.0?}",
                cx.members.label(peer),
                cx.awake - since
            );
        }
    }
}

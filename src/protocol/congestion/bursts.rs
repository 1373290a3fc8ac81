//! Keeps a sudden burst from making healthy members look dead.
//!
//! Congestion control needs a round trip to notice a slow link. By then, a burst may have filled
//! the link's queue, where heartbeats wait for seconds. So a node whose traffic far exceeds what
//! its link has carried lately puts keepalives for its observers between the datagrams of the
//! burst, as a router with fair queuing would (RFC 970).

use crate::member::PeerAddr;
use crate::protocol::wire::{Message, SAFE_DATAGRAM};

/// The bytes from one keepalive to the next. They take 0.6 s at 64 kbit/s.
const SPACING: u64 = 4 * SAFE_DATAGRAM as u64;
/// Enough for the first windows of a dozen paths. Those grow only once the link has carried them.
const KEEPALIVES_PER_INTERVAL: u64 = 32;
/// The peak fades by one part in this many per interval, because a link can become slower.
const PEAK_MEMORY: u64 = 64;

/// Notices bursts in this node's traffic. Local traffic counts too, because other members of a site
/// pass it on over the link that they share.
#[derive(Debug, Default)]
pub(crate) struct Bursts {
    pub(crate) sent: Traffic,
    pub(crate) received: Traffic,
    /// `None` if every path looks local, as even a slow one can behind a traffic shaper.
    observers: Option<Vec<PeerAddr>>,
    /// The number of keepalives in this interval.
    keepalives: u64,
}

/// The bytes in one direction.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// In this interval.
    bytes: u64,
    /// About the most that the link has carried in a recent interval.
    peak: u64,
}

impl Traffic {
    /// Counts a datagram, unless it is the detector's own. A mass failure causes many of those,
    /// which mustn't slow down its detection.
    pub(crate) fn count(&mut self, message: &Message<'_>, size: usize) {
        if !matches!(message, Message::Probe(_) | Message::Report(_) | Message::Records(_)) {
            self.bytes += size as u64;
        }
    }

    fn begin_interval(&mut self) {
        // A single interval proves little, because much of its traffic may still be in the queue.
        let raised = self.peak.midpoint(self.bytes);
        self.peak = raised.max(self.peak - self.peak / PEAK_MEMORY);
        self.bytes = 0;
    }

    /// How far this interval exceeds the peak, beyond the ups and downs of a steady load.
    fn excess(&self) -> u64 {
        self.bytes.saturating_sub(SPACING.max(self.peak * 3 / 2))
    }
}

impl Bursts {
    /// Begins an interval, in which any keepalives go to `observers`.
    pub(crate) fn handle_interval(&mut self, observers: Option<Vec<PeerAddr>>) {
        self.sent.begin_interval();
        self.received.begin_interval();
        self.observers = observers;
        self.keepalives = 0;
    }

    /// Notes that the link hasn't carried the recent traffic after all.
    pub(crate) fn forget_peaks(&mut self) {
        self.sent.peak = 0;
        self.received.peak = 0;
    }

    /// Looks at the traffic so far, and returns the receivers of a keepalive if one is due.
    pub(crate) fn check(&mut self) -> Option<Vec<PeerAddr>> {
        let observers = self.observers.as_ref()?;
        let excess = self.sent.excess().max(self.received.excess());
        let due = excess.div_ceil(SPACING).min(KEEPALIVES_PER_INTERVAL);
        if due <= self.keepalives {
            return None;
        }
        self.keepalives = due;
        Some(observers.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::wire::Rumor;

    #[test]
    fn sudden_traffic_gets_keepalives_until_the_link_has_carried_it() {
        let mut bursts = Bursts::default();
        let keepalives = [(); 3].map(|()| {
            bursts.handle_interval(Some(vec![PeerAddr::LOWEST]));
            let needs_keepalive = |_: &u32| {
                bursts.sent.count(&Message::Rumor(Rumor::default()), SAFE_DATAGRAM);
                bursts.check().is_some()
            };
            (0..20).filter(needs_keepalive).count()
        });
        assert_eq!(keepalives, [4, 2, 0]);
    }
}

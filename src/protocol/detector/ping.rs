//! Pings, which measure the round-trip time to a member for the application.
//!
//! Probes can't be used for this, because their answers don't say which probe they belong to.

use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::path::Sender;
use crate::protocol::wire::{Message, Ping};

/// Identifies a ping that this node has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PingId(u32);

#[derive(Debug)]
struct Sent {
    id: PingId,
    peer: PeerAddr,
    at: Instant,
    rtt: Option<Duration>,
}

/// The pings that the application is waiting for, at most one per thread.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    sent: Vec<Sent>,
    last_id: u32,
}

impl Pings {
    /// Sends a ping. Call [`Pings::end`] afterward.
    pub(crate) fn begin(&mut self, cx: &mut Context, peer: PeerAddr) -> PingId {
        self.last_id = self.last_id.wrapping_add(1);
        let id = PingId(self.last_id);
        cx.send_ping(peer, id.0);
        self.sent.push(Sent { id, peer, at: cx.now, rtt: None });
        id
    }

    /// The round trip of a ping, once it has been answered.
    pub(crate) fn rtt(&self, id: PingId) -> Option<Duration> {
        self.sent.iter().find(|sent| sent.id == id)?.rtt
    }

    pub(crate) fn end(&mut self, id: PingId) {
        self.sent.retain(|sent| sent.id != id);
    }

    /// Answers a peer's ping, or records its answer to one of this node's pings.
    pub(crate) fn handle(&mut self, cx: &mut Context, sender: &Sender, ping: Ping) {
        if !ping.is_answer {
            let answer = Ping { id: ping.id, is_answer: true, ..Ping::default() };
            cx.send(&sender.path.bare(), &Message::Ping(answer));
            return;
        }
        let is_answered = |sent: &&mut Sent| sent.id.0 == ping.id && sent.peer == sender.peer;
        if let Some(sent) = self.sent.iter_mut().find(is_answered) {
            sent.rtt.get_or_insert(cx.now - sent.at);
            cx.out.has_progress = true;
        }
    }
}

//! Tells a member that this node has reported it as failed, so that its application can give up or
//! reclaim the work that others may have taken over.
//!
//! A refutation can't serve that purpose. Most suspicions are refuted before any application sees
//! them, and an isolated node reports failures without spreading a record to refute. So the
//! reporter says so itself, in a ping: once after the failure, in case only the way back is broken,
//! and again when the member has returned, until it answers.

use std::time::Duration;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::{MemberState, PeerAddr};
use crate::protocol::context::Context;
use crate::protocol::logging::log_at;
use crate::protocol::path::Sender;
use crate::protocol::state::Members;
use crate::protocol::wire::{Message, Ping};

/// After a partition, every member has many others to tell, and each only needs to hear it once.
const PINGS_PER_INTERVAL: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct FailureNotices {
    /// At most one for each peer.
    untold: Vec<FailureNotice>,
    /// A peer that has listed this node as failed since the last event.
    reporter: Option<PeerAddr>,
    last_event: Option<Instant>,
}

/// A failure that this node has reported to its application.
#[derive(Debug)]
struct FailureNotice {
    peer: PeerAddr,
    generation: u64,
    was_sent: bool,
    /// The ID of the pings since the peer's return.
    ping: Option<u32>,
}

impl FailureNotice {
    /// Returns for how long the peer has been back, if it is.
    fn time_since_return(&self, now: Instant, members: &Members) -> Option<Duration> {
        let is_back = members.is_alive(self.peer) && !members.is_doubted(self.peer);
        members.get(self.peer).filter(|_| is_back).map(|member| now - member.since())
    }
}

impl FailureNotices {
    /// Notes that this node has emitted [`Event::PeerFailed`].
    pub(crate) fn add(&mut self, peer: PeerAddr, generation: u64) {
        self.untold.retain(|notice| notice.peer != peer);
        self.untold.push(FailureNotice { peer, generation, was_sent: false, ping: None });
    }

    /// When this node last told its application that a peer had reported it as failed.
    pub(crate) fn last_event(&self) -> Option<Instant> {
        self.last_event
    }

    pub(crate) fn handle_interval(&mut self, cx: &mut Context) {
        self.emit(cx);
        self.untold.retain(|notice| {
            let member = cx.members.get(notice.peer);
            member.is_some_and(|it| {
                it.generation() == notice.generation && it.state() != MemberState::Left
            })
        });
        let is_due = |notice: &&mut FailureNotice| {
            !notice.was_sent || notice.time_since_return(cx.now, &cx.members).is_some()
        };
        let mut due: Vec<&mut FailureNotice> = self.untold.iter_mut().filter(is_due).collect();
        cx.rng.shuffle(&mut due);
        for notice in due.into_iter().take(PINGS_PER_INTERVAL) {
            notice.was_sent = true;
            let time_since_return = notice.time_since_return(cx.now, &cx.members);
            if time_since_return.is_some() && notice.ping.is_none() {
                notice.ping = Some(cx.rng.u32(1..));
            }
            let ping = Ping {
                id: notice.ping.unwrap_or(0),
                failed_ago: Some(time_since_return.unwrap_or_default()),
                ..Ping::default()
            };
            cx.send(&cx.path_to(notice.peer).bare(), &Message::Ping(ping));
        }
    }

    pub(crate) fn handle_ping(&mut self, cx: &mut Context, sender: &Sender, ping: Ping) {
        if ping.is_answer {
            self.untold.retain(|it| it.peer != sender.peer || it.ping != Some(ping.id));
        } else if let Some(ago) = ping.failed_ago
            // One event covers all the reports before it.
            && self.last_event.is_none_or(|last| ago < cx.now - last)
        {
            self.reporter = Some(sender.peer);
            self.emit(cx);
        }
    }

    /// Emits the event if it is due, which is at most once per interval.
    fn emit(&mut self, cx: &mut Context) {
        let is_due = self.last_event.is_none_or(|last| cx.now - last >= cx.config.interval);
        let Some(peer) = self.reporter.take_if(|_| is_due) else { return };
        self.last_event = Some(cx.now);
        let name = cx.members.name(peer);
        log_at!(cx.out, Info, Detector, "{} had listed this node as failed", name.at(peer));
        cx.out.events.push(Event::ReportedFailed { peer, name });
    }
}

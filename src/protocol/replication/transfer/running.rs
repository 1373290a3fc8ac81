//! One running transfer: what it fetches, from whom, and what it needs next.

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::Context;
use crate::protocol::path::Path;
use crate::protocol::replication::transfer::entries::{EntriesTransfer, Scope};
use crate::protocol::replication::transfer::outcome::Outcome;
use crate::protocol::replication::transfer::requests::Requests;
use crate::protocol::replication::transfer::value::{ValueKey, ValueTransfer};
use crate::protocol::state::{Members, Peer, ValueKind, is_transient};

#[derive(Debug)]
pub(super) enum Target {
    Entries(EntriesTransfer),
    Value(ValueTransfer),
}

impl Target {
    /// Whether it asks for whatever its server has, rather than for something that was announced.
    pub(super) fn is_question(&self) -> bool {
        matches!(self, Target::Entries(entries) if entries.is_open_ended())
    }
}

/// The part of `limits.transfer_datagrams` that a request may use. Entries and values may each use
/// three quarters, so that neither waits for the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Share {
    Entries,
    /// The first request for entries may use an extra eighth, so that a few missing entries don't
    /// get stuck behind a large map.
    FirstEntries,
    Values,
}

#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) target: Target,
    pub(super) server: Path,
    /// The member that announced the data, as long as requests go to join sources instead.
    pub(super) announcer: Option<Path>,
    /// The member that a busy server has said to ask instead.
    pub(super) referral: Option<PeerAddr>,
    pub(super) requests: Requests,
    /// When the data was found to be missing.
    pub(super) since: Instant,
    /// When the lasting entries were last sent ahead, or `since` if they never were.
    pub(super) overtaken: Instant,
}

/// What a running transfer needs next.
pub(super) enum Step {
    /// Its answer is still on the way.
    Wait,
    /// Its answer has ended or is overdue, so it needs another request.
    Request,
    /// Its server has nothing more, so it continues with this owner.
    AskOwner(Path),
    /// It has nothing left to fetch.
    End,
}

impl Transfer {
    pub(super) fn new(target: Target, server: Path, since: Instant) -> Self {
        let requests = Requests::default();
        Transfer {
            target,
            server,
            announcer: None,
            referral: None,
            requests,
            since,
            overtaken: since,
        }
    }

    /// The name of the value, or `None` for a transfer of entries.
    pub(super) fn name(&self) -> Option<&ValueKey> {
        match &self.target {
            Target::Value(value) => Some(&value.name),
            Target::Entries(_) => None,
        }
    }

    pub(super) fn is_value(&self) -> bool {
        matches!(self.target, Target::Value(_))
    }

    /// Whether this owner is sending one of its own values.
    pub(super) fn is_getting_value_from(&self, owner: PeerAddr) -> bool {
        let Transfer { server, requests, .. } = self;
        let is_flowing =
            requests.is_served_by(owner) && !requests.is_queued() && requests.failures() == 0;
        self.is_value() && self.owner() == Some(owner) && server.peer() == owner && is_flowing
    }

    /// The kind of the value, or `None` for a transfer of entries.
    pub(super) fn kind(&self) -> Option<ValueKind> {
        let Target::Value(value) = &self.target else { return None };
        Some(value.kind)
    }

    /// Whether it is waiting for room on the same path as another value of its owner and kind.
    pub(super) fn waits_with(&self, other: &Transfer) -> bool {
        let line = |it: &Transfer| (it.kind(), it.owner(), it.server.to);
        self.is_value() && !self.requests.is_pending() && line(self) == line(other)
    }

    /// Notes that a peer has more of an owner's entries. If the server has referred this transfer
    /// to that peer, there is no need to wait any longer.
    pub(super) fn note_announcement(&mut self, now: Instant, owner: PeerAddr, peer: PeerAddr) {
        if self.referral == Some(peer) && self.has_entries_of(owner, Scope::All) {
            self.requests.stop_waiting(now);
        }
    }

    /// Notes that the server has the data, so a transient value wasn't lost with its owner.
    pub(super) fn note_offer(&self, cx: &mut Context) {
        if let Some(ValueKey { owner, generation, key }) = self.name()
            && is_transient(key)
            && !cx.members.is_alive(*owner)
        {
            cx.departures.note_offer(cx.now, *owner, *generation);
        }
    }

    /// Acts on the last answer, storing a finished value or giving up on maps that the server can't
    /// complete, and decides what to do next.
    pub(super) fn review(&mut self, cx: &mut Context) -> Step {
        let Some(deadline) = self.requests.deadline() else {
            return if self.is_finished(cx) { Step::End } else { Step::Wait };
        };
        let asks_join_source = self.asks_join_source();
        let outcome = self.requests.outcome();
        let is_exhausted = matches!(outcome, Outcome::Complete | Outcome::Refused);
        let is_due = deadline <= cx.now || (asks_join_source && is_exhausted);
        if let Target::Entries(entries) = &mut self.target {
            if self.requests.is_queued() {
                // The member that is being served instead passes the entries on as rumors.
                entries.drop_complete(&cx.members, self.referral);
            }
            let was_shortchanged = entries.was_shortchanged();
            let has_no_more = outcome == Outcome::Complete || (is_due && was_shortchanged);
            if has_no_more && !asks_join_source {
                let is_stand_in = |owner| was_shortchanged || self.requests.has_asked(owner);
                entries.retain(|owner| {
                    is_worth_asking(&cx.members, owner, &self.server, is_stand_in(owner))
                });
                return self.owner().map_or(Step::End, |owner| Step::AskOwner(cx.path_to(owner)));
            }
        }
        let has_whole_value =
            matches!(&self.target, Target::Value(value) if value.complete_version().is_some());
        if (is_due || has_whole_value || !self.is_value()) && self.is_finished(cx) {
            return Step::End;
        }
        if is_due { Step::Request } else { Step::Wait }
    }

    /// Stores a value that is complete, and returns whether there is nothing left to fetch.
    fn is_finished(&mut self, cx: &mut Context) -> bool {
        match &mut self.target {
            Target::Entries(entries) => entries.owners().next().is_none(),
            Target::Value(value) => value.finish(cx, self.server.to),
        }
    }

    /// Whether the last request went to a join source other than the announcer.
    fn asks_join_source(&self) -> bool {
        self.announcer.is_some_and(|announcer| announcer.to != self.server.to)
    }

    pub(super) fn is_outpaced(&self) -> bool {
        matches!(&self.target, Target::Entries(entries) if entries.is_outpaced())
    }

    pub(super) fn share(&self) -> Share {
        if self.is_value() {
            Share::Values
        } else if self.requests.is_first() {
            Share::FirstEntries
        } else {
            Share::Entries
        }
    }

    /// The owner of the value, or of the first map.
    pub(super) fn owner(&self) -> Option<PeerAddr> {
        match &self.target {
            Target::Entries(entries) => entries.owners().next(),
            Target::Value(value) => Some(value.name.owner),
        }
    }

    /// Says what is being fetched from whom, for the log.
    pub(super) fn describe(&self, members: &Members) -> String {
        let what = if self.is_value() { "a large value" } else { "entries" };
        let server = members.label(self.server.peer());
        match self.owner() {
            Some(owner) => format!("{what} of {} from {server}", members.name(owner)),
            None => format!("{what} from {server}"),
        }
    }

    /// Whether the transfer is for a member that has just joined or restarted.
    pub(super) fn is_for_arrival(&self, members: &Members) -> bool {
        match &self.target {
            Target::Entries(entries) => entries.owners().any(|owner| is_arriving(members, owner)),
            Target::Value(value) => is_arriving(members, value.name.owner),
        }
    }

    pub(super) fn has_entries_of(&self, owner: PeerAddr, scope: Scope) -> bool {
        match &self.target {
            Target::Entries(entries) => {
                entries.scope() == scope && entries.owners().any(|other| other == owner)
            }
            Target::Value(_) => false,
        }
    }
}

fn is_arriving(members: &Members, owner: PeerAddr) -> bool {
    members.get(owner).is_some_and(Peer::is_arriving)
}

/// Whether to ask an owner for the rest of its map after `server` has sent everything it has. This
/// is worthwhile for a map that is arriving for the first time, because under overload, other
/// members' copies may never be complete. It is also worthwhile if the server `is_stand_in` for the
/// owner, which may be busy or far away.
fn is_worth_asking(members: &Members, owner: PeerAddr, server: &Path, is_stand_in: bool) -> bool {
    let is_incomplete = |member: &Peer| {
        member.is_arriving() && member.progress().max_version < member.map().owner_version
    };
    let can_be_asked = server.peer() != owner && members.is_alive(owner);
    can_be_asked && (is_stand_in || members.get(owner).is_some_and(is_incomplete))
}

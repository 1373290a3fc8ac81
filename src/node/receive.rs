//! Received datagrams: they are decoded, checked, and passed on by their kind. A refused one is
//! counted.

use std::net::SocketAddr;

use crate::event::Event;
use crate::instant::Instant;
use crate::node::paths::{Path, Sender};
use crate::node::{Core, Output};
use crate::peer::Peer;
use crate::protocol::state::{Progress, Record};
use crate::protocol::wire::{Header, Message, Opened, run_hash};
use crate::stats::Refusal;

impl Core {
    /// Processes a datagram that arrived from `from`.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut Output,
    ) {
        self.enter(now, out);
        self.stats.datagrams_received += 1;
        self.stats.bytes_received += datagram.len() as u64;
        if let Err(reason) = self.handle(now, from, datagram, out) {
            self.refuse(now, reason, from, out);
        }
        self.finish(now, out);
    }

    fn handle(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let mut buffer = std::mem::take(&mut self.opened);
        let opened = Message::open(datagram, &self.seal, &mut buffer);
        let handled =
            opened.and_then(|opened| self.handle_opened(now, from, &opened, datagram.len(), out));
        self.opened = buffer;
        handled
    }

    fn handle_opened(
        &mut self,
        now: Instant,
        from: SocketAddr,
        opened: &Opened<'_>,
        len: usize,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let Opened { header, message, key } = opened;
        self.stats.encrypted_received += u64::from(key.is_some());
        #[cfg(feature = "encryption")]
        key.iter().for_each(|key| self.count_decrypted(*key));
        let me = self.me();
        let validated_until = header.echo.and_then(|echo| self.tokens.validate(now, from, echo));
        let is_stranger = self.is_stranger(header.sender, header.generation);
        let path = Path {
            to: from,
            receiver: run_hash(header.sender, header.generation),
            echo: header.token,
            token: (is_stranger || validated_until.is_none()).then(|| self.tokens.give(now, from)),
            is_validated: validated_until.is_some(),
        };
        if key.is_none() && header.cluster != self.config.cluster {
            self.report_other_cluster(now, &path, header.cluster, out);
            return Err(Refusal::WrongCluster);
        }
        if header.sender == me && header.generation == self.generation() {
            // A seed has led to this node itself.
            return Err(Refusal::OwnMessage);
        }
        if !self.can_reach(header.sender) {
            return Err(Refusal::BadAddress);
        }
        if header.receiver != run_hash(me, self.generation()) {
            // The datagram was not made for this run of the node. It may be a replay, so nothing in
            // it is used. But the sender may have missed a restart, and a retry shows it the
            // present run.
            match message {
                Message::Compare(compare) => self.refuse_request(&path, compare.id, out),
                Message::Digest(digest) => self.refuse_request(&path, digest.id, out),
                Message::Fetch(fetch) => self.refuse_request(&path, fetch.id, out),
                Message::Heartbeat(_) | Message::Probe(_) => self.refuse_request(&path, 0, out),
                _ => {}
            }
            return if header.receiver == 0 { Ok(()) } else { Err(Refusal::WrongReceiver) };
        }
        if header.sender == me {
            // Another node has the same address.
            let progress = Progress { generation: header.generation, ..Progress::default() };
            let record = Record { progress, sum: None, ..self.members.own_record() };
            self.check_own_record(now, &record, from, out);
            return Err(Refusal::OwnMessage);
        }
        if self
            .members
            .get(header.sender)
            .is_some_and(|member| member.generation() > header.generation)
        {
            // This node knows a later run of the sender, whose clock may have been set back. The
            // record of that run makes the sender take a higher generation.
            let record = self.members.record(header.sender);
            self.correct(&path, &record, out);
            return Err(Refusal::FormerRun);
        }
        let path = match is_stranger {
            true => path,
            false => self.note_contact(from, header, path, validated_until, len),
        };
        let sender =
            Sender { peer: header.sender, generation: header.generation, from, path, size: len };
        self.check_sender(&sender, message, is_stranger, out)?;
        self.heard = self.clock.at(now);
        let handled = self.handle_message(now, &sender, message, out);
        if is_stranger && let Some(contact) = self.members.contact_mut(header.sender) {
            // The message has added its sender as a peer.
            contact.token = contact.token.or(header.token);
        }
        handled
    }

    fn handle_message(
        &mut self,
        now: Instant,
        sender: &Sender,
        message: &Message<'_>,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        match message {
            Message::Heartbeat(heartbeat) => {
                self.handle_heartbeat(now, sender, heartbeat, out);
                Ok(())
            }
            Message::Probe(probe) => {
                self.handle_probe(now, sender, probe, out);
                Ok(())
            }
            Message::Report(report) => {
                self.handle_report(now, report);
                Ok(())
            }
            Message::Rumor(rumor) => self.handle_rumor(now, sender, rumor, out),
            Message::Ack(ack) => self.handle_ack(now, ack),
            Message::Compare(compare) => self.handle_compare(now, sender, compare, out),
            Message::Digest(digest) => self.handle_digests(now, sender, digest, out),
            Message::Delta(delta) => self.handle_delta(now, sender, delta, out),
            Message::Fetch(fetch) => self.handle_fetch(sender, fetch, out),
            Message::Piece(piece) => self.handle_piece(now, sender, piece, out),
            Message::Retry(retry) => self.handle_retry(now, sender, *retry, out),
        }
    }

    /// Updates the contact data of a known run, and returns the path back to it.
    fn note_contact(
        &mut self,
        from: SocketAddr,
        header: &Header<'_>,
        path: Path,
        validated_until: Option<Instant>,
        len: usize,
    ) -> Path {
        let Some(contact) = self.members.contact_mut(header.sender) else { return path };
        contact.bytes_received += len as u64;
        if Peer::from(from) != header.sender {
            return path;
        }
        contact.token = header.token.or(contact.token);
        contact.validated_until = contact.validated_until.max(validated_until.unwrap_or_default());
        Path { echo: contact.token, ..path }
    }

    /// Refuses requests from addresses that are not validated, and rumors of strangers from there:
    /// answers may have a hundred times the size of a request, and rumors may add members. Also
    /// refuses repeated requests.
    fn check_sender(
        &mut self,
        sender: &Sender,
        message: &Message<'_>,
        is_stranger: bool,
        out: &mut Output,
    ) -> Result<(), Refusal> {
        let id = match message {
            Message::Compare(compare) => compare.id,
            Message::Digest(digest) => digest.id,
            Message::Fetch(fetch) => fetch.id,
            Message::Rumor(_) if is_stranger => 0,
            _ => return Ok(()),
        };
        if !sender.path.is_validated {
            self.refuse_request(&sender.path, id, out);
            return Err(Refusal::UnvalidatedAddress);
        }
        if is_stranger {
            return Ok(());
        }
        let is_elsewhere = Peer::from(sender.from) != sender.peer;
        let is_first = self.members.contact_mut(sender.peer).is_none_or(|contact| {
            let window = if is_elsewhere {
                contact.elsewhere.get_or_insert_default()
            } else {
                &mut contact.requests
            };
            window.is_first(id)
        });
        if is_first { Ok(()) } else { Err(Refusal::Unsolicited) }
    }

    /// Whether this run of the peer is unknown here.
    fn is_stranger(&self, peer: Peer, generation: u64) -> bool {
        self.members.get(peer).is_none_or(|member| member.generation() < generation)
    }

    /// Reports a node of another cluster, and answers it, so that it reports this node too. Both
    /// happen at most once a minute.
    fn report_other_cluster(&mut self, now: Instant, path: &Path, cluster: &str, out: &mut Output) {
        if self.limits.other_cluster_events.allows_once_a_minute(now) {
            out.events.push(Event::WrongCluster { addr: path.to, cluster: cluster.to_owned() });
            self.refuse_request(path, 0, out);
        }
    }
}

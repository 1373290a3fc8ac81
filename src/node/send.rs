//! Sending datagrams: their paths, headers and ids.

use std::net::SocketAddr;

use log::Level;

use crate::instant::Instant;
use crate::node::paths::Path;
use crate::node::{Core, Output};
use crate::peer::Peer;
use crate::protocol::wire::{Header, Message, NO_KEY, SAFE_DATAGRAM, run_hash};
use crate::stats::Refusal;

impl Core {
    /// The path to a peer, or to an address of which nothing is known.
    pub(super) fn path_to(&self, now: Instant, to: SocketAddr) -> Path {
        let peer = Peer::from(to);
        let member = self.members.get(peer);
        let is_validated = member.is_some_and(|member| now < member.contact.validated_until);
        Path {
            to,
            receiver: member.map_or(0, |member| run_hash(peer, member.generation())),
            echo: member.and_then(|member| member.contact.token),
            token: (!is_validated).then(|| self.tokens.give(now, to)),
            is_validated,
        }
    }

    fn header<'a>(&'a self, path: &Path) -> Header<'a> {
        let key_id = self.seal.key_id();
        Header {
            key_id,
            cluster: if key_id == NO_KEY { &self.config.cluster } else { "" },
            sender: self.members.me(),
            generation: self.generation(),
            receiver: path.receiver,
            echo: path.echo,
            token: path.token,
        }
    }

    /// Sends a message, and returns the size of the datagram.
    pub(super) fn send(&mut self, path: &Path, message: &Message<'_>, out: &mut Output) -> usize {
        let header = self.header(path);
        let sent = out.datagram(path.to, &self.seal, |bytes| message.encode(&header, bytes));
        self.stats.datagrams_sent += 1;
        self.stats.bytes_sent += sent as u64;
        if let Some(contact) = self.members.contact_mut(Peer::from(path.to)) {
            contact.bytes_sent += sent as u64;
        }
        sent
    }

    /// The largest size of a message in a datagram that passes any path, in bytes.
    pub(super) fn message_room(&self) -> usize {
        self.config.max_datagram.min(SAFE_DATAGRAM).saturating_sub(self.header_bytes())
    }

    /// The size of the header and the envelope, at most.
    pub(super) fn header_bytes(&self) -> usize {
        let path =
            Path { to: self.me().addr(), receiver: 0, echo: None, token: None, is_validated: true };
        self.header(&path).bytes()
    }

    /// The id of the next request. Ids rise, so that receivers recognise repeated requests.
    pub(super) fn next_request(&mut self) -> u32 {
        self.last_request = self.last_request.wrapping_add(1).max(1);
        self.last_request
    }

    /// Counts a refusal, and logs it at most once a minute for each reason.
    pub(super) fn refuse(
        &mut self,
        now: Instant,
        reason: Refusal,
        from: SocketAddr,
        out: &mut Output,
    ) {
        let count = self.stats.refused.count(reason);
        if self.limits.refusals[reason as usize].allows_once_a_minute(now) {
            let level = if reason.is_usual() { Level::Debug } else { Level::Warn };
            out.log(
                level,
                format!(
                    "refused a datagram of {from}: {reason} ({}: {count} so far)",
                    reason.as_str()
                ),
            );
        }
    }
}

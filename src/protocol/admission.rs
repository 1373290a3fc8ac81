//! The checks that a datagram passes before any component sees it: its cluster, the generations of
//! both sides, the address of its sender, and the replay window.

use std::net::SocketAddr;

use crate::event::Event;
use crate::instant::Instant;
#[cfg(feature = "encryption")]
use crate::keyring::{KeyId, Keyring, SecretKeyInfo};
use crate::member::Peer;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::wire::{Header, Message, Opened, Retry, generation_hash, name_hash};
use crate::stats::Refusal;

/// What to do with a datagram that wasn't refused.
pub(super) enum Admitted {
    /// Process its message.
    Message(Sender),
    /// Nothing: it was a first contact, and a retry has answered it.
    FirstContact,
    /// It is this node's own contact with this id, which has come back.
    Echo(u32),
}

/// Admits or refuses datagrams.
#[derive(Debug, Default)]
pub(super) struct Admission {
    other_cluster_events: Limiter,
    /// The number of datagrams that each key has decrypted.
    #[cfg(feature = "encryption")]
    decrypted: Vec<(KeyId, u64)>,
}

impl Admission {
    /// Checks a datagram of `size` bytes. `is_open` tells whether this node answers strangers that
    /// are looking for an earlier node at its address.
    pub(super) fn admit(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        Opened { header, message, key }: &Opened<'_>,
        size: usize,
        is_open: impl FnOnce(&Context) -> bool,
    ) -> Result<Admitted, Refusal> {
        cx.stats.encrypted_received += u64::from(key.is_some());
        #[cfg(feature = "encryption")]
        if let Some((_, count)) = key.and_then(|key| self.decrypted.get_mut(key)) {
            *count += 1;
        }
        let Header { sender: peer, generation, .. } = *header;
        let known = cx.members.get(peer).map(|member| member.generation());
        let is_stranger = known != Some(generation);
        let validated = header.echo.and_then(|echo| cx.tokens.validate(cx.now, from, echo));
        let path = Path {
            to: from,
            receiver: generation_hash(peer, generation),
            echo: header.token,
            token: (is_stranger || validated.is_none()).then(|| cx.tokens.give(cx.now, from)),
            is_validated: validated.is_some(),
        };
        if key.is_none() && header.cluster != cx.config.cluster {
            self.report_other_cluster(cx, &path, header.cluster, message);
            return Err(Refusal::WrongCluster);
        }
        if (peer, generation) == (cx.me(), cx.generation()) {
            let Message::Compare(compare) = message else { return Err(Refusal::OwnMessage) };
            return Ok(Admitted::Echo(compare.id));
        }
        if !cx.can_reach(peer) {
            return Err(Refusal::BadAddress);
        }
        if header.receiver != generation_hash(cx.me(), cx.generation()) {
            // The datagram may be a replay, so nothing in it is used. But the sender may have
            // missed a restart, and a retry shows it the present generation.
            let is_watching = matches!(message, Message::Heartbeat(_) | Message::Probe(_));
            // A stranger that looks for an earlier node at this address may belong to another
            // cluster. Without the present generation, it cannot merge the two.
            let own_name = cx.config.name.as_deref().map(name_hash);
            let is_first_contact = header.receiver == 0 || Some(header.receiver) == own_name;
            let is_welcome = is_first_contact || !is_stranger || is_open(cx);
            let id = message.request_id().or(is_watching.then_some(0));
            if let Some(id) = id.filter(|_| is_welcome) {
                cx.send(&path, &Message::Retry(Retry { id }));
            }
            return is_first_contact
                .then_some(Admitted::FirstContact)
                .ok_or(Refusal::WrongReceiver);
        }
        if known > Some(generation) && !matches!(message, Message::Records(_)) {
            // The clock of the sender may have been set back. The record of its earlier start
            // makes it take a higher generation. Its own records may do the same for this node.
            cx.send_records(&path, cx.members.record(peer).as_slice());
            return Err(Refusal::FormerGeneration);
        }
        let mut sender = Sender { peer, generation, from, path, size, is_stranger };
        if !is_stranger {
            note_contact(cx, &mut sender, validated);
        }
        check_address(cx, &sender, message)?;
        if message.is_well_formed() {
            Ok(Admitted::Message(sender))
        } else {
            Err(Refusal::Malformed)
        }
    }

    /// Reports a node of another cluster, and answers it, so that it reports this node too.
    fn report_other_cluster(
        &mut self,
        cx: &mut Context,
        path: &Path,
        cluster: &str,
        message: &Message<'_>,
    ) {
        let is_due = self.other_cluster_events.allows_once_a_minute(cx.now);
        if is_due {
            cx.out.events.push(Event::WrongCluster { addr: path.to, cluster: cluster.to_owned() });
        }
        if let Some(id) = message.request_id().or(is_due.then_some(0)) {
            cx.send(path, &Message::Retry(Retry { id }));
        }
    }
}

#[cfg(feature = "encryption")]
impl Admission {
    /// Counts for these keys from now on. Those that stay keep their counters.
    pub(super) fn set_keyring(&mut self, keyring: Option<&Keyring>) {
        let counted = |id| self.decrypted.iter().copied().find(|(other, _)| *other == id);
        let ids = keyring.into_iter().flat_map(Keyring::keys).map(|key| key.id());
        self.decrypted = ids.map(|id| counted(id).unwrap_or((id, 0))).collect();
    }

    pub(super) fn secret_keys(&self) -> impl Iterator<Item = SecretKeyInfo> + '_ {
        let keys = self.decrypted.iter().copied().enumerate();
        keys.map(|(n, (id, decrypted))| SecretKeyInfo { id, is_primary: n == 0, decrypted })
    }
}

/// Updates the contact data of a peer, and completes the path back to it.
fn note_contact(cx: &mut Context, sender: &mut Sender, validated_until: Option<Instant>) {
    let Some(contact) = cx.members.contact_mut(sender.peer) else { return };
    contact.bytes_received += sender.size as u64;
    if Peer::from(sender.from) == sender.peer {
        contact.token = sender.path.echo.or(contact.token);
        contact.validated_until = contact.validated_until.max(validated_until.unwrap_or_default());
        sender.path.echo = contact.token;
    }
}

/// Refuses requests from addresses that are not validated, and records of strangers from there:
/// answers may have a hundred times the size of a request, and records may add members. Also
/// refuses repeated requests.
fn check_address(cx: &mut Context, sender: &Sender, message: &Message<'_>) -> Result<(), Refusal> {
    let adds_members =
        sender.is_stranger && matches!(message, Message::Rumor(_) | Message::Records(_));
    let Some(id) = message.request_id().or(adds_members.then_some(0)) else { return Ok(()) };
    if !sender.path.is_validated {
        cx.send(&sender.path, &Message::Retry(Retry { id }));
        return Err(Refusal::UnvalidatedAddress);
    }
    let contact = cx.members.contact_mut(sender.peer).filter(|_| !sender.is_stranger);
    let is_first = contact.is_none_or(|contact| match Peer::from(sender.from) == sender.peer {
        true => contact.requests.is_first(id),
        false => contact.elsewhere.get_or_insert_default().is_first(id),
    });
    if is_first { Ok(()) } else { Err(Refusal::Unsolicited) }
}

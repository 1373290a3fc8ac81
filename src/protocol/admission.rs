//! The checks that a datagram must pass before any component sees it. They cover the cluster name,
//! both sides' generations, the sender's address and the replay window.

use std::net::SocketAddr;

use crate::event::Event;
use crate::instant::Instant;
#[cfg(feature = "encryption")]
use crate::keyring::{KeyId, Keyring, SecretKeyInfo};
use crate::member::PeerAddr;
use crate::protocol::clock::Limiter;
use crate::protocol::context::Context;
use crate::protocol::path::{Path, Sender};
use crate::protocol::state::{Contact, Members};
use crate::protocol::wire::{Header, Message, Opened, Retry, generation_hash};
use crate::stats::Refusal;

/// The ID in a retry that answers a message other than a request.
const NO_REQUEST: u32 = 0;

/// What to do with a datagram that wasn't refused.
pub(super) enum Admitted {
    /// Process its message.
    Message(Sender),
    /// Nothing more: it was a first contact, and has been answered with a retry.
    FirstContact,
    /// This node's own contact attempt, with this ID, has come back to it.
    Echo(u32),
}

/// Admits or refuses datagrams.
#[derive(Debug, Default)]
pub(super) struct Admission {
    other_cluster_events: Limiter,
    /// One counter per encryption key, in keyring order.
    #[cfg(feature = "encryption")]
    keys: Vec<KeyCounter>,
}

/// The number of datagrams that an encryption key has decrypted.
#[cfg(feature = "encryption")]
#[derive(Debug)]
struct KeyCounter {
    id: KeyId,
    decrypted: u64,
}

impl Admission {
    /// Checks a datagram of `size` bytes. If it is a contact that this node answers although it
    /// isn't meant for this generation, `welcome` returns the [`Retry::seed`] for the answer.
    pub(super) fn admit(
        &mut self,
        cx: &mut Context,
        from: SocketAddr,
        opened: &Opened<'_>,
        size: usize,
        welcome: impl FnOnce(&Context) -> Option<u32>,
    ) -> Result<Admitted, Refusal> {
        let Opened { header, message, key } = opened;
        if key.is_some() {
            cx.stats.encrypted_received += 1;
        }
        #[cfg(feature = "encryption")]
        if let Some(counter) = key.and_then(|index| self.keys.get_mut(index)) {
            counter.decrypted += 1;
        }

        let Header { sender: peer, generation, .. } = *header;
        let known_generation = cx.members.get(peer).map(|member| member.generation());
        let is_stranger = known_generation != Some(generation);
        let validated_until = header.echo.and_then(|echo| cx.tokens.validate(cx.now, from, echo));
        let needs_token = is_stranger || validated_until.is_none();
        let path = Path {
            to: from,
            receiver: generation_hash(peer, generation),
            echo: header.token,
            token: needs_token.then(|| cx.tokens.give(cx.now, from)),
            is_validated: validated_until.is_some(),
        };
        let mut sender = Sender { peer, generation, from, path, size, is_stranger };

        if key.is_none() && header.cluster != cx.config.cluster {
            self.report_other_cluster(cx, &path, header.cluster, message);
            return Err(Refusal::WrongCluster);
        }
        if peer == cx.me() && generation == cx.generation() {
            return match message {
                Message::Compare(compare) => Ok(Admitted::Echo(compare.id)),
                _ => Err(Refusal::OwnMessage),
            };
        }
        if !cx.can_reach(peer) {
            return Err(Refusal::BadAddress);
        }
        if header.receiver != generation_hash(cx.me(), cx.generation()) {
            // The datagram may be a replay, so nothing in it is used. But the sender may have
            // missed a restart, and a retry shows it the current generation.
            if let Some(seed) = welcome(cx) {
                show_generation(cx, &path, message, seed);
                return Ok(Admitted::FirstContact);
            }
            // A stranger that is looking for an earlier node at this address may belong to another
            // cluster. As long as it doesn't learn the current generation, it can't merge the two.
            if !is_stranger {
                show_generation(cx, &path, message, Retry::NO_SEED);
            }
            return Err(Refusal::WrongReceiver);
        }
        let is_former_generation = known_generation.is_some_and(|known| known > generation);
        if is_former_generation && !matches!(message, Message::Records(_)) {
            // The sender's clock may have been set back. Seeing the record of its earlier run makes
            // it switch to a higher generation. Records are let through because they may do the
            // same for this node.
            cx.send_record_of(&path, peer);
            return Err(Refusal::FormerGeneration);
        }

        if !is_stranger && let Some(contact) = cx.members.contact_mut(peer) {
            note_contact(contact, &mut sender, validated_until);
        }
        check_address(cx, &sender, message)?;
        if !is_stranger && let Message::Heartbeat(heartbeat) = message {
            check_heartbeat(&mut cx.members, peer, heartbeat.counter)?;
        }
        if !message.is_well_formed() {
            return Err(Refusal::Malformed);
        }
        Ok(Admitted::Message(sender))
    }

    /// Reports a node from another cluster, and replies so that it can report the mismatch too.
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
        if is_due || message.request_id().is_some() {
            send_retry(cx, path, message, Retry::NO_SEED);
        }
    }
}

#[cfg(feature = "encryption")]
impl Admission {
    /// Switches to counting datagrams for this keyring. Keys that remain keep their counters.
    pub(super) fn set_keyring(&mut self, keyring: Option<&Keyring>) {
        let old_keys = std::mem::take(&mut self.keys);
        let Some(keyring) = keyring else { return };
        for key in keyring.keys() {
            let id = key.id();
            let old = old_keys.iter().find(|counter| counter.id == id);
            let decrypted = old.map_or(0, |counter| counter.decrypted);
            self.keys.push(KeyCounter { id, decrypted });
        }
    }

    pub(super) fn secret_keys(&self) -> impl Iterator<Item = SecretKeyInfo> + '_ {
        self.keys.iter().enumerate().map(|(index, counter)| SecretKeyInfo {
            id: counter.id,
            is_primary: index == 0,
            decrypted: counter.decrypted,
        })
    }
}

/// Tells a sender this node's current generation, if it is waiting for an answer or is watching
/// this node.
fn show_generation(cx: &mut Context, path: &Path, message: &Message<'_>, seed: u32) {
    let is_watching = matches!(message, Message::Heartbeat(_) | Message::Probe(_));
    if is_watching || message.request_id().is_some() {
        send_retry(cx, path, message, seed);
    }
}

fn send_retry(cx: &mut Context, path: &Path, refused: &Message<'_>, seed: u32) {
    let id = refused.request_id().unwrap_or(NO_REQUEST);
    cx.send(path, &Message::Retry(Retry { id, seed }));
}

/// Updates a peer's contact data, and fills in the token for the path back to it.
fn note_contact(contact: &mut Contact, sender: &mut Sender, validated_until: Option<Instant>) {
    contact.bytes_received += sender.size as u64;
    if !is_at_advertised_address(sender) {
        return;
    }
    if let Some(token) = sender.path.echo {
        contact.token = Some(token);
    }
    if let Some(until) = validated_until {
        contact.validated_until = contact.validated_until.max(until);
    }
    sender.path.echo = contact.token;
}

/// Refuses replayed requests, and two kinds of messages from unvalidated addresses: requests,
/// because the answer can be a hundred times larger, and a stranger's news, because it can add
/// members or make this node send requests.
fn check_address(cx: &mut Context, sender: &Sender, message: &Message<'_>) -> Result<(), Refusal> {
    let request_id = message.request_id();
    let is_news_from_stranger = sender.is_stranger
        && matches!(message, Message::Rumor(_) | Message::Records(_) | Message::Handover(_));
    let needs_validation = request_id.is_some() || is_news_from_stranger;
    if needs_validation && !sender.path.is_validated {
        send_retry(cx, &sender.path, message, Retry::NO_SEED);
        return Err(Refusal::UnvalidatedAddress);
    }
    if let Some(id) = request_id
        && !sender.is_stranger
        && let Some(contact) = cx.members.contact_mut(sender.peer)
    {
        let window = if is_at_advertised_address(sender) {
            &mut contact.requests
        } else {
            contact.elsewhere.get_or_insert_default()
        };
        if !window.is_first(id) {
            return Err(Refusal::Unsolicited);
        }
    }
    Ok(())
}

/// Refuses an old heartbeat from a peer that is out of reach. For any other peer, the detector or
/// a higher status makes it harmless.
fn check_heartbeat(members: &mut Members, peer: PeerAddr, counter: u64) -> Result<(), Refusal> {
    let Some(contact) = members.contact_mut(peer) else { return Ok(()) };
    if counter > contact.last_heartbeat.into() {
        contact.last_heartbeat = counter.try_into().unwrap_or(0);
    } else if members.is_out_of_reach(peer) {
        return Err(Refusal::Unsolicited);
    }
    Ok(())
}

/// Whether a datagram came from its sender's advertised address, rather than through NAT, say.
fn is_at_advertised_address(sender: &Sender) -> bool {
    PeerAddr::from(sender.from) == sender.peer
}

//! A node whose invariants are checked after each input.

use std::net::SocketAddr;
use std::time::Duration;

use grapevine_cluster::internals::{End, Engine, Instant, Message, Piece, SharedChange, ValueId};
use grapevine_cluster::{Config, Delivery, PeerAddr, Subscription, Value};

use super::invariants::Before;
use super::{invariants, peer};
use crate::{Net, with};

const TOPIC: &str = "news";

/// An input to a node.
#[derive(Clone, Debug)]
pub enum Act {
    /// A datagram arrives from this address.
    Datagram(SocketAddr, Vec<u8>),
    /// The application sets a key, with or without a TTL.
    Set(String, Value, Option<Duration>),
    /// The application deletes a key.
    Delete(String),
    /// The application sets a shared key with a TTL of a minute, or deletes it.
    Share(&'static str, Option<Value>),
    /// The application publishes a message.
    Publish(Value),
    /// The node leaves the cluster.
    Leave,
    /// Its process is suspended, so that no timer runs.
    Pause,
    /// The suspension ends.
    Resume,
}

impl Act {
    pub fn datagram(&self) -> Option<&Vec<u8>> {
        match self {
            Act::Datagram(_, bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Passes the input to a node.
    pub fn perform(&self, net: &mut Net, at: PeerAddr) {
        match self {
            Act::Datagram(from, bytes) => drop(Engine::inject(net, at, *from, bytes)),
            Act::Set(key, value, ttl) => {
                let value = value.clone();
                // The limits may refuse it.
                let _ = net.act(at, |node, now, out| {
                    node.set(now, key, value, ttl.map(|ttl| now + ttl), out)
                });
            }
            Act::Delete(key) => drop(Engine::delete(net, at, key)),
            Act::Share(key, value) => {
                let ttl = Some(Duration::from_secs(60));
                let change = SharedChange { key: (*key).into(), value: value.clone(), ttl };
                let _ = net.act(at, |node, now, out| {
                    node.write_shared(now, &[change], Default::default(), out)
                });
            }
            Act::Publish(payload) => {
                let _ =
                    net.act(at, |node, now, out| node.publish(now, &TOPIC.into(), payload, out));
            }
            Act::Leave => net.leave(at),
            Act::Pause => net.pause(at),
            Act::Resume => net.resume(at),
        }
    }
}

/// All inputs of a node with their times, to bring another one into the same state.
#[derive(Clone, Debug)]
pub struct Script {
    pub config: Config,
    pub acts: Vec<(Instant, Act)>,
    pub end: Instant,
}

/// Starts the node of a script. It must be the first one of its network, because its random draws
/// depend on its number.
pub fn start(config: &Config) -> (Net, PeerAddr) {
    let mut net = Net::new(1);
    let me = start_at(&mut net, 2, config);
    (net, me)
}

/// Starts a node at the address with this last byte. The seed is node 1.
pub fn start_at(net: &mut Net, at: u8, config: &Config) -> PeerAddr {
    let config = with!(Config { seeds: vec![peer(1).to_string()], ..config.clone() });
    // The first generation is `START_MS`, as in the recorded datagrams of the corpus.
    net.start_at(peer(at), config, -1_000)
}

pub struct Subject {
    pub net: Net,
    /// Without a subscriber, the node wouldn't decode topic records. `None` if it has left.
    pub messages: Option<Subscription<Delivery>>,
    me: PeerAddr,
    generation: u64,
}

impl Subject {
    /// Creates a node and repeats the inputs of a script.
    pub fn replay(script: &Script) -> Subject {
        let (mut net, me) = start(&script.config);
        net.expect_lies();
        for (at, act) in &script.acts {
            net.run_for(*at - net.now());
            act.perform(&mut net, me);
        }
        net.run_for(script.end - net.now());
        let messages = net.act(me, |node, now, out| node.subscribe(now, &TOPIC.into(), out)).ok();
        net.tap();
        Subject { messages, generation: net.core(me).generation(), me, net }
    }

    /// Passes an input from the application.
    pub fn act(&mut self, act: &Act) {
        act.perform(&mut self.net, self.me);
        self.check_sent();
    }

    /// Hands over a datagram, and checks the effects. `addressed` to this node, if not on first
    /// contact.
    pub fn receive(&mut self, from: SocketAddr, datagram: &[u8], is_first_contact: bool) {
        let datagram = if is_first_contact {
            datagram.to_vec()
        } else {
            self.net.addressed(self.me, from, &with_valid_page(datagram))
        };
        // Each call also sends what is due, which would count as an answer to this datagram.
        if self.net.core(self.me).next_gossip() <= self.net.local(self.me) {
            self.net.act(self.me, |node, now, out| node.gossip(now, out));
        }
        self.net.act(self.me, |node, now, out| {
            let before = Before::of(node, now, from, datagram.len());
            node.handle_datagram(now, from, &datagram, out);
            invariants::of_a_datagram(node, now, &before, &datagram, out);
        });
        self.check_sent();
    }

    /// Advances the time, and runs timers when they are due.
    pub fn pass(&mut self, duration: Duration) {
        let end = self.net.now() + duration;
        let before = self.timers();
        while self.net.step(end) {
            self.check_sent();
        }
        let node = self.net.core(self.me);
        invariants::of_timers(node.config(), duration, self.timers() - before);
        invariants::of_the_state(node, self.net.local(self.me));
    }

    /// The number of steps, not counting deliveries of the node's own datagrams.
    fn timers(&self) -> u64 {
        self.net.steps() - self.net.statistics().unreachable
    }

    fn check_sent(&mut self) {
        let sent = self.net.tapped();
        self.net.tap();
        for (_, _, datagram) in &sent {
            invariants::of_what_is_sent(self.net.core(self.me), datagram);
            self.net.note_request(self.me, datagram);
        }
        let node = self.net.core(self.me);
        invariants::of_generations(node, self.generation);
        self.generation = node.generation();
    }
}

/// Corrects the size and hash of a page that fits in one piece, or no mutated page would be read.
fn with_valid_page(datagram: &[u8]) -> Vec<u8> {
    if let Ok((header, Message::Piece(piece))) = Message::decode(datagram)
        && (piece.version, piece.offset, piece.fragment.end) == (0, 0, End::Complete)
    {
        let mut out = Vec::new();
        Message::Piece(Piece { value: ValueId::of(piece.bytes), ..piece })
            .encode(&header, &mut out);
        return out;
    }
    datagram.to_vec()
}

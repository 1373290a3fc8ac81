//! A member that pulls one small write after another doesn't keep the server to itself.

use std::net::SocketAddr;

use grapevine_cluster::internals::{
    AnswerLimit, Instant, Intruder, Message, Outbox, Pull, Query, generation_hash,
};
use grapevine_testkit::forge::Forger;

use super::*;

/// Pulls a small record from the first member twice a second, at the pace of a modem. A real member
/// does so in a busy cluster, but only for as long as its link stays lazy.
struct Trickle {
    forger: Forger<'static>,
    requests: u32,
    next: Instant,
}

impl Intruder for Trickle {
    fn receive(&mut self, _: Instant, _: SocketAddr, datagram: &[u8], _: &mut Outbox) {
        if let Ok((header, _)) = Message::decode(datagram) {
            self.forger.receiver = generation_hash(header.sender, header.generation);
            self.forger.echo = header.token.or(self.forger.echo);
        }
    }

    fn act(&mut self, now: Instant, outbox: &mut Outbox) {
        self.next = now + ms(500);
        self.requests += 1;
        let limit =
            AnswerLimit { datagrams: 10, size: 1_100, gap_micros: 30_000, ..Default::default() };
        let query = Query::Keys(vec!["small"]).encode();
        let pull = Pull { id: self.requests, limit, query: &query };
        outbox.send(addr(0), self.forger.encode(&Message::Pull(pull)));
    }

    fn next(&self) -> Instant {
        self.next
    }
}

#[test]
fn trickle_of_small_pulls_does_not_keep_a_large_value_from_other_members() {
    let sim = unchecked_sim(1);
    put_behind_modem(&sim, 0, ms(300));
    let members = cluster(&sim, 2);
    let [writer, reader] = &members[..] else { unreachable!() };
    writer.shared.set("small", "x".repeat(100)).unwrap();
    let forger = Forger::new();
    let trickle = Trickle { forger, requests: 0, next: sim.engine().now() };
    sim.engine().intrude(forger.addr(), trickle);
    sim.run_for(secs(5));

    writer.shared.set("large", "x".repeat(40_000)).unwrap();
    assert!(sim.run_until(secs(10), || reader.get("large").is_some()));
}

//! A faulty member doesn't keep a node from repairing its table.

use std::net::SocketAddr;

use grapevine_cluster::internals::{
    DeltaMessage, End, Fragment, Heartbeat, Instant, Intruder, Message, Outbox, Status,
    generation_hash,
};
use grapevine_testkit::forge::Forger;
use grapevine_testkit::unchecked_sim;

use super::*;

#[test]
fn member_that_is_always_busy_does_not_hold_up_other_comparisons() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    let [reader, faulty] = &members[..] else { unreachable!() };
    reader.shared.set("color", "green").unwrap();
    sim.run_for(secs(5));
    let generation = |member: &Member| with_core(&member.node, |core, _| core.generation());
    let forger = Forger {
        sender: faulty.node.addr(),
        generation: generation(faulty),
        receiver: generation_hash(reader.node.addr(), generation(reader)),
        ..Forger::new()
    };
    sim.engine().intrude(forger.addr(), AlwaysBusy { forger, next: Instant::ZERO });
    sim.run_for(secs(30));
    // No rumor brings a write from before its writer had any peers.
    let writer = Member::join(sim, at(2));
    writer.shared.set("mode", "fast").unwrap();
    sim.run_for(secs(1));
    sim.engine().begin_join(addr(2).into(), &[addr(0).to_string()]).unwrap();
    assert!(sim.run_until(TIMEOUT, || reader.get("mode").is_some()));
}

/// Tells the first member that its table differs, and answers every pull with "busy".
struct AlwaysBusy {
    forger: Forger<'static>,
    next: Instant,
}

impl Intruder for AlwaysBusy {
    fn receive(&mut self, _: Instant, from: SocketAddr, datagram: &[u8], outbox: &mut Outbox) {
        if let Ok((_, Message::Pull(pull))) = Message::decode(datagram) {
            let fragment = Fragment { id: pull.id, sequence: 0, end: End::Queued };
            let busy = Message::Delta(DeltaMessage { fragment, deltas: &[], referral: None });
            outbox.send(from, self.forger.encode(&busy));
        }
    }

    fn act(&mut self, now: Instant, outbox: &mut Outbox) {
        self.next = now + secs(1);
        let heartbeat = Heartbeat {
            counter: now.as_micros(),
            status: Status::ALIVE,
            fingerprint: 0,
            is_joining: false,
            is_answer: false,
            table_sum: 12_345,
        };
        outbox.send(addr(0), self.forger.encode(&Message::Heartbeat(heartbeat)));
    }

    fn next(&self) -> Instant {
        self.next
    }
}

//! A replay changes nothing even after the state that used to reject it has been dropped.

use std::net::SocketAddr;

use grapevine_cluster::internals::{KEPT_DELETIONS, KEPT_EXPIRIES, Message, Status};
use grapevine_cluster::{EventFilter, Limits, SetOptions};
use grapevine_testkit::forge::records;
use grapevine_testkit::nodes::{is_whole, live_peers};
use grapevine_testkit::recorder::replay;
use grapevine_testkit::{ms, unchecked_sim, with};

use super::*;

const KEY: &str = "session";

#[test]
fn deleted_key_stays_gone_without_its_tombstone() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    let recording = record_a_write(sim, &members[0], Some(secs(5)));
    outlive_tombstone(sim, &members[0]);
    replay(sim, &recording);
    assert_stays(sim, &members, KEY, None, secs(5));
}

#[test]
fn deleted_key_stays_gone_at_a_member_that_never_had_its_tombstone() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    sim.isolate(members[2].node.addr());
    let recording = record_a_write(sim, &members[0], Some(secs(5)));
    outlive_tombstone(sim, &members[0]);
    sim.heal();
    settle(sim, &members, 0);
    replay(sim, &recording);
    assert_stays(sim, &members, KEY, None, secs(5));
}

#[test]
fn deleted_key_from_the_future_stays_gone_when_its_time_has_come() {
    const AHEAD: Duration = secs(700);
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    let writer = Member::new(sim.start_with_clock(builder(2), AHEAD.as_millis() as i64).unwrap());
    sim.run_for(secs(5));
    let written = sim.elapsed();
    let recording = record_a_write(sim, &writer, Some(secs(5)));
    assert_all_read(&members, KEY, Some("admin"));
    outlive_tombstone(sim, &members[0]);
    sim.run_for(written + AHEAD - sim.elapsed());
    replay(sim, &recording);
    assert_stays(sim, &members, KEY, None, secs(5));
}

#[test]
#[ignore = "slow"]
fn deleted_key_without_a_ttl_stays_gone_without_its_tombstone() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    sim.isolate(members[2].node.addr());
    let recording = record_a_write(sim, &members[0], None);
    members[0].shared.delete(KEY).unwrap();
    sim.run_for(secs(1));
    set_and_delete(&members[0], "other", KEPT_DELETIONS, None);
    sim.run_for(secs(90));
    sim.heal();
    settle(sim, &members, 0);
    replay(sim, &recording);
    assert_stays(sim, &members, KEY, None, secs(5));
}

#[test]
fn subscriber_hears_nothing_more_of_a_publisher_that_crashed_long_ago() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 3);
    let inbox = members[0].node.topic("news").unwrap().subscribe();
    sim.engine().tap();
    members[2].node.topic("news").unwrap().publish("hello").unwrap();
    sim.run_for(secs(1));
    members[2].node.stop();
    sim.run_for(secs(10));
    let recording = sim.engine().tapped();
    sim.run_for(secs(600));
    assert!(inbox.try_iter().count() > 0);
    replay(sim, &recording);
    let delivery = inbox.recv_timeout(secs(20));
    assert!(delivery.is_err(), "{delivery:?}");
}

#[test]
fn rumor_does_not_bring_back_a_member_whose_record_was_evicted() {
    let sim = &checked_sim(1);
    let small = |number| builder(number).limits(with!(Limits { peers: 3, ..Limits::default() }));
    let nodes = start_all(sim, 2, small);
    let visit = |number| {
        let visitor = Member::join(sim, small(number));
        sim.run_for(secs(2));
        visitor.node.leave(TIMEOUT).unwrap();
    };
    sim.engine().tap();
    visit(2);
    let mut recording = sim.engine().tapped();
    recording.retain(|(.., datagram)| is_rumor_of_life(datagram));
    assert!(!recording.is_empty());
    for number in 3..6 {
        visit(number);
    }
    let events = nodes[1].subscribe(EventFilter::all());
    sim.run_for(secs(10));
    replay(sim, &recording);
    sim.run_for(secs(5));
    assert_eq!(events.try_iter().find(|event| event.peer() == Some(addr(2).into())), None);
}

/// The survivor has nobody to agree with, so the peer's status still says that it is alive.
#[test]
fn only_peer_stays_failed() {
    let sim = &checked_sim(1);
    let members = cluster(sim, 2);
    sim.engine().tap();
    sim.run_for(secs(5));
    let recording = sim.engine().tapped();
    sim.run_for(ms(10));
    members[1].node.stop();
    sim.run_for(secs(10));
    replay(sim, &recording);
    assert_eq!(live_peers(&members[0].node), []);
}

#[test]
fn only_peer_stays_forgotten_when_its_whole_life_is_replayed() {
    let sim = &unchecked_sim(1);
    sim.engine().tap();
    let members = cluster(sim, 2);
    let recording = sim.engine().tapped();
    sim.run_for(ms(10));
    members[1].node.stop();
    sim.run_for(secs(2 * 3_600));
    replay(sim, &recording);
    assert_eq!(live_peers(&members[0].node), []);
}

/// The precautions against replays must not make the members wait for comparisons.
#[test]
#[ignore = "slow"]
fn rumors_bring_members_back_after_everyone_was_isolated() {
    let time = |seed| {
        let sim = &unchecked_sim(seed);
        let nodes = start_all(sim, 30, builder);
        for node in &nodes {
            sim.isolate(node.addr());
        }
        sim.run_for(secs(30));
        sim.heal();
        let began = sim.elapsed();
        while !is_whole(&nodes) && sim.elapsed() < began + TIMEOUT {
            sim.run_for(ms(100));
        }
        sim.elapsed() - began
    };
    let mean = (0..12).map(time).sum::<Duration>() / 12;
    println!("{mean:?}");
    assert!(mean < ms(2_300));
}

#[test]
fn write_from_a_slow_clock_is_not_fetched_while_no_tombstone_can_be_missing() {
    let sim = &unchecked_sim(1);
    let members = cluster(sim, 2);
    let writer = Member::new(sim.start_with_clock(builder(2), -90_000).unwrap());
    sim.run_for(secs(5));
    writer.shared.set_with(KEY, "admin", SetOptions::new().ttl(secs(60))).unwrap();
    writer.node.stop();
    converge(sim, &members, KEY, Some("admin"));
}

fn is_rumor_of_life(datagram: &[u8]) -> bool {
    matches!(Message::decode(datagram), Ok((_, Message::Rumor(_))))
        && records(datagram).iter().any(|record| record.status == Status::ALIVE)
}

fn record_a_write(
    sim: &Sim,
    writer: &Member,
    ttl: Option<Duration>,
) -> Vec<(PeerAddr, SocketAddr, Vec<u8>)> {
    sim.engine().tap();
    writer.shared.set_with(KEY, "admin", SetOptions::new().ttl(ttl)).unwrap();
    sim.run_for(secs(1));
    sim.engine().tapped()
}

/// Deletes the key, and then enough others for its tombstone to be dropped.
fn outlive_tombstone(sim: &Sim, writer: &Member) {
    writer.shared.delete(KEY).unwrap();
    sim.run_for(secs(1));
    set_and_delete(writer, "other", KEPT_EXPIRIES, Some(secs(1)));
    sim.run_for(secs(70));
    assert!(with_core(&writer.node, |core, _| core.table().get(KEY).is_none()));
}

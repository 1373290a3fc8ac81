//! Hands datagrams that were changed field by field, and byte by byte, to nodes in every state.
//! Checks the invariants after each of them.

use std::collections::BTreeSet;

use grapevine_cluster::Delivery;
use grapevine_cluster::internals::{End, Message};
use grapevine_testkit::hostile::input;
use grapevine_testkit::hostile::mutation::Mutation;
use grapevine_testkit::hostile::states::{STATES, Scene, State};
use grapevine_testkit::hostile::structure::{Collection, Structure};
use grapevine_testkit::hostile::subject::Act;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use crate::cases::cases;

pub fn mutation() -> impl Strategy<Value = Mutation> {
    let numbers = prop_oneof![0..200u64, any::<u64>()];
    (any::<u8>(), any::<u16>(), numbers, any::<u16>())
        .prop_map(|(what, place, number, other)| Mutation { what, place, number, other })
}

pub fn mutate(recorded: &Collection, which: u64, mutations: &[Mutation]) -> Vec<u8> {
    let mut structure = recorded.draw(which).clone();
    for mutation in mutations {
        mutation.apply(&mut structure, recorded.draw(mutation.number));
    }
    structure.datagram()
}

/// A change to a byte: its kind, its position and a value.
type Damage = (u8, u16, u8);

/// Changes, inserts or cuts bytes between the envelope and the checksum.
fn damaged(mut datagram: Vec<u8>, damage: &[Damage]) -> Vec<u8> {
    for (what, place, byte) in damage {
        let end = datagram.len() - 4;
        let at = 4 + usize::from(*place) % (end - 4).max(1);
        match what % 8 {
            0 => drop(datagram.drain(at..end)),
            1 => datagram.insert(at, *byte),
            2..=4 => datagram[at] = *byte,
            _ => datagram[at] ^= 1 << (byte % 8),
        }
    }
    datagram
}

fn damage() -> impl Strategy<Value = Vec<Damage>> {
    // MessagePack markers do more harm than other bytes.
    let byte = prop_oneof![any::<u8>(), 0xc0..=0xdfu8, Just(0xff)];
    prop_oneof![3 => Just(Vec::new()), 1 => vec((any::<u8>(), any::<u16>(), byte), 1..6)]
}

/// How a datagram arrives: usually from its claimed sender, immediately or after a pause.
fn head() -> impl Strategy<Value = [u8; 3]> {
    let ticks =
        prop_oneof![4 => Just(0), 4 => 1..2_000u16, 2 => 2_000..30_000u16, 1 => 0xfff0..=u16::MAX];
    let from = prop_oneof![8 => Just(0u8), 2 => 1..8u8, 1 => 8..16u8];
    (from, ticks).prop_map(|(from, ticks)| [from, ticks.to_le_bytes()[0], ticks.to_le_bytes()[1]])
}

#[test]
fn decoded_datagrams_are_encoded_as_they_were() {
    let scenes = Scene::all();
    let (mut kinds, mut tables, mut seen) = (BTreeSet::new(), BTreeSet::new(), 0);
    for (_, act) in scenes.iter().flat_map(|scene| &scene.sequel) {
        let Act::Datagram(_, bytes) = act else { continue };
        let structure = Structure::of(bytes).unwrap();
        assert_eq!(&structure.datagram(), bytes);
        kinds.insert(Message::decode(bytes).unwrap().1.name());
        tables.extend(structure.kinds_of_tables().into_iter().map(|table| format!("{table:?}")));
        seen += 1;
    }
    assert_eq!(kinds.len(), 16, "only {kinds:?} were recorded, in {seen} datagrams");
    assert_eq!(tables.len(), 10, "{tables:?}");
}

#[test]
fn slow_link_scene_has_the_messages_of_congestion_control() {
    let mut seen = BTreeSet::new();
    for datagram in Scene::new(State::SlowLink).sequel.iter().filter_map(|(_, act)| act.datagram())
    {
        let (header, message) = Message::decode(datagram).unwrap();
        match message {
            Message::Fetch(fetch) if fetch.limit.gap_micros > 0 => seen.insert("pacing gap"),
            Message::Delta(delta)
                if delta.fragment.end == End::Queued && delta.referral.is_some() =>
            {
                seen.insert("busy, with a referral")
            }
            Message::Report(report) if report.peer == header.sender => seen.insert("keepalive"),
            _ => continue,
        };
    }
    assert_eq!(seen.len(), 3, "{seen:?}");
}

#[test]
fn recorded_datagrams_reach_a_subscriber() {
    let scene = Scene::new(State::Busy);
    let mut subject = scene.subject();
    for (at, act) in &scene.sequel {
        subject.pass(*at - subject.net.now());
        subject.act(act);
    }
    assert!(matches!(subject.messages.unwrap().try_recv(), Ok(Delivery::Message(_))));
}

#[test]
#[ignore = "slow"]
fn no_mutated_datagram_violates_an_invariant() {
    let scenes = Scene::all();
    let recorded = Scene::structures(&scenes);
    let datagram = (any::<u64>(), vec(mutation(), 0..5), damage(), head());
    let strategy = (0..STATES.len(), vec(datagram, 1..8));
    let result = TestRunner::new(cases(10_000)).run(&strategy, |(state, datagrams)| {
        let datagrams: Vec<_> = datagrams
            .into_iter()
            .map(|(which, mutations, damage, head)| {
                (head, damaged(mutate(&recorded, which, &mutations), &damage))
            })
            .collect();
        input::run(&scenes, &input::compose(STATES[state], &datagrams));
        Ok(())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

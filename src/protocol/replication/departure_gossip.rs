//! Exchanges [departures](crate::protocol::context::departures) with other members.

use crate::protocol::context::Context;
use crate::protocol::context::departures::is_refuted;
use crate::protocol::path::{Path, Sender};
use crate::protocol::wire::{
    DEPARTURE_BYTES, Departure, DeparturesMessage, Message, put_departure,
};

/// The maximum number of datagrams for one peer in one round.
const MAX_DATAGRAMS: usize = 4;

/// Tells a random peer about the publishers that have departed recently.
pub(crate) fn handle_interval(cx: &mut Context) {
    let news = cx.departures.handle_interval(cx.now, cx.unadjusted_wall_ms());
    tell(cx, news, 1);
}

/// Sends departures to this many random peers, which reply if they know more.
pub(crate) fn tell(cx: &mut Context, mut departures: Vec<Departure>, peers: usize) {
    if departures.is_empty() {
        return;
    }
    for peer in cx.sample(peers) {
        // They may not all fit.
        cx.rng.shuffle(&mut departures);
        send(cx, &cx.path_to(peer), &departures, MAX_DATAGRAMS);
    }
}

pub(crate) fn handle(cx: &mut Context, sender: &Sender, message: &DeparturesMessage<'_>) {
    if sender.is_stranger {
        return;
    }
    let mut corrections = Vec::new();
    for departure in message.departures(sender.generation).flatten() {
        if !is_refuted(&cx.members, &departure) {
            corrections.extend(cx.departures.hear(cx.now, departure));
        }
    }
    send(cx, &cx.source(sender), &corrections, 1);
}

fn send(cx: &mut Context, path: &Path, departures: &[Departure], datagrams: usize) {
    let mut unsent = departures.iter();
    for _ in 0..datagrams {
        let mut bytes = Vec::new();
        while bytes.len() + DEPARTURE_BYTES <= cx.room()
            && let Some(departure) = unsent.next()
        {
            put_departure(&mut bytes, departure, cx.generation());
        }
        if bytes.is_empty() {
            return;
        }
        cx.send(path, &Message::Departures(DeparturesMessage { departures: &bytes }));
    }
}

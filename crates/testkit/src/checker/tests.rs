//! Breaks each rule on purpose, by changing one view of a valid run or by forged datagrams. The
//! checker must report exactly that rule.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use grapevine_cluster::internals::{Content, Engine, Entry, Intruder, Outbox, Status};
use grapevine_cluster::{Config, Event, EventKind, Key, MemberState, Value};

use super::view::Seen;
use super::*;
use crate::liar::Liar;
use crate::with;

const LONG: Duration = Duration::from_secs(3_600);

/// The views of a valid run with writes, deletes, TTLs, a crash, a restart and a leave.
static VALID: LazyLock<Vec<View>> = LazyLock::new(|| {
    let mut sim = Engine::new(11).checked();
    let config = with!(Config { grace: Duration::from_secs(12), ..Config::default() });
    let nodes = sim.cluster(4, config).unwrap();
    for round in 0..12 {
        for (n, node) in nodes.iter().enumerate() {
            sim.set(*node, "count", &(round * 10 + n)).unwrap();
            sim.set(*node, &format!("key{}", round % 4), &n).unwrap();
            sim.set_with_ttl(*node, "brief", &round, Duration::from_millis(700)).unwrap();
            sim.delete(*node, &format!("key{}", (round + 2) % 4)).unwrap();
        }
        sim.run_for(Duration::from_secs(2)).unwrap();
    }
    sim.crash(nodes[3]);
    sim.run_for(Duration::from_secs(8)).unwrap();
    sim.restart(nodes[3]).unwrap();
    sim.set(nodes[3], "count", "anew").unwrap();
    sim.run_for(Duration::from_secs(6)).unwrap();
    sim.leave(nodes[2]).unwrap();
    sim.run_for(Duration::from_millis(100)).unwrap();
    Checker::of(&sim).unwrap().views.clone()
});

/// Makes up an event about a member. Only the library can construct events, so this changes one
/// from the valid run.
fn forged_event(kind: EventKind, about: PeerAddr, its_generation: u64) -> Event {
    let mut events = VALID.iter().flat_map(|view| &view.events);
    let mut event = events.find(|event| event.kind() == kind).unwrap().clone();
    let (Event::NewPeer { peer, generation, .. }
    | Event::PeerFailed { peer, generation, .. }
    | Event::PeerLeft { peer, generation, .. }
    | Event::Delete { peer, generation, .. }
    | Event::Expire { peer, generation, .. }) = &mut event
    else {
        panic!("{kind:?} can't be forged");
    };
    *peer = about;
    *generation = its_generation;
    if let Event::PeerFailed { phi, .. } = &mut event {
        *phi = Some(9.0);
    }
    event
}

/// Changes an event that reports the end of an entry, so that it is about this entry.
fn about_entry(mut event: Event, its_key: Key, entry: &Entry) -> Event {
    if let Event::Delete { key, version, .. } | Event::Expire { key, version, .. } = &mut event {
        *key = its_key;
        *version = entry.version;
    }
    if let (Event::Expire { value, .. }, Content::Value(its_value)) = (&mut event, &entry.content) {
        *value = its_value.clone();
    }
    event
}

/// Returns the first rule that these views break.
fn broken_by(mut checker: Checker, views: &[View]) -> Option<&'static str> {
    views.iter().find_map(|view| checker.check(view).err()).map(|violation| violation.rule)
}

/// Lets `change` spoil the first view that it can, after the cluster has formed. This must break
/// the rule immediately.
fn breaks(rule: Rule, what: &str, mut change: impl FnMut(&mut View) -> Option<()>) {
    let mut views = VALID.clone();
    let later = views.len() / 4;
    let spoiled = views[later..].iter_mut().position(|view| change(view).is_some());
    let spoiled = later + spoiled.expect("a view to change");
    assert_eq!(broken_by(Checker::default(), &views[..=spoiled]), Some(rule.name()), "{what}");
}

/// Finds an entry in a copy of a peer's map. Returns it with the peer, its generation and the key.
fn copied(
    view: &mut View,
    fits: impl Fn(&Entry) -> bool,
) -> Option<(PeerAddr, u64, Key, &mut Entry)> {
    view.members.iter_mut().find_map(|seen| {
        let (peer, generation) = (seen.peer, seen.held.progress.generation);
        let entries = seen.held.entries.as_mut()?;
        let (key, entry) = entries.iter_mut().find(|(_, entry)| fits(entry))?;
        Some((peer, generation, key.clone(), entry))
    })
}

fn is_value(entry: &Entry) -> bool {
    matches!(entry.content, Content::Value(_))
}

/// Finds a peer in this state. Returns it with its address and generation.
fn peer_in(view: &mut View, state: MemberState) -> Option<(PeerAddr, u64, &mut Seen)> {
    let seen = view.members.iter_mut().find(|seen| seen.state == state)?;
    Some((seen.peer, seen.held.progress.generation, seen))
}

/// Removes the first event that `which` selects.
fn remove_event(view: &mut View, which: impl Fn(&Event) -> bool) -> Option<()> {
    let index = view.events.iter().position(which)?;
    view.events.remove(index);
    Some(())
}

#[test]
fn valid_run_breaks_no_rule() {
    assert!(VALID.len() > 1_000, "{}", VALID.len());
    assert_eq!(broken_by(Checker::default(), &VALID), None);
    let events = VALID.iter().flat_map(|view| &view.events);
    let kinds: BTreeSet<String> = events.map(|event| format!("{:?}", event.kind())).collect();
    for kind in ["NewPeer", "PeerAlive", "PeerFailed", "Update", "Delete", "Expire"] {
        assert!(kinds.contains(kind), "{kind} must occur to be checked: {kinds:?}");
    }
}

#[test]
fn forged_state_is_detected() {
    breaks(Rule::OnlyTheOwnerWrites, "a value", |view| {
        let me = view.me;
        let value = view.events.iter_mut().find_map(|event| match event {
            Event::Update { peer, value, .. } if *peer != me => Some(value),
            _ => None,
        })?;
        *value = Value::encode("forged").unwrap();
        Some(())
    });
    breaks(Rule::OnlyTheOwnerWrites, "a tombstone", |view| {
        let (.., entry) = copied(view, |entry| entry.content == Content::Deleted)?;
        entry.content = Content::Expired;
        Some(())
    });
    breaks(Rule::OnlyTheOwnerWrites, "an incarnation", |view| {
        let seen = view.members.first_mut()?;
        seen.status = Status::new(9, seen.state);
        Some(())
    });
    breaks(Rule::OnlyTheOwnerWrites, "a false report of leaving", |view| {
        let (peer, generation, seen) = peer_in(view, MemberState::Alive)?;
        seen.state = MemberState::Left;
        view.events.push(forged_event(EventKind::PeerLeft, peer, generation));
        Some(())
    });
    breaks(Rule::OnlyTheOwnerWrites, "a version", |view| {
        let seen = view.members.iter_mut().find(|seen| seen.held.entries.is_some())?;
        seen.held.progress.max_version += 9;
        Some(())
    });
}

#[test]
fn corrupted_own_map_is_detected() {
    let by_datagram = |view: &View| matches!(view.cause, Cause::Datagram(_)).then_some(());
    breaks(Rule::OwnMapIsOwn, "a version from a datagram", |view| {
        by_datagram(view)?;
        view.own.progress.max_version += 1;
        Some(())
    });
    breaks(Rule::OwnMapIsOwn, "a `gc_version` from a datagram", |view| {
        by_datagram(view)?;
        view.own.progress.gc_version += 1;
        Some(())
    });
    breaks(Rule::OwnMapIsOwn, "a version written twice", |view| {
        let entries = view.own.entries.as_mut()?;
        let (_, entry) = entries.iter_mut().find(|(_, entry)| is_value(entry))?;
        entry.content = Content::Value(Value::encode("other").unwrap());
        Some(())
    });
    breaks(Rule::OwnMapIsOwn, "a key lost", |view| view.own.entries.as_mut()?.pop().map(drop));
    breaks(Rule::OwnMapIsOwn, "a version beyond its own", |view| {
        let entry = Entry::new(view.own.progress.max_version + 5, Content::Deleted, None);
        view.own.entries.as_mut()?.push((Key::from("zzz"), entry));
        Some(())
    });
}

#[test]
fn skipped_version_is_detected() {
    // The copy claims the progress of its owner, but is missing the last write.
    let mut owners = BTreeMap::new();
    breaks(Rule::NothingIsSkipped, "the last write", |view| {
        owners.insert(view.me, view.own.progress);
        let behind = view.members.iter_mut().filter(|seen| seen.held.entries.is_some());
        let (held, owner) = behind
            .filter_map(|seen| Some((&mut seen.held.progress, *owners.get(&seen.peer)?)))
            .find(|(held, owner)| {
                held.generation == owner.generation && held.max_version < owner.max_version
            })?;
        *held = owner;
        Some(())
    });
}

#[test]
fn returning_or_vanishing_value_is_detected() {
    let mut updated = None;
    breaks(Rule::NothingReturns, "an event that is repeated a little later", |view| {
        let (at, me) = (view.at, view.me);
        match &updated {
            Some((other, event)) if *other == at => {
                view.events.push(Event::clone(event));
                Some(())
            }
            _ => {
                let is_update =
                    |event: &&Event| matches!(event, Event::Update { peer, .. } if *peer != me);
                let old = view.events.iter().find(is_update).cloned();
                updated = updated.take().or(old.map(|event| (at, event)));
                None
            }
        }
    });
    breaks(Rule::NothingVanishes, "a deletion without a tombstone", |view| {
        let (peer, generation, key, entry) = copied(view, is_value)?;
        let event = about_entry(forged_event(EventKind::Delete, peer, generation), key, entry);
        view.events.push(event);
        Some(())
    });
}

#[test]
fn ttl_that_ends_late_or_early_is_detected() {
    breaks(Rule::TtlsEndOnTime, "too late", |view| {
        let local = view.local;
        let (.., entry) = copied(view, |entry| {
            is_value(entry) && entry.deadline.is_some_and(|deadline| deadline > local)
        })?;
        entry.deadline = Some(local + LONG);
        Some(())
    });
    breaks(Rule::TtlsEndOnTime, "a value without a TTL", |view| {
        let (peer, generation, key, entry) =
            copied(view, |entry| is_value(entry) && entry.deadline.is_none())?;
        let event = about_entry(forged_event(EventKind::Expire, peer, generation), key, entry);
        view.events.push(event);
        Some(())
    });
}

/// A long delay of one datagram does not excuse late TTLs in others.
#[test]
fn late_ttl_is_detected_after_long_delays() {
    let mut views = VALID.clone();
    let (later, mut versions) = (views.len() / 4, BTreeMap::new());
    let spoiled = views.iter_mut().enumerate().position(|(n, view)| {
        let (at, local) = (view.at, view.local);
        let has_ttl = |entry: &Entry| entry.deadline.is_some_and(|deadline| deadline > local);
        let Some((.., entry)) = copied(view, has_ttl) else { return false };
        let is_new = versions.insert(at, entry.version) != Some(entry.version);
        if n > later && is_new {
            entry.deadline = entry.deadline.map(|deadline| deadline + Duration::from_millis(400));
        }
        n > later && is_new
    });
    let mut checker = Checker::default();
    checker.truth.delays.longest = Duration::from_secs(90);
    let broken = broken_by(checker, &views[..=spoiled.expect("a view to change")]);
    assert_eq!(broken, Some(Rule::TtlsEndOnTime.name()));
}

#[test]
fn clock_at_half_speed_breaks_no_rule() {
    let mut sim = Engine::new(1).checked();
    let nodes = sim.cluster(2, Config::default()).unwrap();
    sim.drift(nodes[0], -500_000);
    sim.set_with_ttl(nodes[0], "brief", &1, Duration::from_secs(5)).unwrap();
    sim.run_for(Duration::from_secs(30)).unwrap();
    assert_eq!(sim.get(nodes[1], nodes[0], "brief"), None);
}

#[test]
fn decreasing_progress_is_detected() {
    breaks(Rule::ProgressNeverDecreases, "a version", |view| {
        view.members
            .iter_mut()
            .find(|seen| seen.held.progress.max_version > 8)?
            .held
            .progress
            .max_version = 1;
        Some(())
    });
    // The next view of a node that has seen the failure.
    let mut failed: Option<(PeerAddr, Seen)> = None;
    breaks(Rule::ProgressNeverDecreases, "a status", |view| {
        let at = view.at;
        if let Some((_, seen)) = failed.as_ref().filter(|(observer, _)| *observer == at) {
            view.members.retain(|member| member.peer != seen.peer);
            view.members.push(Seen { status: Status::ALIVE, ..seen.clone() });
            return Some(());
        }
        let (.., seen) = peer_in(view, MemberState::Failed)?;
        failed.get_or_insert((at, seen.clone()));
        None
    });
    breaks(Rule::OldRunsDoNotReturn, "an older generation", |view| {
        let (peer, generation, seen) = peer_in(view, MemberState::Alive)?;
        seen.held.progress.generation -= 1;
        view.events.push(forged_event(EventKind::NewPeer, peer, generation - 1));
        Some(())
    });
}

#[test]
fn unfounded_failure_is_detected() {
    breaks(Rule::NoNodeIsItsOwnPeer, "its own failure", |view| {
        let (peer, generation) = (view.me, view.own.progress.generation);
        view.events.push(forged_event(EventKind::PeerFailed, peer, generation));
        Some(())
    });
    breaks(Rule::PausesCauseNoFailures, "a peer that was alive a moment ago", |view| {
        let (peer, generation, seen) = peer_in(view, MemberState::Alive)?;
        seen.state = MemberState::Failed;
        view.events.push(forged_event(EventKind::PeerFailed, peer, generation));
        Some(())
    });
}

#[test]
fn missing_or_repeated_event_is_detected() {
    breaks(Rule::EventsMatchTheState, "a missing update", |view| {
        remove_event(view, |event| matches!(event, Event::Update { .. }))
    });
    breaks(Rule::EventsMatchTheState, "a missing failure", |view| {
        remove_event(view, |event| {
            matches!(event, Event::PeerFailed { .. } | Event::PeerAlive { .. })
        })
    });
    breaks(Rule::EventsMatchTheState, "a repeated deletion", |view| {
        let is_delete = |event: &&Event| matches!(event, Event::Delete { .. });
        let event = view.events.iter().find(is_delete)?.clone();
        view.events.push(event);
        Some(())
    });
}

#[test]
fn exceeded_limit_is_detected() {
    breaks(Rule::DatagramsAreBounded, "a datagram", |view| {
        view.largest_datagram = 1_401;
        Some(())
    });
    breaks(Rule::TablesAreBounded, "peers", |view| {
        view.limits.peers = 2;
        Some(())
    });
    breaks(Rule::TablesAreBounded, "keys", |view| {
        view.limits.keys = 1;
        Some(())
    });
    breaks(Rule::TablesAreBounded, "bytes", |view| {
        view.limits.map_bytes = 100;
        Some(())
    });
}

/// An intruder that always has something to do.
struct Restless;

impl Intruder for Restless {
    fn receive(&mut self, _: Instant, _: SocketAddr, _: &[u8], _: &mut Outbox) {}

    fn act(&mut self, _: Instant, _: &mut Outbox) {}

    fn next(&self) -> Instant {
        Instant::ZERO
    }
}

#[test]
fn endless_loop_and_lasting_disagreement_are_detected() {
    let mut sim = Engine::new(1).checked();
    sim.intrude(SocketAddr::from(([10, 9, 9, 9], 9)), Restless);
    assert_eq!(sim.run_for(LONG).unwrap_err().rule, Rule::TimePasses.name());

    let mut sim = Engine::new(1).checked();
    let strangers = [sim.start(Config::default()).unwrap(), sim.start(Config::default()).unwrap()];
    let violation = sim.settle(Duration::from_secs(20)).unwrap_err();
    assert_eq!(violation.rule, Rule::Agreement.name());
    assert!(violation.text.contains(&strangers[1].to_string()), "{violation}");
}

/// A real node accepts forged entries, and the checker does not expect any.
#[test]
fn node_that_accepts_forged_entries_is_detected() {
    let addr = SocketAddr::from(([10, 6, 6, 6], 66));
    let run = |seed| {
        let mut sim = Engine::new(seed).checked();
        let nodes = sim.cluster(4, Config::default()).unwrap();
        sim.run_for(Duration::from_secs(5)).unwrap();
        sim.intrude(addr, Liar::new(seed, addr, &Config::default(), &nodes));
        sim.run_for(Duration::from_secs(20)).err()
    };
    let rules: BTreeSet<&str> = (0..8).filter_map(run).map(|violation| violation.rule).collect();
    assert!(rules.contains(Rule::OnlyTheOwnerWrites.name()), "{rules:?}");
}

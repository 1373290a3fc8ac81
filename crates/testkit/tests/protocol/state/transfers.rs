//! Transfers of maps and large values over networks that lose, delay and reorder datagrams.

use std::time::Duration;

use grapevine_cluster::internals::{
    Change, Content, Delta, DeltaEntry, Digest, Faults, Instant, Packed, Packer, Progress, Replica,
    START_MS, Scope,
};
use grapevine_cluster::{Config, Event, Key, Limits, MemberState, PeerAddr, Value};
use grapevine_testkit::forge::{Forger, delta, record};
use grapevine_testkit::{Net, config, ms, secs, with};

const DELAY: Duration = ms(50);

fn far(faults: Faults) -> Faults {
    faults.with_delay(DELAY..DELAY + ms(1))
}

/// Two members with copies of each other's maps, on a network with these faults.
fn pair(faults: Faults) -> (Net, PeerAddr, PeerAddr) {
    let mut net = Net::new(11);
    let peers = net.cluster(2, config());
    net.settle();
    *net.faults() = faults;
    net.run_for(secs(5));
    (net, peers[0], peers[1])
}

/// Sets a value of this size. Returns the time until `at` has it, and the bytes that the owner sent
/// in the meantime.
fn transfer(
    net: &mut Net,
    owner: PeerAddr,
    at: PeerAddr,
    key: &str,
    size: usize,
) -> (Duration, u64) {
    let sent = net.core(owner).stats().bytes_sent;
    let value = "x".repeat(size);
    net.set(owner, key, &value);
    let text = format!("\"{value}\"");
    let time = net
        .run_until(secs(60), |net| net.get(at, owner, key).as_deref() == Some(&*text))
        .expect("it arrives");
    (time, net.core(owner).stats().bytes_sent - sent)
}

#[test]
fn only_lost_datagrams_are_sent_again() {
    let (mut net, owner, at) = pair(far(Faults::NONE.with_loss(0.1)));
    // The first transfer measures the round trip.
    transfer(&mut net, owner, at, "first", 60_000);
    net.run_for(secs(1));
    let (mut time, mut sent) = (Duration::ZERO, 0);
    for n in 0..10 {
        let (took, bytes) = transfer(&mut net, owner, at, &format!("key{n}"), 60_000);
        (time, sent) = (time + took, sent + bytes);
    }
    assert!(sent < 800_000, "{sent} bytes for 600,000");
    assert!(time < secs(10), "{time:?} for ten values");
}

#[test]
fn reordered_datagrams_are_not_sent_again() {
    let faults = Faults::NONE.with_reordering(0.3).with_reordering_delay(ms(2));
    let (mut net, owner, at) = pair(far(faults));
    transfer(&mut net, owner, at, "first", 60_000);
    transfer(&mut net, owner, at, "warm", 60_000);
    net.run_for(secs(1));
    let (time, sent) = transfer(&mut net, owner, at, "second", 60_000);
    assert!(sent < 66_000, "{sent} bytes for 60,000");
    assert!(time < ms(400), "{time:?}");
}

/// A link of 40 kB/s carries a value of 60 kB in more than a second.
#[test]
fn small_keys_do_not_wait_for_a_large_value() {
    let (mut net, owner, at) = pair(far(Faults::NONE.with_bytes_per_second(40_000)));
    transfer(&mut net, owner, at, "before", 60_000);
    net.set(owner, "large", &"x".repeat(60_000));
    net.run_for(ms(300));
    let mut seen = 0;
    for n in 0..4 {
        assert_eq!(net.get(at, owner, "large"), None, "the large value is still in transfer");
        net.set(owner, "small", &n);
        net.run_for(ms(300));
        seen += usize::from(net.get(at, owner, "small") == Some(n.to_string()));
    }
    assert!(seen >= 3, "{seen} of 4 small values arrived within 300 ms");
    let is_failure = |event: &Event| matches!(event, Event::PeerFailed { .. });
    assert_eq!(
        net.count(at, is_failure) + net.count(owner, is_failure),
        0,
        "heartbeats pass as well"
    );
    assert!(net.run_until(secs(10), |net| net.get(at, owner, "large").is_some()).is_some());
}

/// A member that restarts has thousands of large values to fetch.
#[test]
#[ignore = "slow"]
fn lost_changes_do_not_wait_for_large_values() {
    let (mut net, owner, at) = pair(far(Faults::NONE));
    (0..2_000).for_each(|n| {
        net.set(owner, &format!("large{n}"), &"x".repeat(5_000));
    });
    net.restart(at);
    net.run_for(secs(1));
    net.cut(&[owner], &[at]);
    net.set(owner, "small", "v");
    // The rumor has ended then.
    net.run_for(ms(1_200));
    net.heal();
    assert!(net.run_until(secs(3), |net| net.get(at, owner, "small").is_some()).is_some());
    let missing = net.core(at).members().get(owner).unwrap().map().awaited().count();
    assert!(missing > 500, "{missing} large values are still missing");
}

/// One member is behind a link of 40 kB/s, and sets 30 values of 60 kB.
#[test]
fn values_of_a_slow_member_do_not_block_those_of_others() {
    let mut net = Net::new(12);
    let nodes = net.cluster(3, config());
    net.run_for(secs(5));
    let slow = Faults::NONE.with_bytes_per_second(40_000);
    net.faults_in(1, Scope::Node(nodes[0]), slow);
    (0..30).for_each(|n| {
        net.set(nodes[0], &format!("k{n}"), &"x".repeat(60_000));
    });
    net.run_for(secs(5));
    let missing = net.core(nodes[2]).map(nodes[0]).unwrap().awaited().count();
    assert!(missing > 20, "{missing} values are on their way");
    net.set(nodes[1], "k", &"x".repeat(5_000));
    assert!(net.run_until(secs(2), |net| net.get(nodes[2], nodes[1], "k").is_some()).is_some());
}

/// The large value alone could use every datagram that may be in flight.
#[test]
fn values_take_turns_within_a_small_limit() {
    let mut net = Net::new(12);
    let mut config = config();
    config.limits.transfer_datagrams = 8;
    let nodes = net.cluster(3, config);
    *net.faults() = far(Faults::NONE);
    net.run_for(secs(5));
    net.set(nodes[0], "large", &"x".repeat(60_000));
    net.run_for(ms(200));
    net.set(nodes[1], "small", &"x".repeat(3_000));
    assert!(net.run_until(ms(500), |net| net.get(nodes[2], nodes[1], "small").is_some()).is_some());
    assert_eq!(net.get(nodes[2], nodes[0], "large"), None);
}

#[test]
fn message_outlasts_a_transfer_of_the_whole_map_that_omits_it() {
    let key = Key::from("grapevine/message/0");
    let content = Content::Value(Value::encode("hello").unwrap());
    let message =
        DeltaEntry { key: key.clone(), version: 2, content, ttl: Some(secs(60)), continues: false };
    let first = Delta { generation: 1, from: 1, to: 2, owner_version: 2, ..Delta::default() };
    let whole =
        Delta { from: 0, to: 9, gc_version: 5, owner_version: 9, omits_transient: true, ..first };
    let mut copy = Replica::empty(1);
    for (delta, entry) in [(first, Some(message)), (whole, None)] {
        copy.apply(Instant::ZERO, &delta, entry.into_iter(), &Limits::default(), |_| (), |_| ());
        assert!(copy.map().get(&key).is_some() && copy.sum().is_some(), "{delta:?}");
    }
}

#[test]
fn transfer_of_the_whole_map_does_not_bring_back_an_expired_message() {
    let key = Key::from("grapevine/message/0");
    let content = Content::Value(Value::encode("hello").unwrap());
    let message =
        DeltaEntry { key: key.clone(), version: 2, content, ttl: Some(secs(1)), continues: false };
    let first = Delta { generation: 1, from: 1, to: 2, owner_version: 2, ..Delta::default() };
    let whole = Delta { from: 0, to: 9, gc_version: 5, owner_version: 9, ..first };
    let limits = Limits::default();
    let mut copy = Replica::empty(1);
    copy.apply(Instant::ZERO, &first, [message.clone()].into_iter(), &limits, |_| (), |_| ());
    let later = Instant::ZERO + secs(2);
    assert!(copy.expire_next(later).is_some());
    copy.apply(later, &whole, [message].into_iter(), &limits, |_| (), |_| ());
    assert!(copy.map().get(&key).is_none());
}

/// The member asks for the value before the others have it, and gives up for a while.
#[test]
fn large_value_of_an_owner_out_of_reach_comes_from_others() {
    let mut net = Net::new(12);
    let nodes = net.cluster(3, config());
    net.run_for(secs(5));
    let (owner, at) = (nodes[0], nodes[2]);
    net.cut(&[owner], &[at]);
    net.run_for(secs(5));
    let slow = Faults::NONE.with_bytes_per_second(40_000);
    net.faults_in(1, Scope::Node(owner), slow);
    net.set(owner, "large", &"x".repeat(60_000));
    net.run_for(ms(20));
    net.set(owner, "small", &1);
    let is_known = |net: &Net| net.get(at, owner, "large").is_some();
    let took = net.run_until(secs(60), is_known).expect("it arrives within a minute");
    // Depending on the seed it takes 4 to 21 s, because the owner's link is slow.
    assert!(took < secs(25), "{took:?}");
}

/// The link is cut before the large value arrives. The small one stays readable until then.
#[test]
fn old_value_stays_while_nobody_has_the_new_one() {
    let (mut net, owner, at) = pair(far(Faults::NONE));
    net.set(owner, "k", "small");
    net.run_for(secs(2));
    net.set(owner, "k", &"x".repeat(5_000));
    net.run_for(ms(60));
    net.cut(&[owner], &[at]);
    net.run_for(secs(40));
    assert_eq!(net.get(at, owner, "k").as_deref(), Some("\"small\""));
    net.set(owner, "other", "v");
    net.heal();
    let has_all = |net: &Net| net.get(at, owner, "k").is_some_and(|value| value.len() > 5_000);
    assert!(net.run_until(secs(5), has_all).is_some());
}

/// Requests for overwritten values do not delay the last one.
#[test]
fn last_of_several_quick_changes_of_a_large_value_arrives_at_once() {
    let (mut net, owner, at) = pair(far(Faults::NONE));
    for letter in ["a", "b", "c", "d"] {
        net.set(owner, "k", &letter.repeat(5_000));
        net.run_for(ms(30));
    }
    let has_last = |net: &Net| net.get(at, owner, "k").is_some_and(|value| value.contains('d'));
    assert!(net.run_until(ms(500), has_last).is_some());
}

/// The old value stays readable until the new one has arrived.
#[test]
fn large_value_replaces_the_old_one_at_once() {
    let (mut net, owner, at) = pair(far(Faults::NONE.with_loss(0.3)));
    transfer(&mut net, owner, at, "key", 20_000);
    net.take_events(at);
    net.set(owner, "key", &"y".repeat(20_000));
    while net.get(at, owner, "key").is_some_and(|value| !value.starts_with("\"y")) {
        net.run_for(ms(1));
    }
    assert!(net.get(at, owner, "key").is_some());
    assert!(matches!(&net.take_events(at)[..], [Event::Update { .. }]));
}

#[test]
#[ignore = "slow"]
fn long_transfer_passes_a_path_with_a_small_mtu() {
    for mtu in [1_200, 1_240] {
        let (mut net, owner, at) = pair(Faults::NONE.with_largest(mtu - 48));
        transfer(&mut net, owner, at, "short", 60_000);
        assert_eq!(net.statistics().lost, 0);
        (0..2_000).for_each(|n| _ = net.set(owner, &format!("key{n}"), &"x".repeat(100)));
        assert!(net.run_until(ms(200), Net::agrees).is_some());
        assert!(net.statistics().lost > 0, "large datagrams were tried");
    }
}

#[test]
fn members_with_different_datagram_sizes_exchange_everything() {
    let mut net = Net::new(13);
    let sizes = [576, 1_400, 8_900, 65_507];
    let first = net.start(with!(Config { max_datagram: sizes[0], ..config() }));
    let others = sizes[1..].iter().map(|size| {
        let max_datagram = *size;
        net.join(with!(Config { max_datagram, send_budget: 1 << 20, ..config() }), &[first])
    });
    let peers: Vec<PeerAddr> = [first].into_iter().chain(others.collect::<Vec<_>>()).collect();
    for (n, peer) in peers.iter().enumerate() {
        net.set(*peer, "large", &"x".repeat(20_000 + n));
        (0..50).for_each(|key| _ = net.set(*peer, &format!("key{key}"), &"y".repeat(100)));
    }
    assert!(net.run_until(secs(5), Net::agrees).is_some());
}

/// A delta that overtakes an earlier one has to wait. Its TTLs run in the meantime.
#[test]
fn ttls_run_while_entries_wait_for_earlier_ones() {
    let (mut net, owner, at) = pair(far(Faults::NONE.with_loss(0.2)));
    let keys: Vec<String> = (0..300).map(|n| format!("key{n}")).collect();
    for key in &keys {
        net.set_with_ttl(owner, key, &"x".repeat(500), secs(30));
    }
    let last = &keys[keys.len() - 1];
    net.run_until(secs(20), |net| net.get(at, owner, last).is_some()).expect("all arrive");
    for key in &keys {
        let left = |node: PeerAddr| {
            let deadline = net
                .core(node)
                .map(owner)
                .and_then(|map| map.get(key)?.deadline)
                .expect("it has a TTL");
            deadline - net.local(node)
        };
        assert!(
            left(at) <= left(owner) + DELAY + ms(3),
            "{key}: {:?} and {:?}",
            left(at),
            left(owner)
        );
    }
}

/// A peer may send any version as the end of the range.
#[test]
fn requested_range_may_end_before_it_starts() {
    let mut net = Net::new(12);
    let peers = net.cluster(2, config());
    for n in 0..9 {
        net.set(peers[0], &format!("key{n}"), &n);
    }
    let now = net.local(peers[0]);
    let progress = Progress { max_version: 5, ..net.core(peers[0]).members().own().progress() };
    for until in [1, 5, 6] {
        let mut digest = Digest { owner: peers[0], progress, until };
        let members = net.core(peers[0]).members();
        assert_eq!(Packer::for_answers(1_200).put(members, now, &mut digest, 0), Packed::All);
        assert_eq!(digest.progress.max_version, until.max(5));
    }
}

/// A forged delta may have a different value for a version that the copy already has. A transfer
/// accepts it, so subscribers need an event.
#[test]
fn another_value_under_the_same_version_is_an_update() {
    let mut replica = Replica::default();
    replica.restart(
        Instant::ZERO,
        &Progress { generation: 1, max_version: 0, gc_version: 0 },
        |_| (),
    );
    let mut changes = Vec::new();
    // Each GC version is above the versions of the copy, and so begins a transfer.
    for (value, gc_version) in [("truth", 0), ("lie", 10), ("lie", 20)] {
        let delta = Delta {
            generation: 1,
            from: 0,
            to: gc_version + 5,
            gc_version,
            owner_version: gc_version + 5,
            ..Delta::default()
        };
        let content = Content::Value(Value::encode(value).unwrap());
        let entry = DeltaEntry {
            key: Key::from("key"),
            version: 2,
            content,
            ttl: Some(secs(9)),
            continues: false,
        };
        replica.apply(
            Instant::ZERO,
            &delta,
            [entry].into_iter(),
            &Limits::default(),
            |c| changes.push(c),
            |_| (),
        );
    }
    let updates = changes.iter().map(|change| match change {
        Change::Update { value, .. } => value.to_string(),
        other => format!("{other:?}"),
    });
    let updates: Vec<String> = updates.collect();
    assert_eq!(updates, ["\"truth\"", "\"lie\""]);
}

/// The server answers with a newer value than the one that the reader knows of.
#[test]
fn large_value_does_not_overtake_earlier_changes() {
    let (mut net, owner, at) = pair(far(Faults::NONE));
    let read = |net: &Net, key| net.get(at, owner, key)?.trim_matches('"').parse::<u32>().ok();
    for n in 0..300 {
        net.set(owner, "small", &n);
        net.set(owner, "large", &format!("{n:03000}"));
        net.run_for(ms(10));
        assert!(read(&net, "large") <= read(&net, "small"));
    }
    assert!(read(&net, "large") > Some(250), "{:?}", read(&net, "large"));
}

/// The answer waits in the socket until the TTL has expired, and no tombstone follows.
#[test]
fn answer_that_waited_in_a_pause_does_not_extend_a_ttl() {
    let (mut net, owner, at) = pair(far(Faults::NONE));
    (0..20).for_each(|n| _ = net.set_with_ttl(owner, &format!("k{n}"), &"x".repeat(500), secs(5)));
    net.run_for(ms(120));
    net.crash(owner);
    net.pause(at);
    net.run_for(secs(10));
    net.resume(at);
    net.run_for(ms(10));
    assert_eq!(net.get(at, owner, "k19"), None);
}

/// A cut in one direction may stop a transfer for longer than the grace period. While the owner is
/// alive, its old entries stay readable. Otherwise they would vanish and return.
#[test]
fn stalled_transfer_hides_nothing() {
    let mut net = Net::new(1);
    let grace = secs(12);
    let node = net.start(with!(Config { grace, ..config() }));
    let forger = Forger::new();
    let owner = forger.sender;
    let whole =
        forger.part(owner, delta(START_MS, 0, 5), &[("kept", 3, "here"), ("large", 5, "too")]);
    net.inject(node, forger.addr(), &forger.rumor(&[record(owner, START_MS, 5)]));
    net.inject(node, forger.addr(), &forger.delta(&whole));
    // A full transfer begins, as after a garbage collection at the owner. Only its first part
    // arrives.
    let anew = Delta {
        generation: START_MS,
        from: 0,
        to: 4,
        gc_version: 8,
        owner_version: 9,
        ..Delta::default()
    };
    net.inject(
        node,
        forger.addr(),
        &forger.delta(&forger.part(owner, anew, &[("kept", 3, "here")])),
    );
    for beat in 1..4 * grace.as_secs() {
        net.inject(node, forger.addr(), &forger.heartbeat(beat));
        net.run_for(secs(1));
        let held = net.core(node).members().get(owner).map(|member| member.map().has_stale());
        assert_eq!((net.state(node, owner), held), (Some(MemberState::Alive), Some(true)));
        assert_eq!(net.get(node, owner, "large").as_deref(), Some("\"too\""), "after {beat} s");
    }
}

/// The map is larger than a datagram. A new or restarted node has it after a few round trips.
#[test]
fn newcomers_receive_maps_at_once() {
    for nodes in [1, 8] {
        let (mut sim, nodes) = Net::settled(41, nodes);
        *sim.faults() = Faults::NONE.with_delay(ms(1)..Duration::from_micros(1_001));
        for n in 0..20 {
            sim.set(nodes[0], &format!("key{n}"), &"v".repeat(700));
        }
        sim.run_for(secs(5));
        let newcomer = sim.join(Config::default(), &nodes[..1]);
        let has_all =
            |sim: &Net| (0..20).all(|n| sim.get(newcomer, nodes[0], &format!("key{n}")).is_some());
        let took = sim.run_until(secs(5), has_all);
        assert!(took.is_some_and(|took| took < ms(20)), "of {}: {took:?}", nodes.len());
        sim.run_for(secs(5));
        sim.restart(newcomer);
        let took = sim.run_until(secs(5), has_all);
        assert!(took.is_some_and(|took| took < ms(20)), "restarted, of {}: {took:?}", nodes.len());
    }
}

#[test]
fn values_of_a_crashed_member_do_not_hold_up_other_values() {
    let (mut net, nodes) = Net::settled(1, 10);
    *net.faults() = Faults::NONE.with_delay(ms(1)..ms(2));
    for n in 0..200 {
        net.set(nodes[9], &format!("key{n}"), &"x".repeat(1_500));
    }
    net.run_for(ms(9));
    net.crash(nodes[9]);
    net.run_for(ms(500));
    net.set(nodes[1], "large", &"x".repeat(5_000));
    let has_spread =
        |net: &Net| nodes[..9].iter().all(|at| net.get(*at, nodes[1], "large").is_some());
    let took = net.run_until(secs(30), has_spread);
    assert!(took.is_some_and(|took| took < ms(100)), "{took:?}");
}

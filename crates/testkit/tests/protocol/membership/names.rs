//! The story that events and watches tell about each name.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{
    Change, Event, EventFilter, EventKind, MemberFilter, MemberState, Node, Watch,
};
use grapevine_testkit::nodes::*;
use grapevine_testkit::{checked_sim, ms, secs};

/// The waiting changes, as `added NAME ADDRESS` and so on.
fn changes(watch: &Watch) -> Vec<String> {
    let describe = |change: Change| match change {
        Change::Added(entry) => format!("added {} {}", entry.name, entry.peer.ip()),
        Change::Updated(entry) => format!("updated {}", entry.name),
        Change::Removed(entry) => {
            format!("removed {} {}", entry.name, entry.peer.ip())
        }
    };
    std::iter::from_fn(|| watch.try_recv().ok()).map(describe).collect()
}

/// A watch of `role` whose first changes have been read.
fn watch(node: &Node) -> Watch {
    let watch = node.watch("role");
    changes(&watch);
    watch
}

#[test]
fn slow_reader_sees_a_name_leave_its_old_address_before_it_appears_at_a_reused_one() {
    each_seed(|sim| {
        let nodes = cluster(sim, 2);
        let events = nodes[0].subscribe(EventFilter::all().with_current_state());
        let start = |name, number| {
            let node = sim.start(member(name, number)).unwrap();
            sim.run_for(secs(1));
            node
        };
        for old in [start("mover", 2), start("other", 3)] {
            old.leave(secs(5)).unwrap();
        }
        let moved = start("mover", 3);

        let mut address = None;
        for event in events.try_iter().filter(|event| event.name().is_some_and(|it| *it == "mover"))
        {
            match event {
                Event::PeerAlive { peer, .. } | Event::Update { peer, .. } => {
                    assert_eq!(*address.get_or_insert(peer), peer);
                }
                Event::PeerLeft { .. } | Event::PeerForgotten { .. } => address = None,
                _ => {}
            }
        }
        assert_eq!(address, Some(moved.addr()));
    });
}

#[test]
fn name_is_reported_gone_when_another_member_takes_its_address() {
    for pause in [ms(0), ms(500), secs(10)] {
        each_seed(|sim| {
            let mut nodes = cluster(sim, 3);
            let events = nodes[0].subscribe(EventFilter::all());
            let watch = watch(&nodes[0]);
            nodes.pop();
            sim.run_for(pause);
            let _other = sim.start(member("other", 2)).unwrap();
            sim.run_for(secs(10));
            assert_eq!(story(&events), ["peer_failed m2", "peer_forgotten m2", "peer_alive other"]);
            assert_eq!(changes(&watch), ["removed m2 10.0.0.3", "added other 10.0.0.3"]);
        });
    }
}

#[test]
fn name_is_reported_gone_when_a_member_without_a_name_takes_its_address() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 3);
        let events = nodes[0].subscribe(EventFilter::all());
        nodes.pop();
        let _other = sim.start(at(2).seed(addr(0))).unwrap();
        sim.run_for(secs(10));
        let expected = ["peer_failed m2", "peer_forgotten m2", "peer_alive 10.0.0.3:9000"];
        assert_eq!(story(&events), expected);
    });
}

#[test]
fn name_that_moves_is_reported_gone_before_it_is_reported_alive_again() {
    for size in [2, 3, 5] {
        for pause in [ms(0), secs(10)] {
            each_seed(|sim| {
                let mut nodes = cluster(sim, size);
                let events = nodes[0].subscribe(EventFilter::all());
                let watch = watch(&nodes[0]);
                nodes.remove(1).stop();
                sim.run_for(pause);
                nodes.push(sim.start(member("m1", 9)).unwrap());
                sim.run_for(secs(20));
                assert_eq!(
                    story(&events),
                    ["peer_failed m1", "peer_forgotten m1", "peer_alive m1"]
                );
                assert_eq!(changes(&watch), ["removed m1 10.0.0.2", "added m1 10.0.0.10"]);
                assert!(
                    nodes.iter().all(|node| node.members(MemberFilter::all()).len() == nodes.len())
                );
            });
        }
    }
}

#[test]
fn member_that_restarts_at_once_keeps_its_entries_and_shards() {
    each_seed(|sim| {
        sim.set_faults(round_trip(ms(40)));
        let mut nodes = cluster(sim, 3);
        nodes[2].set("role/extra", 1).unwrap();
        sim.run_for(secs(1));
        let watch = watch(&nodes[0]);
        let owners = nodes[0].owners("key", 3, MemberFilter::alive());
        nodes[2].stop();
        nodes[2] = sim.start(member("m2", 2).initial("large", "x".repeat(50_000))).unwrap();
        let has_gap = || {
            nodes[0].owners("key", 3, MemberFilter::alive()) != owners
                || nodes[0].find("role").len() < 3
        };
        assert!(!sim.run_until(secs(10), has_gap));
        assert_eq!(changes(&watch), ["removed m2 10.0.0.3"], "only the key that it no longer has");
        assert_eq!(nodes[0].stats().restarts, 1);
    });
}

#[test]
fn clone_takes_nothing_from_the_original_until_that_is_gone() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 3);
        let events = nodes[0].subscribe(EventFilter::all());
        let watch = watch(&nodes[0]);
        let owners = nodes[0].owners("key", 9, MemberFilter::alive());
        nodes.push(sim.start(member("m1", 9)).unwrap());
        assert!(
            !sim.run_until(secs(20), || nodes[0].owners("key", 9, MemberFilter::alive()) != owners)
        );
        for node in &nodes {
            assert_eq!(node.owners("key", 9, MemberFilter::alive()), owners);
            assert_eq!(node.member("m1").unwrap().peer, nodes[1].addr());
            let clone = node.member(nodes[3].addr()).unwrap();
            assert!(clone.duplicate && clone.state == MemberState::Alive);
            assert_eq!(node.members(MemberFilter::alive()).len(), 3);
            assert_eq!(node.members(MemberFilter::in_state(MemberState::Alive)).len(), 4);
        }
        assert!(story(&events).is_empty() && changes(&watch).is_empty());
        assert_eq!([1, 3, 0].map(|index| nodes[index].stats().name_conflicts), [1, 1, 0]);
        assert_eq!([1, 3].map(|index| nodes[index].health().as_str()), ["joined", "duplicate"]);
        assert!(!nodes[3].health().is_ready());
        nodes[3].wait_joined(secs(0)).unwrap();
        assert_eq!(nodes[3].shared().stale_reason(), None);

        nodes[1].leave(MINUTE).unwrap();
        sim.run_for(secs(1));
        assert!(nodes[3].health().is_ready());
        assert_eq!(story(&events), ["peer_left m1", "peer_forgotten m1", "peer_alive m1"]);
        assert_eq!(changes(&watch), ["removed m1 10.0.0.2", "added m1 10.0.0.10"]);
    });
}

#[test]
fn node_that_meets_a_clone_and_its_original_together_picks_the_original() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        // The map of the original takes longer to arrive.
        nodes[1].set("large", "x".repeat(30_000)).unwrap();
        let _clone = sim.start(member("m1", 9)).unwrap();
        let late = sim.start(at(5)).unwrap();
        sim.run_for(secs(20));
        late.join([addr(0)], MINUTE).unwrap();
        assert_eq!(late.member("m1").unwrap().peer, nodes[1].addr());
    });
}

#[test]
fn member_that_moves_after_a_crash_does_not_see_its_own_entries_deleted() {
    each_seed(|sim| {
        let _nodes = cluster(sim, 3);
        let first = sim.start(member("web", 8)).unwrap();
        sim.run_for(secs(1));
        first.stop();
        let moved = sim.start(member("web", 9)).unwrap();
        let events = moved.subscribe(EventFilter::all());
        sim.run_for(secs(20));
        let own = std::iter::from_fn(|| events.try_recv().ok());
        let own = own.filter(|event| event.peer() == Some(moved.addr()));
        let kinds: Vec<EventKind> = own.map(|event| event.kind()).collect();
        assert_eq!(kinds, [EventKind::PeerForgotten, EventKind::Update]);
    });
}

#[test]
fn duplicate_that_is_gone_too_does_not_inherit_the_name() {
    for is_paused in [true, false] {
        each_seed(|sim| {
            let nodes = cluster(sim, 4);
            let clone = sim.start(member("m1", 9)).unwrap();
            sim.run_for(secs(20));
            let events = nodes[3].subscribe(EventFilter::all());
            if is_paused {
                sim.pause(nodes[3].addr());
            } else {
                nodes[0].stop();
                nodes[2].stop();
            }
            nodes[1].stop();
            clone.stop();
            sim.run_for(MINUTE);
            sim.resume(nodes[3].addr());
            sim.run_for(MINUTE);
            let mut story = story(&events);
            story.retain(|line| line.ends_with("m1"));
            assert_eq!(story, ["peer_failed m1"]);
        });
    }
}

#[test]
fn duplicate_that_is_gone_does_not_inherit_the_name_when_the_address_of_the_holder_is_reused() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 4);
        let clone = sim.start(member("m1", 9)).unwrap();
        sim.run_for(secs(20));
        let events = nodes[3].subscribe(EventFilter::all());
        sim.pause(nodes[3].addr());
        clone.stop();
        nodes[1].stop();
        nodes[1] = sim.start(member("other", 1)).unwrap();
        sim.run_for(MINUTE);
        sim.resume(nodes[3].addr());
        sim.run_for(MINUTE);
        let story = story(&events);
        assert!(!story.contains(&"peer_alive m1".to_owned()), "{story:?}");
    });
}

#[test]
fn member_that_wakes_up_does_not_vouch_for_a_heartbeat_from_before() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        sim.pause(nodes[1].addr());
        sim.run_for(secs(3));
        nodes[2].stop();
        sim.run_for(secs(40));
        let events = nodes[0].subscribe(EventFilter::all());
        sim.resume(nodes[1].addr());
        sim.run_for(MINUTE);
        assert_eq!(story(&events), ["peer_alive m1"]);
    });
}

#[test]
fn entries_of_a_member_that_returns_follow_even_if_the_filter_hides_its_return() {
    each_seed(|sim| {
        let nodes = cluster(sim, 3);
        let kinds = [EventKind::Update, EventKind::PeerFailed];
        let events = nodes[0].subscribe(EventFilter::all().kinds(kinds).with_current_state());
        while events.try_recv().is_ok() {}
        sim.pause(nodes[1].addr());
        sim.run_for(secs(20));
        sim.resume(nodes[1].addr());
        sim.run_for(secs(20));
        let kinds: Vec<_> = std::iter::from_fn(|| Some(events.try_recv().ok()?.kind())).collect();
        assert_eq!(kinds, [EventKind::PeerFailed, EventKind::Update]);
    });
}

#[test]
fn member_that_was_away_hears_of_nobody_without_a_name() {
    each_seed(|sim| {
        let nodes = cluster(sim, 4);
        let events = nodes[3].subscribe(EventFilter::all());
        sim.pause(nodes[3].addr());
        sim.run_for(secs(4));
        nodes[2].stop();
        let again = sim.start(member("m2", 2)).unwrap();
        sim.run_for(secs(3));
        again.stop();
        sim.run_for(secs(5));
        let _moved = sim.start(member("m2", 9)).unwrap();
        sim.run_for(secs(5));
        sim.heal();
        sim.run_for(MINUTE);
        let story = story(&events);
        assert!(story.iter().all(|line| !line.starts_with("peer_alive 10.")), "{story:?}");
        assert_eq!(listed(&nodes[3]), ["m0 alive", "m1 alive", "m2 alive", "m3 alive"]);
    });
}

/// Suspends `m1` while `m2` to `m4` crash, and starts two newcomers whose seed is `seed`. Returns
/// what these and `m0` report after `m1` has woken up.
fn wake_up(sim: &Sim, seed: u8) -> Vec<String> {
    let mut nodes = cluster(sim, 5);
    sim.pause(nodes[1].addr());
    let everyone: Vec<_> = (0..20).map(|number| addr(number).into()).collect();
    sim.cut(&[nodes[1].addr()], &everyone);
    nodes.truncate(2);
    sim.run_for(MINUTE);
    let newcomer = |number| at(number).name(format!("new{number}")).seed(addr(seed));
    nodes.extend([10, 11].map(|number| sim.start(newcomer(number)).unwrap()));
    sim.run_for(MINUTE);
    let events = [0, 2, 3].map(|index| nodes[index].subscribe(EventFilter::all()));
    sim.heal();
    sim.run_for(MINUTE);
    assert!(is_whole(&nodes));
    events.iter().flat_map(story).collect()
}

#[test]
fn member_that_wakes_up_brings_nobody_back_to_life() {
    for seed in [0, 1] {
        each_seed(|sim| {
            let is_about_the_dead =
                |line: &String| ["m2", "m3", "m4"].iter().any(|it| line.ends_with(it));
            let mut story = wake_up(sim, seed);
            story.retain(|line| is_about_the_dead(line) && !line.starts_with("peer_forgotten"));
            assert_eq!(story, [""; 0]);
        });
    }
}

#[test]
fn newcomer_gets_to_know_a_member_that_it_reaches_only_through_others() {
    each_seed(|sim| {
        let nodes = cluster(sim, 6);
        sim.cut(&[addr(9).into()], &[nodes[3].addr()]);
        let new = sim.start(member("new", 9)).unwrap();
        let events = new.subscribe(EventFilter::all());
        new.wait_joined(secs(3)).unwrap();
        assert_eq!(new.find("role").len(), 7);
        let mut all = std::iter::from_fn(|| events.recv_timeout(secs(20)).ok());
        assert!(!all.any(|event| matches!(event, Event::PeerFailed { .. })));
    });
}

#[test]
fn only_restarts_without_a_leave_count_against_a_member() {
    let sim = checked_sim(1);
    let mut nodes = cluster(&sim, 3);
    for (leaves, number) in [(true, 2), (true, 10), (true, 10), (false, 10)] {
        assert!(!nodes[0].metrics().contains("_total{peer="));
        if leaves {
            nodes[2].leave(secs(5)).unwrap();
        }
        nodes[2].stop();
        nodes[2] = sim.start(member("m2", number)).unwrap();
        sim.run_for(secs(5));
    }
    assert_eq!(nodes[0].stats().restarts, 4);
    assert!(nodes[0].metrics().contains("member_restarts_total{peer=\"m2\"} 1\n"));
}

#[test]
#[ignore = "slow"]
fn metrics_show_which_member_flaps_and_which_crash_loops() {
    let sim = checked_sim(1);
    let mut nodes = cluster(&sim, 5);
    for round in 0..4 {
        sim.isolate(nodes[3].addr());
        sim.run_for(secs(12));
        sim.heal();
        // It returns at a new address each time.
        nodes[4].stop();
        nodes[4] = sim.start(member("m4", 10 + round)).unwrap();
        sim.run_for(secs(30));
    }
    let metrics = nodes[0].metrics();
    for line in [
        "grapevine_member_failures_total{peer=\"m3\"} 4\n",
        "grapevine_member_restarts_total{peer=\"m3\"} 0\n",
        "grapevine_member_restarts_total{peer=\"m4\"} 4\n",
        "grapevine_failures_total 8\n",
        "grapevine_restarts_total 4\n",
    ] {
        assert!(metrics.contains(line), "{line} is missing in {metrics}");
    }
    assert!(!nodes[3].metrics().contains("failures_total{peer=\"m0\"}"), "m0 is not to blame");
    sim.run_for(secs(3_700));
    assert!(!nodes[0].metrics().contains("_total{peer="), "old counts are dropped");
}

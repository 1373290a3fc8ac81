//! Names, joins, owners and updates, through the API that applications use.

use std::collections::BTreeSet;

use grapevine_cluster::sim::{Faults, Link, Sim};
use grapevine_cluster::{
    Builder, Error, Event, EventFilter, EventKind, Health, MemberFilter, MemberState, Node,
    PeerAddr, Update, Value,
};
use grapevine_testkit::nodes::{MINUTE, each_seed, live_peers};
use grapevine_testkit::{checked_sim, ms, secs, sized, unchecked_sim};

/// A network with this loss and a delay of 5 to 25 ms.
fn network(loss: f64) -> Faults {
    Faults::NONE.with_loss(loss).with_delay(ms(5)..ms(25))
}

/// Starts members named `{prefix}-0` and so on, and waits until they all know each other.
fn cluster(sim: &Sim, prefix: &str, size: usize, with: impl Fn(Builder) -> Builder) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for n in 0..size {
        let builder = Node::builder().name(format!("{prefix}-{n}"));
        nodes.push(sim.start(with(builder.seeds(nodes.first().map(Node::addr)))).unwrap());
    }
    settle(sim, &nodes);
    nodes
}

#[track_caller]
fn settle(sim: &Sim, nodes: &[Node]) {
    let knows_all =
        |node: &Node| node.members(MemberFilter::alive().without_self()).len() == nodes.len() - 1;
    assert!(
        sim.run_until(MINUTE, || nodes.iter().all(|it| knows_all(it) && it.health().is_ready()))
    );
}

fn at(peer: PeerAddr) -> Builder {
    Node::builder().bind(peer.socket_addr())
}

fn count(events: &grapevine_cluster::Subscription, kind: EventKind) -> usize {
    std::iter::from_fn(|| events.try_recv().ok()).filter(|event| event.kind() == kind).count()
}

#[test]
fn member_that_returns_with_its_name_replaces_its_entry_and_keeps_its_keys() {
    for pause in [ms(0), ms(10_000)] {
        each_seed(|sim| {
            sim.set_faults(network(0.02));
            let mut nodes = cluster(sim, "web", 6, |builder| builder);
            let owners = |node: &Node| -> Vec<_> {
                let owner = |key: u8| {
                    node.member(node.owners([key], 1, MemberFilter::alive())[0]).unwrap().name
                };
                (0..100).map(owner).collect()
            };
            let (before, old) = (owners(&nodes[0]), nodes.pop().unwrap().addr());
            sim.run_for(pause);
            let builder = Node::builder().name("web-5").initial("new", 1).seed(nodes[1].addr());
            let new = sim.start(builder).unwrap();
            let events = new.subscribe(EventFilter::all());
            assert!(nodes[0].wait_until(MINUTE, |node| node.value("web-5", "new").is_some()));
            assert_eq!(owners(&nodes[0]), before);
            let distinct: BTreeSet<PeerAddr> =
                nodes[0].owners("key", 10, MemberFilter::alive()).into_iter().collect();
            assert!(distinct.len() == 6 && !distinct.contains(&old));
            sim.run_for(ms(10_000));
            nodes.push(new);
            assert!(
                nodes
                    .iter()
                    .all(|node| node.members(MemberFilter::all()).len() == 6
                        && owners(node) == before)
            );
            assert_eq!(count(&events, EventKind::NameConflict), 0);
        });
    }
}

#[test]
#[ignore = "slow"]
fn two_live_members_with_one_name_are_told_and_stay() {
    each_seed(|sim| {
        sim.set_faults(network(0.02));
        let mut nodes = cluster(sim, "web", 20, |builder| builder);
        nodes.push(sim.start(Node::builder().name("web-7").seed(nodes[0].addr())).unwrap());
        let events = [7, 20, 3].map(|n| nodes[n].subscribe(EventFilter::all()));
        sim.run_for(ms(30_000));
        assert_eq!(events.map(|events| count(&events, EventKind::NameConflict)), [1, 1, 0]);
        let with_duplicates = MemberFilter::in_state(MemberState::Alive);
        assert!(nodes.iter().all(|node| node.members(&with_duplicates).len() == 21));
    });
}

#[test]
fn name_ends_with_the_node_that_had_it() {
    let sim = checked_sim(1);
    let mut nodes = cluster(&sim, "web", 2, |builder| builder);
    let peer = nodes.pop().unwrap().addr();
    for name in [Some("db"), None] {
        let builder = name.into_iter().fold(at(peer), Builder::name);
        let node = sim.start(builder.seed(nodes[0].addr())).unwrap();
        sim.run_for(ms(1_000));
        assert_eq!(nodes[0].member(peer).unwrap().name, node.name());
        assert!(nodes[0].member("web-1").is_none());
    }
}

/// The order was computed from docs/internals/PROTOCOL.md by another implementation. It must never
/// change.
#[test]
fn owners_are_the_same_in_all_releases() {
    const ANNA: [usize; 5] = [3, 0, 4, 1, 2];
    let sim = checked_sim(1);
    let nodes = cluster(&sim, "web", 5, |builder| builder);
    let numbers = |peers: Vec<PeerAddr>| -> Vec<usize> {
        peers.iter().flat_map(|peer| nodes.iter().position(|node| node.addr() == *peer)).collect()
    };
    assert!(
        nodes.iter().all(|node| numbers(node.owners("anna", 9, MemberFilter::alive())) == ANNA)
    );
    let [_, second, _, fourth, last] = ANNA;
    for (n, role) in [(second, "db"), (fourth, "db"), (last, "web")] {
        nodes[n].set("role", role).unwrap();
    }
    sim.run_for(ms(1_000));
    assert_eq!(
        numbers(nodes[0].owners("anna", 9, MemberFilter::alive().with_text("role", "db", None))),
        [second, fourth]
    );
    assert_eq!(
        numbers(nodes[0].owners("anna", 3, MemberFilter::alive().with_key("role"))),
        [second, fourth, last]
    );
}

#[test]
#[ignore = "slow"]
fn join_returns_with_all_maps_while_members_write_and_fail() {
    // With some seeds, transfers are left waiting for the crashed member, or the loss
    // makes a link look slow.
    for seed in 1..=sized(26, 100) {
        let sim = &checked_sim(seed);
        sim.set_faults(network(0.05));
        let large = "x".repeat(20_000);
        let mut nodes = cluster(sim, "web", 12, |builder| builder.initial("large", &large));
        (0..500).for_each(|n| _ = nodes[3].set(&format!("key/{n}"), n).unwrap());
        sim.run_for(ms(5_000));
        let node = sim.start(Node::builder().seeds([nodes[0].addr(), nodes[11].addr()])).unwrap();
        let mut round = 0;
        while node.wait_joined(ms(20)).is_err() {
            round += 1;
            assert!(round < 400 && node.health() == Health::Joining, "seed {seed}");
            nodes[1].set(&format!("new/{round}"), &large[..3_000]).unwrap();
            nodes[2].set("large", format!("{round}{large}")).unwrap();
            nodes.truncate(if round == 5 { 11 } else { 12 });
        }
        assert!(nodes.iter().all(|other| node.value(other.name(), "large").is_some()));
        assert_eq!(node.find("key/").len(), 500);
    }
}

#[test]
#[ignore = "slow"]
fn join_waits_for_the_whole_list_of_members() {
    each_seed(|sim| {
        sim.set_faults(network(0.0));
        let mut nodes = cluster(sim, "web", 10, |builder| builder.initial("role", "web"));
        sim.set_faults(Faults::NONE.with_loss(0.3).with_delay(ms(5)..ms(25)));
        for _ in 0..10 {
            let node = sim.start(Node::builder().seed(nodes[0].addr())).unwrap();
            node.wait_joined(MINUTE).unwrap();
            assert_eq!(node.find("role").len(), 10);
            nodes.push(node);
        }
    });
}

#[test]
#[ignore = "slow"]
fn join_waits_for_entries_that_are_on_their_way() {
    for seed in 1..=sized(3, 100) {
        // The map is too large for the invariant checker.
        let sim = &unchecked_sim(seed);
        sim.set_faults(network(0.0));
        let nodes = cluster(sim, "web", 2, |builder| builder);
        sim.cut(&[nodes[0].addr()], &[nodes[1].addr()]);
        (0..5_000).for_each(|n| _ = nodes[0].set(&format!("key/{n}"), &[n; 50][..]).unwrap());
        sim.run_for(ms(500));
        sim.heal();
        assert!(nodes[1].wait_until(MINUTE, |node| node.value("web-0", "key/100").is_some()));
        nodes[1].join([nodes[0].addr()], MINUTE).unwrap();
        assert_eq!(nodes[1].find("key/").len(), 5_000);
    }
}

#[test]
#[ignore = "slow"]
fn join_does_not_wait_for_members_that_came_later() {
    each_seed(|sim| {
        sim.set_faults(network(0.0));
        let large = "x".repeat(50_000);
        let with =
            |keys| (0..keys).fold(Node::builder(), |it, n| it.initial(format!("{n}"), &large));
        let seed = sim.start(with(50)).unwrap();
        let node = sim.start(Node::builder().seed(seed.addr())).unwrap();
        assert!(node.wait_joined(ms(400)).is_err());
        let later = sim.start(with(70).seed(node.addr())).unwrap();
        // Its map then takes over ten seconds, and can't win a race with the seed's.
        let uplink = Link::UNLIMITED.with_bytes_per_second(300_000);
        sim.set_links(later.addr(), uplink, Link::UNLIMITED);
        node.wait_joined(MINUTE).unwrap();
        assert_eq!(node.member(later.addr()).unwrap().state, MemberState::Joining);
    });
}

#[test]
fn newcomers_do_not_take_each_other_for_the_cluster() {
    each_seed(|sim| {
        sim.set_faults(network(0.0));
        let old = sim.start(Node::builder().initial("role", "old")).unwrap();
        let new: [PeerAddr; 2] = ["10.1.0.1:9000", "10.1.0.2:9000"].map(|it| it.parse().unwrap());
        sim.cut(&[old.addr()], &new);
        let new = new.map(|peer| sim.start(at(peer).seeds(new).seed(old.addr())).unwrap());
        assert!(new[0].wait_joined(ms(1_400)).is_err() && live_peers(&new[0]) == [new[1].addr()]);
        sim.heal();
        new[0].wait_joined(MINUTE).unwrap();
        assert!(new[0].value(old.addr(), "role").is_some());
    });
}

#[test]
fn members_with_one_list_of_seeds_start_a_cluster() {
    for running in [1, 2, 3] {
        each_seed(|sim| {
            sim.set_faults(network(0.02));
            let all = [1, 2, 3].map(|n| format!("10.1.0.{n}"));
            let start = |ip| sim.start(Node::builder().bind(format!("{ip}:9000")).seeds(&all));
            let nodes: Vec<Node> = all[..running].iter().map(|ip| start(ip).unwrap()).collect();
            nodes.iter().for_each(|node| node.wait_joined(ms(6_000)).unwrap());
            assert!(nodes.iter().all(|node| node.members(MemberFilter::all()).len() == running));
        });
    }
}

#[test]
#[ignore = "slow"]
fn join_of_a_running_node_merges_two_clusters() {
    each_seed(|sim| {
        sim.set_faults(network(0.05));
        let [one, other] =
            ["a", "b"].map(|name| cluster(sim, name, 40, |builder| builder.initial("role", name)));
        one[7].join([other[9].addr()], MINUTE).unwrap();
        assert_eq!(one[7].find("role").len(), 80);
        one[7].join([one[8].addr()], MINUTE).unwrap();
    });
}

#[test]
fn newcomer_on_the_callers_side_does_not_confirm_a_join() {
    each_seed(|sim| {
        let nodes = cluster(sim, "a", 2, |builder| builder);
        let start_beside = |node: &Node| sim.start(Node::builder().seed(node.addr())).unwrap();
        let [near, far] = [&nodes[0], &nodes[1]].map(start_beside);
        sim.cut(&[nodes[0].addr(), near.addr()], &[nodes[1].addr(), far.addr()]);
        // The seed still counts as alive, but the caller can't learn about `far`.
        let joined = nodes[0].join([nodes[1].addr()], ms(10_000));
        assert!(matches!(joined, Err(Error::NotJoined { .. })), "{joined:?}");
    });
}

#[test]
fn error_of_a_join_says_what_happened_at_each_seed() {
    let sim = checked_sim(1);
    let other = sim.start(Node::builder().cluster("test")).unwrap();
    let node = sim.start(Node::builder()).unwrap();
    let seeds = [other.addr().to_string(), "10.9.9.9".into(), "nowhere".into(), "127.0.0.1".into()];
    // The other cluster logs this only once a minute, but has to answer each time.
    for _ in 0..2 {
        let error = node.join(&seeds, ms(500)).unwrap_err().to_string();
        for part in [
            "seed 10.0.0.0:9000 belongs to the cluster \"test\"",
            "seed 10.9.9.9:9000 does not answer",
            "seed nowhere:9000 does not resolve",
            "seed 127.0.0.1:9000 is a loopback address",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }
    assert!(matches!(node.join(["a:b"], MINUTE), Err(Error::Config { .. })));
}

#[test]
#[ignore = "slow"]
fn initial_keys_can_be_read_when_a_peer_is_alive() {
    each_seed(|sim| {
        sim.set_faults(network(0.1));
        let nodes = cluster(sim, "base", 8, |builder| builder);
        let (events, mut newcomers) = (nodes[5].subscribe(EventFilter::all()), Vec::new());
        // The last ten are restarts.
        for n in 0..20 {
            let builder = Node::builder().bind(format!("10.1.0.{}:9000", n % 10));
            let builder = builder.name(format!("web-{}", n % 10)).seed(nodes[0].addr());
            newcomers.drain(..usize::from(n >= 10));
            let large = format!("{n}{}", "x".repeat(5_000));
            let builder = builder.initial("large", &large).initial("role", n);
            newcomers.push(sim.start(builder).unwrap());
            let generation = newcomers.last().unwrap().generation();
            let is_alive = |event: &Event| matches!(event, Event::PeerAlive { generation: its, .. } if *its == generation);
            let alive = std::iter::from_fn(|| events.recv_timeout(MINUTE).ok()).find(is_alive);
            let name = alive.unwrap().name().unwrap().clone();
            assert_eq!(name, &*format!("web-{}", n % 10));
            assert_eq!(nodes[5].value(&name, "role"), Value::encode(&n).ok());
            assert_eq!(nodes[5].value(&name, "large"), Value::encode(&large).ok());
        }
    });
}

#[test]
#[ignore = "slow"]
fn no_member_sees_a_part_of_an_update() {
    each_seed(|sim| {
        sim.set_faults(network(0.2));
        let nodes = cluster(sim, "web", 6, |builder| builder);
        let (owner, mut seen) = (&nodes[1], BTreeSet::new());
        let value = |n: u64| Value::encode(&format!("{n:0>200}")).ok();
        for round in 0..200_u64 {
            // Other writes vary where the datagram boundary falls.
            (0..round % 9).for_each(|n| _ = owner.set(&format!("{n}"), value(round).unwrap()));
            // One key often stays the same, and one is deleted at times.
            let changes =
                |n: u64| [value(n), value(n / 4), value(n).filter(|_| !n.is_multiple_of(3))];
            owner
                .update(Update::from_iter(["a", "b", "c"].into_iter().zip(changes(round))))
                .unwrap();
            sim.run_until(ms(60), || {
                for node in &nodes {
                    let read = ["a", "b", "c"].map(|key| node.value(owner.addr(), key));
                    let n = read[0].as_ref().map(|a| a.as_str().unwrap().parse().unwrap());
                    assert!(read == n.map_or([None, None, None], changes), "{n:?}");
                    seen.insert((node.addr(), n));
                }
                false
            });
        }
        assert!(seen.len() > 300, "{}", seen.len());
        let error = owner
            .update(Update::from_iter(["a", "b", "c", "d"].map(|key| (key, value(7)))))
            .unwrap_err();
        assert!(matches!(error, Error::UpdateTooLarge { len: 860, limit: 800, .. }), "{error}");
    });
}

#[test]
#[ignore = "slow"]
fn clusters_stay_apart_when_an_address_is_reused() {
    // Before the failure is detected, and after it. The new seed may answer late.
    for (pause, delay) in [(0, 0), (10_000, 0), (0, 1_200)] {
        each_seed(|sim| {
            sim.set_faults(network(0.02));
            let [mut one, mut other] = ["a", "b"].map(|name| cluster(sim, name, 5, |it| it));
            let reused = one.pop().unwrap().addr();
            sim.run_for(ms(pause));
            sim.cut(&[reused], &[other[0].addr()]);
            other.push(sim.start(at(reused).seed(other[0].addr())).unwrap());
            sim.run_for(ms(delay));
            sim.heal();
            sim.run_for(MINUTE);
            settle(sim, &one);
            settle(sim, &other);
            one[1].join([reused], MINUTE).unwrap();
            settle(sim, &[one, other].concat());
        });
    }
}

#[test]
fn restarted_member_is_found_without_a_live_seed() {
    for pause in [ms(1), MINUTE] {
        each_seed(|sim| {
            sim.set_faults(network(0.02));
            let mut nodes = cluster(sim, "web", 5, |builder| builder);
            let seed = nodes.remove(0).addr();
            let peer = nodes.pop().unwrap().addr();
            sim.run_for(pause);
            nodes.push(sim.start(at(peer).seed(seed)).unwrap());
            settle(sim, &nodes);
        });
    }
}

#[test]
fn last_member_stays_ready_and_shows_its_isolation() {
    let sim = checked_sim(1);
    let mut nodes = cluster(&sim, "web", 3, |builder| builder);
    let crashed = nodes.pop().unwrap().addr();
    sim.run_for(ms(5_000));
    nodes.remove(0).leave(MINUTE).unwrap();
    let last = &nodes[0];
    assert!(!sim.run_until(MINUTE, || !last.health().is_ready()));
    assert_eq!(last.member(crashed).unwrap().state, MemberState::Failed);
    assert_eq!(last.health(), Health::Isolated);
    assert!(last.metrics().contains("grapevine_isolated 1\n"));
}

#[test]
fn seed_starts_the_cluster_although_its_first_visitor_is_gone() {
    each_seed(|sim| {
        sim.set_faults(network(0.0));
        let seed = Node::builder().bind("10.0.0.1:9000").seed("10.0.0.1:9000");
        let seed = sim.start(seed).unwrap();
        let visitor = sim.start(Node::builder().bind("10.0.0.2:9000").seed(seed.addr())).unwrap();
        sim.run_for(ms(1_500));
        assert_eq!(seed.health(), Health::Joining);
        visitor.leave(ms(500)).unwrap();
        seed.wait_joined(ms(3_000)).unwrap();
    });
}

#[test]
fn maps_of_crashed_members_wait_until_a_slow_join_is_over() {
    for size in [500, 10_000] {
        let sim = &unchecked_sim(1);
        let mut nodes = cluster(sim, "web", 8, |builder| builder);
        let keys = 200_000 / size;
        for node in &nodes {
            for key in 0..keys {
                node.set(&format!("key/{key}"), "x".repeat(size)).unwrap();
            }
        }
        let node = slow_newcomer(sim, &nodes[0]);
        for crashed in nodes.split_off(2) {
            crashed.stop();
        }
        // The link needs 13 s for the two live maps, and 50 s for all.
        node.wait_joined(secs(35)).unwrap();
        assert_eq!(node.find("key/").len(), 2 * keys);
        assert!(sim.run_until(secs(120), || node.stats().bytes_received > 1_600_000));
    }
}

#[test]
fn join_waits_for_a_member_that_was_briefly_out_of_reach() {
    for seed in 1..=sized(4, 40) {
        let sim = &unchecked_sim(seed);
        let nodes = cluster(sim, "web", 4, |builder| builder);
        for (number, node) in nodes.iter().cycle().take(16).enumerate() {
            node.set(&format!("large/{number}"), "x".repeat(50_000)).unwrap();
        }
        let node = slow_newcomer(sim, &nodes[0]);
        sim.isolate(nodes[1].addr());
        sim.run_for(secs(14));
        sim.heal();
        node.wait_joined(MINUTE).unwrap();
        assert_eq!(node.find("large/").len(), 16, "seed {seed}");
    }
}

/// Lets a cluster settle, and runs the first two seconds of a join at 256 kbit/s.
fn slow_newcomer(sim: &Sim, seed: &Node) -> Node {
    sim.run_for(secs(20));
    let node = sim.start(Node::builder().seed(seed.addr())).unwrap();
    let link = Link::UNLIMITED.with_bytes_per_second(32_000).with_delay(ms(30));
    sim.set_links(node.addr(), link, link);
    sim.run_for(secs(2));
    node
}

#[test]
fn addresses_are_given_as_for_a_socket() {
    let sim = unchecked_sim(1);
    let node = sim.start(Node::builder().bind(("10.0.0.1", 9004))).unwrap();
    assert_eq!(node.addr().to_string(), "10.0.0.1:9004");
    for builder in [Node::builder().bind("9004"), Node::builder().advertise("10.0.0.1")] {
        let error = sim.start(builder).unwrap_err().to_string();
        assert!(error.contains("expected ADDRESS:PORT"), "{error}");
    }
}

//! Finding the cluster: seeds that restart or are gone, unreliable DNS, and remembered peers.

use grapevine_cluster::keyring::{Keyring, SecretKey};
use grapevine_cluster::sim::{DnsFaults, Sim};
use grapevine_cluster::{Health, Limits, MemberFilter, Node};
use grapevine_testkit::nodes::live_peers;
use grapevine_testkit::nodes::*;
use grapevine_testkit::{checked_sim, ms, secs};

fn publish(sim: &Sim, hostname: &str, numbers: impl IntoIterator<Item = u8>) {
    sim.set_hostname(hostname, numbers.into_iter().map(|number| addr(number).ip()));
}

#[test]
#[ignore = "slow"]
fn restarted_seed_is_ready_only_with_its_cluster() {
    // How it exits, how long it is away, and where it returns.
    for (leaves, away, number) in [(true, 2, 0), (true, 7_200, 0), (false, 0, 0), (false, 0, 50)] {
        for size in [2, 3, 12] {
            each_seed(|sim| {
                publish(sim, "first", [0]);
                let mut nodes = start_all(sim, size, |number| at(number).seed("first"));
                // Lookups have become rare by now.
                sim.run_for(secs(200));
                if leaves {
                    nodes[0].leave(MINUTE).unwrap();
                }
                nodes[0].stop();
                sim.run_for(secs(if size > 3 { away.min(100) } else { away }));
                publish(sim, "first", [number]);
                nodes[0] = sim.start(at(number).seed("first")).unwrap();
                nodes[0].wait_joined(secs(8)).unwrap();
                assert_eq!(nodes[0].members(MemberFilter::alive()).len(), nodes.len());
            });
        }
    }
}

#[test]
fn restarted_node_without_seeds_is_ready_only_with_its_cluster() {
    for (leaves, away) in [(true, 0), (true, 100), (false, 0), (false, 100)] {
        each_seed(|sim| {
            let first = sim.start(at(0)).unwrap();
            let other = |number| at(number).seed(addr(0)).initial("service", "web");
            let _others = [1, 2, 3].map(|number| sim.start(other(number)).unwrap());
            sim.run_for(secs(20));
            if leaves {
                first.leave(MINUTE).unwrap();
            }
            first.stop();
            sim.run_for(secs(away));
            let first = sim.start(at(0)).unwrap();
            first.wait_joined(secs(5)).unwrap();
            assert_eq!(first.find("service").len(), 3);
        });
    }
}

#[test]
fn restarted_node_without_seeds_is_found_although_it_is_nobodys_seed() {
    for (leaves, away) in [(true, 0), (true, 100), (false, 0), (false, 100)] {
        each_seed(|sim| {
            let start = |number| sim.start(at(number).name(format!("m{number}"))).unwrap();
            let mut nodes = [0, 1, 2].map(start);
            for node in &nodes[1..] {
                node.join([addr(0)], MINUTE).unwrap();
            }
            for (number, node) in (0..).zip(&mut nodes) {
                sim.run_for(secs(10));
                if leaves {
                    node.leave(MINUTE).unwrap();
                }
                node.stop();
                sim.run_for(secs(away));
                *node = start(number);
                node.wait_joined(secs(5)).unwrap();
                assert_eq!(listed(node), ["m0 alive", "m1 alive", "m2 alive"]);
            }
        });
    }
}

#[test]
fn node_that_was_just_asked_to_join_does_not_start_a_cluster() {
    each_seed(|sim| {
        let first = sim.start(at(0).initial("service", "web")).unwrap();
        first.wait_joined(MINUTE).unwrap();
        sim.set_faults(round_trip(ms(600)));
        let second = sim.start(at(1)).unwrap();
        sim.run_for(ms(2_800));
        sim.engine().begin_join(addr(1).into(), &[addr(0).to_string()]).unwrap();
        second.wait_joined(MINUTE).unwrap();
        assert_eq!(second.find("service").len(), 1);
    });
}

#[test]
fn node_whose_requests_to_join_are_lost_does_not_start_a_cluster() {
    each_seed(|sim| {
        let first = sim.start(at(0).initial("service", "web")).unwrap();
        first.wait_joined(MINUTE).unwrap();
        let second = sim.start(at(1)).unwrap();
        sim.isolate(second.addr());
        sim.engine().begin_join(addr(1).into(), &[addr(0).to_string()]).unwrap();
        sim.run_for(secs(10));
        sim.heal();
        second.wait_joined(MINUTE).unwrap();
        assert_eq!(second.find("service").len(), 1);
    });
}

#[test]
fn new_cluster_is_ready_after_three_intervals_even_if_a_visitor_leaves_early() {
    for visit in [None, Some(ms(10)), Some(ms(100)), Some(secs(2))] {
        each_seed(|sim| {
            let first = sim.start(at(0)).unwrap();
            let error = first.wait_joined(ms(1)).unwrap_err();
            assert!(error.to_string().contains("has no seeds"), "{error}");
            let visitor = sim.start(at(1).seed(addr(0))).unwrap();
            if let Some(visit) = visit {
                sim.run_for(visit);
                visitor.leave(secs(1)).unwrap();
            }
            first.wait_joined(MINUTE).unwrap();
            assert!(sim.elapsed() < ms(3_200), "{visit:?}: {:?}", sim.elapsed());
        });
    }
}

/// Restarts the first of three members whose seed is its hostname. `before` runs while it is down,
/// and `after` right after its start.
fn restart_seed(sim: &Sim, others: &[u8], before: impl Fn(), after: impl Fn()) {
    publish(sim, "first", others.iter().copied().chain([0]));
    let node = |number| at(number).name(format!("m{number}")).seed("first");
    let mut nodes = [0, 1, 2].map(|number| sim.start(node(number)).unwrap());
    sim.run_for(secs(100));
    nodes[0].leave(MINUTE).unwrap();
    before();
    nodes[0] = sim.start(node(0)).unwrap();
    after();
    nodes[0].wait_joined(MINUTE).unwrap();
    assert_eq!(listed(&nodes[0]), ["m0 alive", "m1 alive", "m2 alive"]);
}

#[test]
fn restarted_seed_is_found_while_the_lookups_of_the_others_hang() {
    each_seed(|sim| {
        let outage = || {
            sim.set_dns_faults(DnsFaults::NONE.with_delay(secs(10)).with_failure(1.0));
            sim.run_for(ms(1_100));
            sim.set_dns_faults(DnsFaults::NONE);
        };
        restart_seed(sim, &[], outage, || ());
    });
}

#[test]
fn restarted_seed_is_found_among_many_dead_addresses() {
    each_seed(|sim| restart_seed(sim, &Vec::from_iter(100..200), || (), || ()));
}

#[test]
fn pause_does_not_use_up_the_patience_of_a_restarted_seed() {
    each_seed(|sim| {
        let pause = || {
            sim.run_for(ms(1));
            sim.pause(addr(0).into());
            sim.run_for(secs(4));
            sim.resume(addr(0).into());
        };
        restart_seed(sim, &[], || (), pause);
    });
}

#[test]
fn restarted_seed_keeps_waiting_once_a_contact_has_got_through() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 2);
        nodes[0].leave(MINUTE).unwrap();
        sim.cut_one_way(&[addr(0).into()], &[addr(1).into()]);
        nodes[0] = sim.start(member("m0", 0)).unwrap();
        sim.run_for(secs(10));
        sim.heal();
        nodes[0].wait_joined(MINUTE).unwrap();
        assert_eq!(listed(&nodes[0]), ["m0 alive", "m1 alive"]);
    });
}

#[test]
fn seed_is_slow_to_start_a_cluster_beside_one_that_refuses_it() {
    each_seed(|sim| {
        let node = |number| at(number).seed(addr(0)).seed(addr(1));
        let _running = sim.start(node(0)).unwrap();
        sim.run_for(secs(10));
        let mistaken = sim.start(node(1).cluster("typo")).unwrap();
        let error = mistaken.wait_joined(secs(20)).unwrap_err().to_string();
        assert!(error.contains("belongs to the cluster"), "{error}");
        mistaken.wait_joined(secs(20)).unwrap();
    });
}

#[test]
fn newcomers_that_remember_only_each_other_wait_for_their_seed() {
    each_seed(|sim| {
        let node = |number| at(number).seed(addr(0)).data_dir(format!("peers-{number}"));
        let first = sim.start(node(1)).unwrap();
        let second = sim.start(node(2).seed(addr(1))).unwrap();
        sim.run_for(MINUTE);
        assert_eq!([first.health(), second.health()], [Health::Joining; 2]);
    });
}

#[test]
fn restarted_seed_waits_long_enough_for_a_long_interval() {
    each_seed(|sim| {
        let node = |number| at(number).seed(addr(0)).interval(secs(20));
        let mut nodes = [0, 1].map(|number| sim.start(node(number)).unwrap());
        sim.run_for(secs(300));
        nodes[0].leave(MINUTE).unwrap();
        nodes[0] = sim.start(node(0)).unwrap();
        nodes[0].wait_joined(MINUTE).unwrap();
        assert_eq!(live_peers(&nodes[0]), [nodes[1].addr()]);
    });
}

/// Only the seed may conclude that there is no cluster. The other newcomer has waited a long time,
/// but that says nothing, because nobody was looking for it.
#[test]
fn node_that_waited_for_the_seed_does_not_start_a_cluster_with_it() {
    each_seed(|sim| {
        let mut nodes = cluster(sim, 2);
        nodes[0].leave(MINUTE).unwrap();
        let waiting = sim.start(member("waiting", 5)).unwrap();
        sim.run_for(secs(20));
        nodes[0] = sim.start(member("m0", 0)).unwrap();
        waiting.wait_joined(MINUTE).unwrap();
        assert_eq!(listed(&waiting), ["m0 alive", "m1 alive", "waiting alive"]);
    });
}

#[test]
fn cluster_starts_although_dns_returns_a_few_addresses_at_a_time() {
    for most in [1, 3] {
        each_seed(|sim| {
            publish(sim, "all", 0..10);
            sim.set_dns_faults(DnsFaults::NONE.with_max_addresses(most));
            start_all(sim, 10, |number| at(number).seed("all"));
        });
    }
}

#[test]
fn seed_does_not_start_a_cluster_while_its_lookup_is_under_way() {
    each_seed(|sim| {
        let old = sim.start(at(0)).unwrap();
        publish(sim, "other", [0]);
        sim.set_dns_faults(DnsFaults::NONE.with_delay(secs(10)));
        let new = sim.start(at(1).seed(addr(1)).seed("other")).unwrap();
        new.wait_joined(MINUTE).unwrap();
        assert_eq!(live_peers(&new), [old.addr()]);
    });
}

#[test]
fn node_joins_when_dns_comes_up() {
    each_seed(|sim| {
        publish(sim, "all", 0..2);
        sim.set_dns_faults(DnsFaults::NONE.with_failure(1.0));
        let nodes = [0, 1].map(|number| sim.start(at(number).seed("all")).unwrap());
        let error = nodes[0].wait_joined(MINUTE).unwrap_err().to_string();
        assert!(error.contains("seed all:9000 does not resolve"), "{error}");
        sim.heal();
        assert!(sim.run_until(secs(6), || is_whole(&nodes)));
    });
}

#[test]
fn member_without_seeds_finds_its_peers_after_they_have_restarted_out_of_reach() {
    for has_names in [true, false] {
        each_seed(|sim| {
            let named = |number: u8| at(number).name(format!("m{number}")).seed("all");
            let node = |number| if has_names { named(number) } else { at(number).seed(addr(0)) };
            publish(sim, "all", 0..2);
            let pair = start_all(sim, 2, node);
            let third = sim.start(at(2)).unwrap();
            third.join([addr(0)], MINUTE).unwrap();
            sim.run_for(secs(10));
            drop(pair);
            sim.run_for(secs(20));
            sim.cut(&[third.addr()], &[addr(0).into(), addr(1).into()]);
            let mut nodes = start_all(sim, 2, node);
            sim.heal();
            nodes.push(third);
            sim.run_for(secs(20));
            assert!(is_whole(&nodes));
        });
    }
}

#[test]
fn named_clusters_stay_apart_when_their_seed_gets_a_reused_address() {
    each_seed(|sim| {
        let mut ours = cluster(sim, 3);
        ours.pop();
        sim.run_for(secs(10));
        publish(sim, "theirs", [2, 3]);
        let start = |number| sim.start(at(number).name(format!("x{number}")).seed("theirs"));
        let theirs = [2, 3].map(|number| start(number).unwrap());
        sim.run_for(secs(300));
        assert!(is_whole(&ours) && is_whole(&theirs));
    });
}

#[test]
fn remembered_peers_stand_in_for_a_seed_that_is_gone() {
    each_seed(|sim| {
        let node = |number: u8| at(number).seed(addr(0)).data_dir(format!("peers-{number}"));
        let mut nodes = start_all(sim, 4, node);
        nodes.remove(0).stop();
        sim.run_for(secs(10));
        nodes[0].stop();
        nodes[0] = sim.start(node(1)).unwrap();
        nodes[0].wait_joined(secs(10)).unwrap();
        assert_eq!(nodes[0].members(MemberFilter::alive().without_self()).len(), 2);
    });
}

#[test]
fn node_without_seeds_waits_for_its_remembered_peers() {
    each_seed(|sim| {
        let first = || at(0).data_dir("peers");
        let nodes = start_all(sim, 2, |number| if number == 0 { first() } else { member("m1", 1) });
        nodes[0].leave(MINUTE).unwrap();
        let again = sim.start(first()).unwrap();
        assert_eq!(again.health(), Health::Joining);
        again.wait_joined(MINUTE).unwrap();
        assert_eq!(live_peers(&again), [nodes[1].addr()]);

        drop((nodes, again));
        let alone = sim.start(first()).unwrap();
        let error = alone.wait_joined(secs(1)).unwrap_err().to_string();
        assert!(error.contains("no remembered peer has answered"), "{error}");
        alone.wait_joined(secs(3)).unwrap();
    });
}

#[test]
fn remembered_peers_are_contacted_until_the_cluster_is_whole() {
    for has_names in [true, false] {
        each_seed(|sim| {
            let node = |number: u8| {
                let node = at(number).data_dir(format!("peers-{number}"));
                if has_names { node.name(format!("m{number}")) } else { node }
            };
            drop(start_all(sim, 4, |number| node(number).seed(addr(0))));
            let [a, b, c, d] = [0, 1, 2, 3].map(|number| addr(number).into());
            sim.cut(&[a, b], &[c, d]);
            let nodes = [0, 1, 2, 3].map(|number| sim.start(node(number).seed(addr(9))).unwrap());
            sim.run_for(MINUTE);
            assert!(is_whole(&nodes[..2]) && is_whole(&nodes[2..]));
            sim.heal();
            assert!(sim.run_until(secs(10), || is_whole(&nodes)));
        });
    }
}

#[test]
fn join_after_a_partition_returns_with_entries_and_large_values() {
    for loss in [0.0, 0.3] {
        each_seed(|sim| {
            let nodes = cluster(sim, 2);
            sim.isolate(nodes[1].addr());
            sim.run_for(secs(20));
            for n in 0..20 {
                nodes[0].set(&format!("large/{n}"), "x".repeat(30_000)).unwrap();
            }
            sim.heal();
            sim.set_faults(round_trip(ms(80)).with_loss(loss));
            nodes[1].join([addr(0)], MINUTE * 5).unwrap();
            assert_eq!(nodes[1].find("large/").len(), 20);
        });
    }
}

#[test]
fn node_that_cannot_hold_the_state_is_not_ready() {
    let sim = checked_sim(1);
    let nodes = cluster(&sim, 2);
    nodes[1].set("large", "x".repeat(500)).unwrap();
    let mut limits = Limits::default();
    limits.value_bytes = 100;
    let small = sim.start(member("small", 5).limits(limits)).unwrap();
    let error = small.wait_joined(MINUTE).unwrap_err().to_string();
    assert!(error.contains("the map of 10.0.0.2:9000 exceeds this node's `limits`"), "{error}");
}

#[test]
fn node_that_cannot_hold_the_state_keeps_logging_why() {
    let (mut net, nodes) = grapevine_testkit::Net::settled(1, 2);
    net.set(nodes[1], "large", &"x".repeat(500));
    let mut config = grapevine_testkit::config();
    config.limits.value_bytes = 100;
    net.run_for(secs(1));
    net.record();
    net.join(config, &nodes);
    net.run_for(secs(90));
    assert_eq!(net.recorded().matches("cannot finish joining: the map of 10.0.0.1").count(), 2);
}

fn keyring(keys: &[u8]) -> Keyring {
    let key = |byte: &u8| SecretKey::from_bytes(&[*byte; 32]);
    let mut keyring = Keyring::new(key(&keys[0]));
    for byte in &keys[1..] {
        keyring.add(key(byte)).unwrap();
    }
    keyring
}

#[test]
#[ignore = "slow"]
fn key_step_is_refused_while_someone_is_joining() {
    let sim = checked_sim(1);
    let with_both = |number| at(number).seed(addr(0)).keyring(keyring(&[1, 2]));
    let nodes = start_all(&sim, 2, with_both);
    sim.set_faults(round_trip(ms(80)));
    let mut late = at(5).seed(addr(0)).keyring(keyring(&[1]));
    for n in 0..20 {
        late = late.initial(format!("large/{n}"), "x".repeat(60_000));
    }
    let late = sim.start(late).unwrap();
    late.wait_joined(MINUTE).unwrap();
    assert!(nodes[0].security().check_keyring(Some(&keyring(&[2, 1]))).is_err());

    let lost = sim.start(Node::builder().seed("nowhere").keyring(keyring(&[1]))).unwrap();
    assert!(lost.security().check_keyring(Some(&keyring(&[2]))).is_err());
}

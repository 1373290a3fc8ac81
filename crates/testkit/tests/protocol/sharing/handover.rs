//! A leave without an explicit timeout lasts as long as peers are fetching the node's data.

use grapevine_cluster::sim::{Faults, Link};
use grapevine_cluster::{Delivery, Error};
use grapevine_testkit::{busy, ms, sized, unchecked_sim};

use super::*;

/// As for a node that is dropped.
const PATIENCE: Duration = secs(2);

/// Starts two members on a link of 256 kbit/s with this delay in each direction.
fn slow_pair(sim: &Sim, delay: Duration) -> Vec<Member> {
    let mut faults = Faults::NONE.with_delay(delay..delay + ms(1));
    faults.bytes_per_second = Some(32_000);
    sim.set_faults(faults);
    let members = vec![Member::start(sim, builder(0)), Member::start(sim, builder(1))];
    sim.run_for(secs(30));
    members
}

fn on_slow_links(scenario: impl Fn(&Sim, &Member, &Member)) {
    for delay in [ms(10), ms(750)] {
        let sim = checked_sim(1);
        let members = slow_pair(&sim, delay);
        scenario(&sim, &members[1], &members[0]);
    }
}

#[test]
fn shared_keys_cross_a_slow_link() {
    on_slow_links(|_, leaving, staying| {
        import(leaving, 1_000, 200);
        leaving.node.leave_patiently(PATIENCE).unwrap();
        assert_eq!(staying.node.stats().shared_keys, 1_000);
    });
}

#[test]
fn large_shared_values_cross_a_slow_link() {
    on_slow_links(|_, leaving, staying| {
        import(leaving, 5, 60_000);
        leaving.node.leave_patiently(PATIENCE).unwrap();
        assert_eq!(staying.node.stats().shared_keys, 5);
    });
}

#[test]
fn large_values_of_the_own_map_cross_a_slow_link() {
    on_slow_links(|_, leaving, staying| {
        let keys = ["a", "b", "c", "d"];
        for key in keys {
            leaving.node.set(key, key.repeat(60_000)).unwrap();
        }
        leaving.node.leave_patiently(PATIENCE).unwrap();
        for key in keys {
            assert!(staying.node.value(leaving.node.addr(), key).is_some(), "{key}");
        }
    });
}

#[test]
fn recent_messages_cross_a_slow_link() {
    for (count, bytes) in [(200, 800), (8, 20_000)] {
        on_slow_links(|sim, leaving, staying| {
            let events = staying.node.topic("news").unwrap().subscribe();
            let topic = leaving.node.topic("news").unwrap();
            for _ in 0..count {
                topic.publish("x".repeat(bytes)).unwrap();
            }
            leaving.node.leave_patiently(PATIENCE).unwrap();
            sim.run_for(secs(5));
            let events = std::iter::from_fn(|| events.try_recv().ok());
            assert_eq!(events.filter(|it| matches!(it, Delivery::Message(_))).count(), count);
        });
    }
}

#[test]
fn explicit_timeout_goes_to_the_handover_but_is_never_exceeded() {
    let sim = checked_sim(1);
    let members = slow_pair(&sim, ms(10));
    import(&members[1], 2_000, 200);
    let start = sim.elapsed();
    let left = members[1].node.leave(secs(5));
    assert!(matches!(left, Err(Error::NotReplicated { .. })), "{left:?}");
    assert!((ms(4_500)..=secs(5)).contains(&(sim.elapsed() - start)));
}

/// The writer and its neighbor share a LAN, while the members that stay are on slow links.
#[test]
fn leave_fails_if_its_time_runs_out_with_the_last_copy_of_a_peers_writes() {
    const KEYS: usize = 1_000;
    let link = Link::UNLIMITED.with_delay(ms(40)).with_bytes_per_second(125_000);
    for seed in 1..=sized(10, 50) {
        let sim = &unchecked_sim(seed);
        let members = cluster(sim, 5);
        let [staying @ .., writer, neighbor] = &members[..] else { unreachable!() };
        for member in staying {
            sim.set_links(member.node.addr(), link, link);
        }
        sim.run_for(TIMEOUT + ms(seed * 100));
        import(writer, KEYS, 1_000).wait_replicated(TIMEOUT).unwrap();
        // These ask for receipts while they still lack most of the table.
        for member in staying {
            let _ = member.shared.set("other", 1).unwrap().wait_replicated(ms(1));
        }
        sim.run_for(ms(200));
        if seed % 2 == 0 {
            writer.node.stop();
        }
        let results = [writer, neighbor].map(|member| member.node.leave(secs(5)));
        let has_warned = results.iter().any(|it| matches!(it, Err(Error::NotReplicated { .. })));
        if !has_warned {
            settle(sim, staying, KEYS + 1);
        }
    }
}

#[test]
fn dead_network_does_not_hold_up_a_leave() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        sim.isolate(members[1].node.addr());
        import(&members[1], 1_000, 200);
        let start = sim.elapsed();
        let left = members[1].node.leave_patiently(PATIENCE);
        assert!(matches!(left, Err(Error::NotReplicated { .. })), "{left:?}");
        assert!(sim.elapsed() - start < PATIENCE + ms(50));
    });
}

#[test]
fn write_that_was_handed_over_counts_as_replicated() {
    let members = cluster(&checked_sim(1), 2);
    let write = members[1].shared.set("flag", true).unwrap();
    members[1].node.leave_patiently(PATIENCE).unwrap();
    write.wait_replicated(PATIENCE).unwrap();
}

#[test]
fn application_that_keeps_writing_does_not_hold_up_a_leave() {
    each_seed(|sim| {
        let members = cluster(sim, 3);
        let node = &members[1].node;
        node.topic("news").unwrap().publish("goodbye").unwrap();
        let stop = busy::leave(sim, node, secs(60));
        assert_eq!(stop.problem(busy::STOP_WITHIN), None);
        stop.result.unwrap();
    });
}

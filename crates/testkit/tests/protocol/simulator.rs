//! Tests of the simulator's own controls.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

use grapevine_cluster::internals::Cause;
use grapevine_cluster::sim::Link;
use grapevine_cluster::{EventFilter, Node, Value, Watch};
use grapevine_testkit::{Net, checked_sim, secs};

/// A node has other observers, which still receive its heartbeats.
#[test]
fn cut_link_causes_no_false_failure() {
    let (mut sim, nodes) = Net::settled(2, 5);
    sim.cut_one_way(&nodes[..1], &nodes[1..2]);
    sim.cut(&nodes[2..3], &nodes[3..4]);
    sim.run_for(secs(120));
    assert!(
        sim.statistics().cut > 50 && sim.statistics().cut_one_way > 50,
        "{:?}",
        sim.statistics()
    );
    assert!(sim.disagreement().is_none(), "{:?}", sim.disagreement());
    sim.heal_between(&nodes[..1], &nodes[1..2]);
    let cut = sim.statistics().cut;
    sim.cut(&nodes[..1], &nodes[1..2]);
    sim.heal();
    sim.run_for(secs(10));
    assert_eq!(sim.statistics().cut, cut);
}

#[test]
fn isolated_node_is_cut_off_from_later_nodes_until_healed() {
    let sim = checked_sim(1);
    let seed = sim.start(Node::builder()).unwrap();
    let joins = || sim.start(Node::builder().seed(seed.addr())).unwrap().wait_joined(secs(10));
    sim.isolate(seed.addr());
    assert!(joins().is_err());
    sim.heal();
    joins().unwrap();
}

#[test]
fn link_works_as_soon_as_its_rate_is_no_longer_zero() {
    let sim = checked_sim(1);
    let seed = sim.start(Node::builder()).unwrap();
    let node = sim.start(Node::builder().seed(seed.addr())).unwrap();
    for rate in [0, 125_000] {
        sim.set_links(seed.addr(), Link::UNLIMITED, Link::UNLIMITED.with_bytes_per_second(rate));
        assert_eq!(node.wait_joined(secs(10)).is_ok(), rate > 0);
    }
}

#[test]
fn restarted_node_accepts_subscribers() {
    let (mut sim, nodes) = Net::settled(8, 2);
    let before = sim.subscribe(nodes[0], EventFilter::all()).unwrap();
    sim.crash(nodes[0]);
    sim.restart(nodes[0]);
    let after = sim.subscribe(nodes[0], EventFilter::all()).unwrap();
    sim.set(nodes[0], "zone", "eu-1");
    assert_eq!(before.iter().collect::<Vec<_>>(), [grapevine_cluster::Event::Ready]);
    assert!(after.try_iter().any(|event| event.key() == Some("zone")));
}

#[test]
#[should_panic(expected = "OwnMapIsOwn is broken")]
fn broken_invariant_fails_a_scenario() {
    let sim = checked_sim(1);
    let node = sim.start(Node::builder()).unwrap();
    let peer = node.addr();
    sim.engine().call(peer, Cause::Datagram(peer.socket_addr()), |core, now, out| {
        core.set(now, "key", Value::encode(&1).unwrap(), None, out).unwrap()
    });
}

#[test]
fn second_thread_fails_the_test_with_advice() {
    let uses: [fn(&Node, &Watch); 5] = [
        |_, watch| assert!(watch.readable().is_empty()),
        |_, watch| drop(watch.recv_timeout(secs(1))),
        |_, watch| drop(watch.try_recv()),
        |node, _| drop(node.set("key", 1)),
        |node, _| drop(node.find("")),
    ];
    for use_it in uses {
        let test = || {
            let sim = checked_sim(1);
            let node = sim.start(Node::builder()).unwrap();
            let watch = node.watch("");
            let _ignored = thread::scope(|scope| scope.spawn(|| use_it(&node, &watch)).join());
            sim.run_for(secs(1));
        };
        let panic = catch_unwind(AssertUnwindSafe(test)).unwrap_err();
        assert!(panic.downcast_ref::<&str>().unwrap().contains("try_recv"));
    }
}

//! Nodes on their real threads, connected by the in-memory network instead of sockets.

use grapevine_cluster::transport::MemoryNetwork;
use grapevine_cluster::{MemberState, Node};

use crate::{LONG, all_alive, arrives, quick, with_others};

#[test]
fn nodes_notice_a_cut_and_recover_from_it() {
    let _shared = with_others();
    let network = MemoryNetwork::new();
    let first = quick().transport(network.bind_any().unwrap()).start().unwrap();
    let second = quick().transport(network.bind_any().unwrap()).seed(first.addr()).start().unwrap();
    all_alive(&[&first, &second]);

    network.cut(first.local_addr(), second.local_addr());
    let has_failed = |node: &Node| node.member(first.addr()).unwrap().state == MemberState::Failed;
    assert!(second.wait_until(LONG, has_failed));
    first.set("written", "during the cut").unwrap();

    network.heal();
    all_alive(&[&first, &second]);
    arrives(&second, &first, "written", "\"during the cut\"");
}

#[test]
#[cfg(feature = "sim")]
fn simulator_refuses_a_node_with_a_transport() {
    let builder = quick().transport(MemoryNetwork::new().bind_any().unwrap());
    let error = grapevine_cluster::sim::Sim::new(1).start(builder).unwrap_err();
    assert!(
        matches!(error, grapevine_cluster::Error::Config { setting: "transport", .. }),
        "{error}"
    );
}

#[test]
fn node_restarts_at_its_old_address_although_a_weak_handle_remains() {
    let _shared = with_others();
    let network = MemoryNetwork::new();
    let addr = "10.0.0.1:9000".parse().unwrap();
    let old = quick().transport(network.bind(addr).unwrap()).start().unwrap();
    let peer = quick().transport(network.bind_any().unwrap()).seed(addr).start().unwrap();
    all_alive(&[&old, &peer]);
    let weak = old.downgrade();
    drop(old);
    assert!(weak.upgrade().is_none());

    let new = quick().transport(network.bind(addr).unwrap()).initial("run", 2).start().unwrap();
    arrives(&peer, &new, "run", "2");
}

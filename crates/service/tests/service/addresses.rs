//! Services on a node whose address changes before it has joined.

use std::net::UdpSocket;

use grapevine_cluster::Node;
use grapevine_cluster::internals::change_address;
use grapevine_service::{Service, ServiceConfig};

use crate::common::secs;
use crate::harness::with_others;

#[test]
fn service_publishes_the_new_address() {
    let _others = with_others();
    // This seed never answers, so the node keeps joining.
    let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
    let builder = Node::builder().name("web-1").allow_plaintext(true);
    let node = builder.seed(seed.local_addr().unwrap()).start().unwrap();
    let mut config = ServiceConfig::default();
    config.listen = "0.0.0.0:0".parse().ok();
    let service = Service::start(config, &node).unwrap();
    service.add("cmd:echo", |message: serde_json::Value| Ok(message)).unwrap();

    change_address(&node, "127.0.0.2:9000".parse().unwrap());
    let expected = format!("127.0.0.2:{}", service.local_addr().unwrap().port());
    let is_published = |node: &Node| {
        let entry = node.entry(node.addr(), "grapevine/service").unwrap();
        entry.decode::<serde_json::Value>().unwrap()["addr"] == expected
    };
    assert!(node.wait_until(secs(10), is_published));
    assert_eq!(service.services()[0].addr, expected);
}

#[test]
fn service_refuses_a_simulated_node() {
    let node =
        grapevine_cluster::sim::Sim::new(1).start(grapevine_cluster::Node::builder()).unwrap();
    let error = Service::builder().node(&node).start().unwrap_err();
    assert!(error.to_string().contains("not simulated"), "{error}");
}

#[test]
fn calls_from_other_hosts_need_keys_even_if_gossip_stays_on_loopback() {
    let _others = with_others();
    let seed = Node::builder().start().unwrap();
    let open = || Service::builder().listen("0.0.0.0:0");
    let own_node = open().gossip(Node::builder().bind("127.0.0.1:0").seed(seed.addr()));
    for builder in [own_node, open().node(&seed)] {
        let error = builder.start().unwrap_err().to_string();
        assert!(error.contains("`listen`") && error.contains("allow_plaintext"), "{error}");
    }
    assert!(seed.members(grapevine_cluster::MemberFilter::all()).len() == 1);
}

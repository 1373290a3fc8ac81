//! Bound, advertised and seed addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::common::skip;
use crate::{all_alive, arrives, join, quick, with_others};
use grapevine_cluster::transport::{MemoryNetwork, Transport, UdpTransport};
use grapevine_cluster::{Error, MemberFilter, Node, PeerAddr};

#[test]
fn nodes_find_each_other_over_either_family() {
    let _others = with_others();
    for addr in ["127.0.0.1:0", "[::1]:0"] {
        if addr.starts_with('[') && skip::without_ipv6() {
            continue;
        }
        let first = quick().bind(addr).start().unwrap();
        let second = quick().bind(addr).seed(first.addr()).start().unwrap();
        assert_eq!(first.addr().socket_addr(), first.local_addr());
        all_alive(&[&first, &second]);
        first.set("greeting", "hello").unwrap();
        arrives(&second, &first, "greeting", "\"hello\"");
    }
}

#[test]
fn a_dual_stack_node_has_peers_of_both_families() {
    let _others = with_others();
    if skip::without_ipv6() {
        return;
    }
    let both =
        quick().allow_plaintext(true).bind("[::]:0").advertise("127.0.0.1:0").start().unwrap();
    let port = both.local_addr().port();
    assert_eq!(
        both.addr(),
        format!("127.0.0.1:{port}").parse::<PeerAddr>().unwrap(),
        "port 0 stands for the bound port"
    );
    let four = quick().bind("127.0.0.1:0").seed(format!("127.0.0.1:{port}")).start().unwrap();
    let six = quick().bind("[::1]:0").seed(format!("[::1]:{port}")).start().unwrap();
    all_alive(&[&both, &four, &six]);
    four.set("from", "four").unwrap();
    six.set("from", "six").unwrap();
    arrives(&six, &four, "from", "\"four\"");
    arrives(&four, &six, "from", "\"six\"");
    arrives(&both, &six, "from", "\"six\"");
}

#[test]
fn a_node_at_an_address_in_use_fails_to_start() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let error = quick().bind(first.local_addr()).start().unwrap_err();
    assert!(matches!(&error, Error::Bind { addr, .. } if *addr == first.local_addr()), "{error}");
    first.set("still", "here").unwrap();
    all_alive(&[&first, &join(&first)]);
}

#[test]
fn a_wildcard_is_not_advertised() {
    let _others = with_others();
    let first =
        quick().allow_plaintext(true).bind("0.0.0.0:0").advertise("127.0.0.1:0").start().unwrap();
    let second =
        quick().allow_plaintext(true).bind("0.0.0.0:0").seed(first.addr()).start().unwrap();
    all_alive(&[&first, &second]);
}

#[test]
fn a_seed_may_be_a_name() {
    let _others = with_others();
    let first = quick().start().unwrap();
    let seed = format!("localhost:{}", first.local_addr().port());
    let second = quick().seed(seed).seed("no-such-host.invalid:9000").start().unwrap();
    all_alive(&[&first, &second]);
    assert_eq!(
        second.members(MemberFilter::all().without_self()).len(),
        1,
        "the unknown name is not a peer"
    );
}

/// An application's own transport, which says nothing about being on a network.
struct Wrapper(Arc<dyn Transport>);

impl Transport for Wrapper {
    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    fn can_reach(&self, addr: SocketAddr) -> bool {
        self.0.can_reach(addr)
    }

    fn send(&self, to: SocketAddr, datagram: &[u8]) -> io::Result<()> {
        self.0.send(to, datagram)
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<(usize, SocketAddr)>> {
        self.0.receive(buffer)
    }

    fn interrupt(&self) {
        self.0.interrupt();
    }
}

#[test]
fn only_a_real_socket_on_a_network_address_needs_keys() {
    let _others = with_others();
    let udp = || Arc::new(UdpTransport::bind("0.0.0.0:0".parse().unwrap()).unwrap());
    let open = [
        Node::builder().bind("0.0.0.0:0"),
        Node::builder().transport(udp()),
        Node::builder().transport(Arc::new(Wrapper(udp()))),
    ];
    for builder in open {
        let error = builder.start().unwrap_err();
        assert!(matches!(error, Error::Config { setting: "bind", .. }), "{error}");
    }
    let in_memory = MemoryNetwork::new().bind("192.0.2.77:9000".parse().unwrap()).unwrap();
    let node = Node::builder().transport(Arc::new(Wrapper(in_memory))).start().unwrap();
    assert!(node.metrics().contains("\ngrapevine_accepts_plaintext 0"));
}

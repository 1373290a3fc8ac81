//! Health and metrics, as an application reads them for its own web server.

use std::net::UdpSocket;

use grapevine_cluster::Health;

use crate::{LONG, join, quick, until, with_others};

#[test]
fn health_shows_the_state_of_a_node() {
    let _others = with_others();
    let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let own_seed = quick().bind(free).seed(free.to_string()).start().unwrap();
    until("its only seed is itself", || own_seed.health() == Health::Alone);
    assert_eq!(quick().seed("127.0.0.1:1").start().unwrap().health(), Health::Joining);

    // The last member stays healthy, also after it has forgotten those that left.
    let first = quick().start().unwrap();
    assert_eq!(first.health(), Health::Alone);
    let last = join(&first);
    until("joined", || [&first, &last].iter().all(|node| node.health() == Health::Joined));
    assert!(last.metrics().contains("\ngrapevine_members{state=\"alive\"} 2\n"));
    first.leave(LONG).unwrap();
    until("alone", || last.health() == Health::Alone);
    last.forget(first.addr()).unwrap();
    assert_eq!(last.health(), Health::Alone);

    let other = join(&last);
    until("joined again", || last.health() == Health::Joined);
    other.stop();
    until("isolated", || last.health() == Health::Isolated);
    last.stop();
    assert_eq!(last.health(), Health::Stopped);
}

//! Nodes believe forged data about third parties until the owners correct it. Then all nodes agree
//! again.

use grapevine_cluster::internals::{Engine, Message};
use grapevine_cluster::{Config, PeerAddr};
use grapevine_testkit::checker::Checks;
use grapevine_testkit::hostile::states::Scene;
use grapevine_testkit::hostile::subject::start_at;
use grapevine_testkit::hostile::{invariants, peer};
use grapevine_testkit::{Net, ms, secs};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use crate::cases::cases;
use crate::security::mutated::{mutate, mutation};

fn cluster() -> (Net, Vec<PeerAddr>) {
    let mut net = Net::new(1);
    let peers: Vec<PeerAddr> =
        (1..=4).map(|at| start_at(&mut net, at, &Config::default())).collect();
    net.run_for(secs(2));
    for at in &peers {
        for (n, key) in ["text", "list", "gone", "short"].into_iter().enumerate() {
            net.set(*at, key, &n);
        }
        net.delete(*at, "gone");
    }
    net.run_for(secs(4));
    assert_eq!(net.disagreement(), None);
    (net, peers)
}

#[test]
fn cluster_agrees_again_after_forged_datagrams() {
    let recorded = Scene::structures(&Scene::all());
    let lie = (any::<u64>(), vec(mutation(), 1..4), 0..4usize);
    let result = TestRunner::new(cases(60)).run(&vec(lie, 1..60), |lies| {
        let (mut net, peers) = cluster();
        for (which, mutations, at) in lies {
            let datagram = mutate(&recorded, which, &mutations);
            let from = Message::decode(&datagram).map_or(peer(9), |(header, _)| header.sender);
            net.inject(peers[at], from.socket_addr(), &datagram);
            net.run_for(ms(50));
            peers.iter().for_each(|at| invariants::of_the_state(net.core(*at), net.local(*at)));
        }
        let settled = Engine::settle(&mut net, secs(60));
        prop_assert!(settled.is_ok(), "{}", settled.unwrap_err());
        Ok(())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

//! Bulk data crosses networks that can't carry a run of datagrams as one packet.

use crate::host::Family;
use crate::network::{LONG, Network};

const DROP_RUNS: &str = "meta length > 1500 counter name caught drop";
/// One host gets all the data, because runs only go to a receiver that takes it quickly.
const PAIR: [usize; 2] = [0, 1];
const SMALL: usize = 50_000;
const BULK: usize = 6_000_000;
/// The runs of a few windows can be on their way before the first loss is noticed.
const MOST_LOST: u64 = 32;

pub fn runs(name: &str, family: Family) {
    let rule = [DROP_RUNS.to_owned()];
    let mut network = Network::new(name, family);
    network.setup.is_for_bulk = true;
    for index in PAIR {
        network.start(index);
    }
    network.agree(&PAIR, LONG);

    // The sender gets an error, and sends the datagrams one by one.
    network.hosts[0].set_rules(&[], &rule);
    for _ in 0..10 {
        transfer(&mut network, SMALL);
    }
    assert_eq!(network.hosts[0].packets("caught"), 0, "a path without proof has had a run");
    transfer_until_caught_at(&mut network, 0);

    // The kernel refuses a run whose datagrams it would have to fragment. IPv6 needs 1,280 bytes.
    network.hosts[0].remove_rules();
    for index in PAIR {
        network.hosts[index].set_mtu(if family == Family::V4 { 800 } else { 1_280 });
    }
    transfer(&mut network, BULK);

    // The sender only learns of this from the requests for what is missing.
    for index in PAIR {
        network.hosts[index].set_mtu(1_500);
    }
    network.hosts[1].set_rules(&rule, &[]);
    transfer_until_caught_at(&mut network, 1);
    let lost = network.hosts[1].packets("caught");
    assert!(lost <= MOST_LOST, "{lost} runs were dropped");
    transfer(&mut network, BULK);
    assert_eq!(network.hosts[1].packets("caught"), lost, "the runs haven't paused");

    assert_eq!(network.hosts[0].figures().send_errors, 0);
    network.say(&format!("values of 6 MB arrive past a firewall that dropped {lost} runs"));
}

/// A busy machine may be too slow for runs, so this can take several values.
fn transfer_until_caught_at(network: &mut Network, host: usize) {
    network.until("a run meets the firewall", 3 * LONG, |network| {
        transfer(network, BULK);
        if network.hosts[host].packets("caught") > 0 { Ok(()) } else { Err("none has".to_owned()) }
    });
}

fn transfer(network: &mut Network, size: usize) {
    let before = network.hosts[0].written.get("large");
    let letter = if before.is_some_and(|it| it.starts_with('a')) { "b" } else { "a" };
    network.hosts[0].set("large", &letter.repeat(size));
    network.agree(&PAIR, LONG);
}

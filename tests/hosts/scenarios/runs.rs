//! Large values cross networks that can't carry a run of datagrams as one packet.

use std::time::Duration;

use crate::host::Family;
use crate::network::{HOSTS, LONG, Network};

const DROP_RUNS: &str = "meta length > 1500 counter name caught drop";
const ROUNDS: u64 = 20;

pub fn runs(name: &str, family: Family) {
    let rule = [DROP_RUNS.to_owned()];
    let mut network = Network::new(name, family);
    network.start_all();
    let plain = spread_large_values(&mut network);

    // The sender gets an error, and sends the datagrams one by one.
    for host in &network.hosts {
        host.set_rules(&[], &rule);
    }
    let outgoing = spread_large_values(&mut network);
    assert!(caught(&network) > 0, "nobody has sent a run");

    // The kernel refuses a run whose datagrams it would have to fragment. IPv6 needs 1,280 bytes.
    for host in &network.hosts {
        host.remove_rules();
        host.set_mtu(if family == Family::V4 { 800 } else { 1_280 });
    }
    let small_mtu = spread_large_values(&mut network);

    // The sender only learns of this from the requests for what is missing.
    for host in &network.hosts {
        host.set_mtu(1_500);
        host.set_rules(&rule, &[]);
    }
    let incoming = spread_large_values(&mut network);
    let lost = caught(&network);
    // Without a pause, every transfer would lose at least one.
    let transfers = ROUNDS * (HOSTS as u64 - 1);
    assert!((1..transfers / 2).contains(&lost), "{lost} runs were dropped");

    for host in &mut network.hosts {
        assert_eq!(host.figures().send_errors, 0);
    }
    network.say(&format!(
        "{ROUNDS} values of 50 kB spread in {plain:.2?}, {outgoing:.2?} with a firewall at the \
         sender, {small_mtu:.2?} with a small MTU, and {incoming:.2?} with a firewall at the \
         receiver, which dropped {lost} runs"
    ));
}

fn spread_large_values(network: &mut Network) -> Duration {
    let all = network.all();
    network.agree(&all, LONG);
    let spread = |round: u64| {
        network.hosts[0].set("large", &format!("{round:05}").repeat(10_000));
        network.agree(&all, LONG)
    };
    (0..ROUNDS).map(spread).sum()
}

fn caught(network: &Network) -> u64 {
    network.hosts.iter().map(|host| host.packets("caught")).sum()
}

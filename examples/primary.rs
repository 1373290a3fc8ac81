//! A best-effort primary that steps down when it is isolated. The live candidate with the lowest
//! address acts as the primary, as long as it can see a majority of the candidates.
//!
//! This is not leader election: after a failure or a partition, there may be two primaries for a
//! few seconds. Use it only for work that is safe to do twice, such as sending a report.
//!
//! ```sh
//! cargo run --example primary -- 3 127.0.0.1:9000    # 3 is the number of candidates
//! cargo run --example primary -- 3 127.0.0.1:9001 127.0.0.1:9000
//! cargo run --example primary -- 3 127.0.0.1:9002 127.0.0.1:9000
//! ```

use std::{env, error::Error, time::Duration};

use grapevine::{EventFilter, MemberFilter, Node};

fn is_primary(node: &Node, size: usize) -> bool {
    // Other members, such as an operator's agent, can't be the primary or make up a majority.
    let live = node.members(&MemberFilter::alive().with_value("role", "candidate"));
    let is_cut_off = size > 1 && node.stats().isolated;
    let has_majority = live.len() > size / 2 && !is_cut_off;
    has_majority && live.iter().all(|member| node.addr() <= member.peer)
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [size, bind, seeds @ ..] = &args[..] else { return Err("usage: SIZE BIND [SEED]".into()) };
    let size = size.parse()?;
    let node = Node::builder().bind(bind).seeds(seeds).initial("role", "candidate").start()?;
    println!("{} is up", node.addr());
    // Until it has joined, this node may not know the current primary.
    while let Err(error) = node.wait_joined(Duration::from_secs(10)) {
        node.ensure_running()?;
        eprintln!("{error}");
    }

    // This reports every change in the membership, and in a member's role.
    let events = node.subscribe(EventFilter::all().key_prefix("role"));
    let mut was_primary = false;
    loop {
        let is_primary = is_primary(&node, size);
        if is_primary != was_primary {
            println!("{}", if is_primary { "acting as the primary" } else { "stepped down" });
            was_primary = is_primary;
        }
        events.recv();
        node.ensure_running()?;
    }
}

//! The smallest useful Grapevine node: it joins a cluster and prints how many nodes are alive.
//!
//! The `cluster` benchmark reports its size and dependencies.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use grapevine_cluster::{EventFilter, EventKind, MemberFilter, Node};

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let (Some(bind), seed, None) = (arguments.next(), arguments.next(), arguments.next()) else {
        eprintln!("usage: minimal BIND [SEED]");
        return ExitCode::FAILURE;
    };
    match Node::builder().bind(bind.as_str()).seeds(seed).start() {
        Ok(node) => {
            report(&node);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("minimal: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the number of live nodes, including this one, whenever it changes.
fn report(node: &Node) {
    let changes = [EventKind::PeerAlive, EventKind::PeerFailed, EventKind::PeerLeft];
    let events = node.subscribe(EventFilter::all().kinds(changes));
    let mut last = 0;
    loop {
        let count = node.members(MemberFilter::alive()).len();
        if count != last {
            println!("alive: {count}");
            last = count;
        }
        if events.recv().is_none() {
            return;
        }
    }
}

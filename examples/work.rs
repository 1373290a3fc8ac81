//! Spreads work across the live workers by assigning each job to one of them.
//!
//! ```sh
//! cargo run --example work -- 127.0.0.1:9000
//! cargo run --example work -- 127.0.0.1:9001 127.0.0.1:9000
//! ```

use std::{env, error::Error, time::Duration};

use grapevine::{EventFilter, MemberFilter, Node};

const JOBS: u32 = 12;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [bind, seeds @ ..] = &args[..] else { return Err("usage: BIND [SEED]".into()) };
    let node = Node::builder().bind(bind).seeds(seeds).initial("role", "worker").start()?;
    // Until it has joined, this node would think that it owns every job.
    while let Err(error) = node.wait_joined(Duration::from_secs(10)) {
        node.ensure_running()?;
        eprintln!("{error}");
    }

    // Other members, such as an operator's agent, don't run jobs.
    let workers = MemberFilter::alive().with_value("role", "worker");
    // This reports every change in the membership, and in a member's role.
    let events = node.subscribe(EventFilter::all().key_prefix("role"));
    loop {
        // If a worker fails, only its jobs move. Workers may disagree for a few seconds, during
        // which a job can have two owners or none.
        let is_mine = |job: &u32| node.owners(job.to_string(), 1, &workers) == [node.addr()];
        let mine: Vec<u32> = (1..=JOBS).filter(is_mine).collect();
        println!("{} workers, my jobs: {mine:?}", node.members(&workers).len());
        events.recv();
        node.ensure_running()?;
    }
}

//! A graceful restart behind a supervisor: no call is lost, and no member reports a failure.
//!
//! systemd, Docker and Kubernetes send SIGTERM before they restart your application. Set their stop
//! timeout to at least 20 s. Ctrl-C triggers the same shutdown, even on Windows.
//!
//! ```sh
//! cargo run --example restart -- 127.0.0.1:4444
//! cargo run --example restart -- 127.0.0.1:5555 127.0.0.1:4445
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, error::Error, process, thread};

use grapevine_cluster::Node;
use grapevine_service::{Failure, Service};
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};

fn work(_: Value) -> Result<Value, Failure> {
    thread::sleep(Duration::from_millis(100));
    Ok(json!({"done_by": process::id()}))
}

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    // Register the signals first, so that we don't miss a SIGTERM during startup.
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    let args: Vec<String> = env::args().skip(1).collect();
    let [listen, seeds @ ..] = &args[..] else { return Err("usage: LISTEN [SEED]".into()) };
    let gossip = Node::builder().settings_from_env().seeds(seeds);
    let service = Service::builder().listen(listen).gossip(gossip).start()?;

    let mut is_up = false;
    while !is_ending.load(Ordering::SeqCst) {
        service.node().ensure_running()?;
        // Take calls only after the join, which a rolling restart must wait for too.
        if !is_up && service.node().health().is_ready() {
            service.add("role:work", work)?;
            println!("{} is up", service.node().addr());
            is_up = true;
        }
        thread::sleep(Duration::from_millis(50));
    }
    // Direct new calls to other members, and finish the calls that have already arrived.
    let is_done = service.drain(Duration::from_secs(10));
    service.node().leave(Duration::from_secs(5))?;
    println!("ended, {}", if is_done { "all calls answered" } else { "some calls took too long" });
    Ok(())
}

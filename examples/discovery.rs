//! Service discovery with health checks: an instance is listed while it accepts connections.
//!
//! The arguments are this node's gossip address, the instance's address, and an optional seed.
//!
//! ```sh
//! cargo run --example discovery -- 127.0.0.1:9000 127.0.0.1:8080
//! cargo run --example discovery -- 127.0.0.1:9001 127.0.0.1:8081 127.0.0.1:9000
//! ```

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, error::Error, thread};

use grapevine_cluster::{Node, SetOptions};
use signal_hook::consts::{SIGINT, SIGTERM};

const KEY: &str = "service/web";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let args: Vec<String> = env::args().skip(1).collect();
    let [bind, service, seeds @ ..] = &args[..] else {
        return Err("usage: BIND SERVICE [SEED]".into());
    };
    let addr = service.parse()?;
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    let node = Node::builder().settings_from_env().bind(bind).seeds(seeds).start()?;
    let follower = node.clone();
    thread::spawn(move || follow(&follower));

    while !is_ending.load(Ordering::SeqCst) {
        if TcpStream::connect_timeout(&addr, CHECK_INTERVAL).is_ok() {
            // The TTL removes the entry if these checks ever stop running.
            node.set_with(KEY, service, SetOptions::new().ttl(3 * CHECK_INTERVAL))?;
        } else {
            node.delete(KEY)?;
        }
        thread::sleep(CHECK_INTERVAL);
    }
    Ok(node.leave(Duration::from_secs(5))?)
}

fn follow(node: &Node) {
    // A watch takes a prefix, which `service/webhooks` matches too, so look up the exact key.
    for _ in node.watch(KEY).iter() {
        let mut healthy = Vec::new();
        for entry in node.find_key(KEY) {
            match entry.decode::<String>() {
                Ok(addr) if addr.parse::<SocketAddr>().is_ok() => healthy.push(addr),
                _ => eprintln!("skipping {}: its {KEY} is not IP:PORT", entry.name),
            }
        }
        println!("healthy: {healthy:?}");
    }
}

//! A service that adds and multiplies. Members of its cluster and Seneca clients can call it.
//! Ctrl-C or SIGTERM stops it gracefully.
//!
//! Run each command in its own terminal. The gossip port is the service port plus one:
//! ```sh
//! cargo run --release --example service -- --listen 127.0.0.1:4444
//! cargo run --release --example service -- --listen 127.0.0.1:5555 --seed 127.0.0.1:4445
//! cargo run --release --example client -- --seed 127.0.0.1:4445
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, error, process, thread};

use grapevine_cluster::Node;
use grapevine_service::{Failure, Pattern, Service, ServiceBuilder, ServiceEvent};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGINT, SIGTERM};

#[derive(Deserialize)]
struct Numbers {
    left: f64,
    right: f64,
}

#[derive(Serialize)]
struct Answer {
    result: f64,
}

fn main() {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    if let Err(error) = run() {
        eprintln!("error: {error}");
        process::exit(1);
    }
}

fn run() -> Result<(), Box<dyn error::Error>> {
    let service = configure(env::args().skip(1))?.pin("role:api").start()?;
    service.wait_joined(Duration::from_secs(60))?;
    // Until now, there were no calls to finish, so a signal could simply end a slow join.
    let is_ending = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, is_ending.clone())?;
    }
    service.add("role:api,cmd:add", |numbers: Numbers| answer(numbers.left + numbers.right))?;
    service.add("role:api,cmd:mcl", |numbers: Numbers| answer(numbers.left * numbers.right))?;
    let addr = service.local_addr().ok_or("--listen is missing")?;
    println!("calls at {addr}, gossip at {}", service.node().addr());
    let events = service.subscribe();
    thread::spawn(move || events.iter().for_each(|event| print_event(&event)));
    while !is_ending.load(Ordering::SeqCst) {
        service.node().ensure_running()?;
        thread::sleep(Duration::from_millis(50));
    }
    // This first answers the calls that have arrived.
    Ok(service.leave(Duration::from_secs(10))?)
}

fn answer(result: f64) -> Result<Answer, Failure> {
    if result.is_finite() {
        Ok(Answer { result })
    } else {
        Err(Failure::new("overflow", "the result is too large"))
    }
}

fn configure(mut args: impl Iterator<Item = String>) -> Result<ServiceBuilder, String> {
    let mut builder = Service::builder();
    let mut gossip = Node::builder().settings_from_env();
    while let Some(arg) = args.next() {
        let value = args.next().unwrap_or_default();
        match arg.as_str() {
            "--listen" => builder = builder.listen(value),
            "--seed" => gossip = gossip.seed(value),
            "--name" => gossip = gossip.name(value),
            "--key-file" => gossip = gossip.key_file(value),
            _ => {
                let options = "[--seed HOST:PORT]... [--name NAME] [--key-file FILE]";
                return Err(format!("usage: service --listen ADDRESS:PORT {options}"));
            }
        }
    }
    Ok(builder.gossip(gossip))
}

fn print_event(event: &ServiceEvent) {
    match event {
        ServiceEvent::Offered(info) | ServiceEvent::Changed(info) => {
            let patterns: Vec<String> = info.patterns.iter().map(Pattern::to_string).collect();
            println!("{} offers {}", info.addr, patterns.join(" and "));
        }
        ServiceEvent::Withdrawn(info) => println!("{} no longer offers anything", info.addr),
        _ => {}
    }
}

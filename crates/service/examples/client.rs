//! Finds the `service` example through the cluster and calls it every second, or just once with
//! `--once`.
//!
//! ```sh
//! cargo run --release --example client -- --seed 127.0.0.1:4445
//! ```

use std::time::Duration;
use std::{env, error, process, thread};

use grapevine_cluster::Node;
use grapevine_service::Service;
use serde::{Deserialize, Serialize};

#[derive(Serialize)]
struct Numbers {
    left: f64,
    right: f64,
}

#[derive(Deserialize)]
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
    let mut gossip = Node::builder().settings_from_env();
    let mut once = false;
    let mut args = env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--seed" => gossip = gossip.seed(args.next().unwrap_or_default()),
            "--once" => once = true,
            _ => return Err("usage: client --seed HOST:PORT... [--once]".into()),
        }
    }
    let service = Service::builder().gossip(gossip).timeout(Duration::from_secs(5)).start()?;
    if service.wait_for("role:api,cmd:add", Duration::from_secs(10)).is_err() {
        eprintln!(
            "no service offers role:api,cmd:add yet; start the example `service` and pass its \
            gossip address as --seed"
        );
    }
    loop {
        // Print errors and keep going, because the service may be restarting.
        for (sign, cmd) in [("+", "add"), ("*", "mcl")] {
            let numbers = Numbers { left: 2.0, right: 3.0 };
            match service
                .call((&*format!("role:api,cmd:{cmd}"), numbers))
                .idempotent()
                .send::<Answer>()
            {
                Ok(answer) => println!("2 {sign} 3 = {}", answer.result),
                Err(error) if once => return Err(error.into()),
                Err(error) => println!("2 {sign} 3: {error}"),
            }
        }
        if once {
            return Ok(service.node().leave(Duration::from_secs(5))?);
        }
        thread::sleep(Duration::from_secs(1));
    }
}

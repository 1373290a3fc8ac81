//! The program from the tutorial (`docs/guide/TUTORIAL.md`).
//!
//! ```sh
//! cargo run --example tutorial -- web-1 127.0.0.1:9001
//! cargo run --example tutorial -- web-2 127.0.0.1:9002 127.0.0.1:9001
//! ```

use std::{env, error::Error, io, thread, time::Duration};

use grapevine_cluster::{Change, Node};

const TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<(), Box<dyn Error>> {
    // Show Grapevine's warnings.
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));

    let args: Vec<String> = env::args().skip(1).collect();
    let [name, address, seeds @ ..] = &args[..] else {
        return Err("usage: NAME ADDRESS [SEED...]".into());
    };

    // Join the cluster.
    let node = Node::builder().settings_from_env().name(name).bind(address).seeds(seeds).start()?;
    let settings = node.shared();
    node.wait_joined(TIMEOUT)?;
    println!("{name} joined on {}", node.addr());

    // Announce our service, and keep track of everyone who offers it.
    node.set("service/web", format!("http://{name}:8080"))?;
    let services = node.watch("service/");
    thread::spawn(move || {
        for change in services.iter() {
            match change {
                Change::Added(entry) | Change::Updated(entry) => println!("found {}", entry.value),
                Change::Removed(entry) => println!("lost {}", entry.value),
            }
        }
    });

    // Follow the settings that the whole cluster shares.
    let changes = settings.watch("config/");
    thread::spawn(move || {
        for change in changes.iter() {
            match change {
                Change::Added(it) | Change::Updated(it) => println!("{} is {}", it.key, it.value),
                Change::Removed(it) => println!("{} is not set", it.key),
            }
        }
    });

    // Each line that you type becomes the cluster's log level, until you type "quit".
    for line in io::stdin().lines() {
        let line = line?;
        if line == "quit" {
            break;
        }
        let write = settings.set("config/log_level", &line)?;
        if let Err(error) = write.wait_replicated(TIMEOUT) {
            eprintln!("{error}");
        }
    }

    node.leave(TIMEOUT)?;
    Ok(())
}

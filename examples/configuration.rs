//! Shared configuration: any node can change a setting, and the latest change wins on all nodes.
//!
//! Type `log_level=debug` into either terminal to change a setting, or `log_level` to unset it.
//!
//! ```sh
//! cargo run --example configuration -- 127.0.0.1:9000
//! cargo run --example configuration -- 127.0.0.1:9001 127.0.0.1:9000
//! ```

use std::{env, error::Error, io, thread, time::Duration};

use grapevine_cluster::{Change, Node};

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let args: Vec<String> = env::args().skip(1).collect();
    let [bind, seeds @ ..] = &args[..] else { return Err("usage: BIND [SEED]".into()) };
    // Add `.data_dir(...)` to keep the settings even if every member stops.
    let node = Node::builder().settings_from_env().bind(bind).seeds(seeds).start()?;
    let settings = node.shared();

    let changes = settings.watch("config/");
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            let written = match line.split_once('=') {
                Some((name, value)) => settings.set(&format!("config/{name}"), value),
                None => settings.delete(&format!("config/{line}")),
            };
            let timeout = Duration::from_secs(10);
            if let Err(error) = written.and_then(|write| write.wait_replicated(timeout)) {
                eprintln!("{error}");
            }
        }
    });

    for change in changes.iter() {
        match change {
            Change::Added(it) | Change::Updated(it) => println!("{} is {}", it.key, it.value),
            Change::Removed(it) => println!("{} is not set", it.key),
        }
    }
    Ok(())
}

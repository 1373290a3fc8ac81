//! An interactive node that prints cluster events and reads commands from standard input. Type
//! `quit` or press Ctrl-D to leave the cluster.
//!
//! ```sh
//! cargo run --release --example node -- --bind 127.0.0.1:9000 --set color=red
//! cargo run --release --example node -- --bind 127.0.0.1:9001 --seed 127.0.0.1:9000 --set load=0.7
//! ```

use std::time::Duration;
use std::{env, error, io, process, thread};

use grapevine_cluster::{Builder, Event, EventFilter, MemberFilter, Node};

const HELP: &str = "commands: set KEY VALUE, get, peers, quit";

fn main() {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    if let Err(error) = run() {
        eprintln!("error: {error}");
        process::exit(1);
    }
}

fn run() -> Result<(), Box<dyn error::Error>> {
    let (node, events) = configure(env::args().skip(1))?
        .start_with(|node| Ok(node.subscribe(EventFilter::all())))?;
    println!("{} is up; {HELP}", node.addr());
    let printer = thread::spawn(move || events.iter().for_each(print_event));
    print_entries(&node);
    for line in io::stdin().lines() {
        match line?.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["set", key, value] => {
                drop(node.set(key, &json(value)).inspect_err(|error| println!("{error}")))
            }
            ["get"] => print_entries(&node),
            ["peers"] => {
                for member in node.members(MemberFilter::all().without_self()) {
                    println!("{} {}", member.peer, member.state);
                }
            }
            ["quit"] => break,
            _ => println!("{HELP}"),
        }
    }
    let left = node.leave(Duration::from_secs(5));
    printer.join().expect("the printer thread panicked");
    Ok(left?)
}

fn configure(mut args: impl Iterator<Item = String>) -> Result<Builder, String> {
    let mut builder = Node::builder().settings_from_env();
    while let Some(arg) = args.next() {
        let value = args.next().unwrap_or_default();
        builder = match (arg.as_str(), value.split_once('=')) {
            ("--bind", _) => builder.bind(value),
            ("--seed", _) => builder.seed(value),
            ("--set", Some((key, value))) => builder.initial(key, &json(value)),
            _ => return Err("usage: node --bind ADDR [--seed ADDR] [--set KEY=VALUE]".to_owned()),
        }
    }
    Ok(builder)
}

/// Parses JSON, such as `1`, `[1, 2]` or `true`. Anything else is treated as a string.
fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

fn print_entries(node: &Node) {
    for entry in node.find("") {
        println!("{} has {} = {}", entry.peer, entry.key, entry.value);
    }
}

fn print_event(event: Event) {
    match event {
        Event::NewPeer { peer, .. } => println!("{peer} is new"),
        Event::PeerAlive { peer, .. } => println!("{peer} is alive"),
        Event::PeerFailed { peer, .. } => println!("{peer} has failed"),
        Event::PeerLeft { peer, .. } => println!("{peer} has left"),
        Event::Update { peer, key, value, .. } => println!("{peer} set {key} = {value}"),
        Event::Delete { peer, key, .. } | Event::Expire { peer, key, .. } => {
            println!("{peer} no longer has {key}")
        }
        other => println!("{other:?}"),
    }
}

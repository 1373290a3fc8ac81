//! Measures `get`, `set` and a call from Rust, C and Python against the same provider. Start it
//! with the `run` script.
//!
//! Without arguments, this binary acts as the provider and runs each client in turn. A client takes
//! the provider's address, and prints the nanoseconds per operation.

use std::hint::black_box;
use std::process::Command;
use std::time::{Duration, Instant};

use grapevine_cluster::Node;
use grapevine_service::{Failure, Service};
use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROUNDS: usize = 7;

fn main() -> Result<()> {
    match std::env::args().nth(1).filter(|word| word != "--bench") {
        Some(seed) => client(&seed),
        None => compare(),
    }
}

fn compare() -> Result<()> {
    let (Ok(c), Ok(python)) = (std::env::var("C_CLIENT"), std::env::var("PYTHON")) else {
        println!("skipped: start this with lab/benches/bindings/run");
        return Ok(());
    };
    let provider = Service::builder().listen("127.0.0.1:0").start()?;
    provider.add("cmd:echo", |message: Value| Ok::<_, Failure>(message))?;
    let rust = std::env::current_exe()?.display().to_string();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/bindings/client.py").to_owned();
    let mut clients = [("Rust", vec![rust]), ("C", vec![c]), ("Python", vec![python, script])]
        .map(|(language, words)| (language, words, [const { Vec::new() }; 3]));
    for _ in 0..ROUNDS {
        for (_, words, times) in &mut clients {
            let seed = provider.node().addr().to_string();
            let output = Command::new(&words[0]).args(&words[1..]).arg(seed).output()?;
            assert!(output.status.success(), "{output:?}");
            for (times, time) in times.iter_mut().zip(String::from_utf8(output.stdout)?.lines()) {
                times.push(time.parse::<u32>()?);
            }
        }
    }
    println!("| median of {ROUNDS} | `get` | `set` | calls per second |\n|---|---|---|---|");
    for (language, _, times) in clients {
        let [get, set, call] = times.map(|mut times| *times.select_nth_unstable(ROUNDS / 2).1);
        println!("| {language} | {get} ns | {set} ns | {} |", 1_000_000_000 / call);
    }
    Ok(())
}

fn client(seed: &str) -> Result<()> {
    let service = Service::builder().gossip(Node::builder().seed(seed)).start()?;
    let node = service.node();
    let long = Duration::from_secs(10);
    service.wait_for("cmd:echo", long)?;
    node.set("key", "10.0.0.7:80")?;
    measure(200_000, |_| {
        Ok(black_box(node.entry(node.addr(), "key")).map(drop).ok_or("no key")?)
    })?;
    measure(100_000, |n| Ok(node.set("key", n).map(drop)?))?;
    measure(10_000, |_| Ok(service.act::<Value>("cmd:echo,n:1").map(drop)?))?;
    Ok(node.leave(long)?)
}

fn measure(count: u32, work: impl FnMut(u32) -> Result<()>) -> Result<()> {
    let begun = Instant::now();
    (0..count).try_for_each(work)?;
    println!("{}", (begun.elapsed() / count).as_nanos());
    Ok(())
}

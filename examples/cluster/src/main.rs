//! Runs a whole cluster in one process. Each node has its own UDP socket on the loopback interface.
//!
//! The nodes find each other through one seed. A late peer joins and sets two keys, one of them
//! with a TTL. Then one node restarts with a different map, one publishes a message, one sets a
//! shared key and leaves immediately, and one crashes. Finally, the whole cluster restarts, and the
//! shared key comes back from disk. Each step is timed until the last node has seen it. The exit
//! status is 0 only if every check passes.
//!
//! ```sh
//! cargo run -p cluster
//! cargo run -p cluster -- --nodes 50 --ipv6
//! RUST_LOG=grapevine=debug cargo run -p cluster -- --nodes 3 2>log
//! ```

mod checks;
mod cluster;
mod options;
mod screen;
mod summary;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, process, thread};

use grapevine_cluster::{Delivery, Event, MemberState, Node, PeerAddr, SetOptions};

use checks::{Map, sees_alive, sees_shared, sees_state, sees_value};
use cluster::{Cluster, INTERVAL, Member, TOPIC, seconds};
use options::Options;
use screen::Screen;
use summary::Step;

const TTL: Duration = Duration::from_secs(1);
/// The demo exits with an error if it takes longer than this.
const WATCHDOG: Duration = Duration::from_secs(29);

fn main() -> ExitCode {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let args = env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    let options = match Options::parse(args) {
        Ok(Some(options)) => options,
        Ok(None) => {
            println!("{}", options::USAGE);
            return ExitCode::SUCCESS;
        }
        Err(problem) => {
            eprintln!("error: {problem}\n\n{}", options::USAGE);
            return ExitCode::from(2);
        }
    };
    start_watchdog();
    let mut screen = Screen::new();
    match run_steps(&options, &mut screen) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            screen.fail(&problem);
            ExitCode::FAILURE
        }
    }
}

fn run_steps(options: &Options, screen: &mut Screen) -> Result<(), String> {
    let start = Instant::now();
    let nodes = options.nodes;
    let mut cluster = Cluster::new(options.ip());
    let mut steps = vec![
        start_cluster(&mut cluster, nodes, screen)?,
        join_late(&mut cluster, screen)?,
        set_key(&cluster, screen)?,
        set_key_with_ttl(&cluster, screen)?,
        restart_with_another_map(&mut cluster, screen)?,
        publish(&cluster, screen)?,
        all_write(&cluster, screen)?,
    ];
    let (left, step) = set_shared_key_and_leave(&mut cluster, screen)?;
    steps.push(step);
    read_shared_key(&cluster, left, screen)?;
    let (killed, step) = kill(&mut cluster, screen)?;
    steps.push(step);
    summary::print_times(&steps, screen);
    summary::check_events(&mut cluster, nodes, left, killed, screen)?;
    summary::check_traffic(&cluster, screen)?;
    screen.print("");
    restart_all(&mut cluster, screen)?;
    screen.print(&format!("All checks passed in {:.1} s.", start.elapsed().as_secs_f64()));
    Ok(())
}

fn start_cluster(cluster: &mut Cluster, nodes: usize, screen: &mut Screen) -> Result<Step, String> {
    let start = Instant::now();
    let seed = cluster.start_next()?.node.addr();
    let interval = INTERVAL.as_millis();
    screen.print(&format!("{nodes} nodes, one seed ({seed}), gossip every {interval} ms\n"));
    // The seed is running, and the late peer joins in the next step.
    for _ in 2..nodes {
        cluster.start_next()?;
    }
    let title = format!("the first {} nodes find each other through node 0", nodes - 1);
    let times =
        cluster.everywhere_since(screen, &title, start, |node| sees_alive(node, nodes - 2))?;
    screen.tick();
    Ok(Step::new("all alive", times))
}

fn join_late(cluster: &mut Cluster, screen: &mut Screen) -> Result<Step, String> {
    let start = Instant::now();
    let title = format!("{} joins late", cluster.start_next()?.name);
    let others = cluster.members.len() - 1;
    let times = cluster.everywhere_since(screen, &title, start, |node| sees_alive(node, others))?;
    screen.tick();
    Ok(Step::new("late join", times))
}

fn set_key(cluster: &Cluster, screen: &mut Screen) -> Result<Step, String> {
    let Member { name, node: late, .. } = cluster.late();
    let title = format!("{name} sets greeting = \"hello\": every node reads it");
    let set = || late.set("greeting", "hello");
    let read = |node: &Node| sees_value(node, late.addr(), "greeting", Some("hello"));
    let times = cluster.everywhere_after(screen, &title, set, read)?;
    screen.tick();
    Ok(Step::new("key set", times))
}

/// Frequent changes travel in batches, so the number of datagrams stays small.
fn all_write(cluster: &Cluster, screen: &mut Screen) -> Result<Step, String> {
    const ROUNDS: u32 = 5;
    let nodes = || cluster.members.iter().map(|member| &member.node);
    let sent = || {
        nodes()
            .map(Node::stats)
            .fold((0, 0), |sum, stats| (sum.0 + stats.datagrams_sent, sum.1 + stats.bytes_sent))
    };
    let start = Instant::now();
    let before = sent();
    let count = cluster.members.len() as u32;
    for round in 1..=ROUNDS {
        for node in nodes() {
            thread::sleep(Duration::from_millis(200) / count);
            node.set("load", round.to_string()).map_err(|error| error.to_string())?;
        }
    }
    let node_seconds = start.elapsed().as_secs_f64() * f64::from(count);
    let after = sent();
    let last = ROUNDS.to_string();
    let has_all = |node: &Node| {
        nodes().try_for_each(|owner| sees_value(node, owner.addr(), "load", Some(&last)))
    };
    let title = "all nodes write five times a second: every node keeps up";
    let times = cluster.everywhere_since(screen, title, Instant::now(), has_all)?;
    screen.tick();
    let datagrams = (after.0 - before.0) as f64 / node_seconds;
    let kilobytes = (after.1 - before.1) as f64 / 1e3 / node_seconds;
    screen.print(&format!(
        "  meanwhile each sent {datagrams:.0} datagrams and {kilobytes:.1} kB per second"
    ));
    Ok(Step::new("all write", times).note("after the last write"))
}

/// Nodes send each other the remaining time, so each has a deadline on its own clock.
fn set_key_with_ttl(cluster: &Cluster, screen: &mut Screen) -> Result<Step, String> {
    let Member { name, node: late, .. } = cluster.late();
    let peer = late.addr();
    let deadline = Instant::now() + TTL;
    let set =
        || late.set_with("offer", "today only", SetOptions::new().ttl(deadline - Instant::now()));
    let read = |node: &Node| sees_value(node, peer, "offer", Some("today only"));
    let expired = |node: &Node| sees_value(node, peer, "offer", None);
    let title = format!("{name} sets a key with a TTL of {} s", TTL.as_secs());
    cluster.everywhere_after(screen, &title, set, read)?;
    for Member { name, node, .. } in &cluster.members {
        let left = node.entry(peer, "offer").and_then(|entry| entry.ttl);
        let theirs = left.map(|left| Instant::now() + left);
        let off = seconds(theirs.ok_or(format!("{name} has no deadline for the key"))?, deadline);
        if off.abs() > INTERVAL.as_secs_f64() {
            return Err(format!("{name} has a deadline that is {off:+.3} s off"));
        }
    }
    let title =
        format!("{name} set a key with a TTL of {} s: it expires everywhere", TTL.as_secs());
    let times = cluster.everywhere_since(screen, &title, deadline, expired)?;
    let step = Step::new("key expired", times).note("after its deadline");
    if step.first() < -INTERVAL.as_secs_f64() {
        return Err(format!("the key expired {:.3} s before its deadline", -step.first()));
    }
    screen.tick();
    Ok(step)
}

/// A restarted node has a new map, so its versions are lower than before. Its generation is
/// higher, though, so its new map replaces the old one on every node, and keys that were deleted
/// before the restart never come back.
fn restart_with_another_map(cluster: &mut Cluster, screen: &mut Screen) -> Result<Step, String> {
    let place = 1;
    let others = cluster.members.len() - 1;
    write_first_map(cluster, place, screen)?;
    let Member { name, node, .. } = &cluster.members[place];
    let name = name.clone();
    let peer = node.addr();
    let old = Map::seen_by(node, node.addr());

    let start = Instant::now();
    cluster.restart(place, |builder| {
        builder.initial("name", "second run").initial("color", "green")
    })?;
    let new = Map::seen_by(&cluster.members[place].node, peer);
    if new.generation <= old.generation || new.version >= old.version {
        return Err(format!("not a higher generation with lower versions: {new:?} after {old:?}"));
    }
    let draft_returned = AtomicBool::new(false);
    let sees_second_run = |node: &Node| {
        let seen = Map::seen_by(node, peer);
        draft_returned.fetch_or(seen.entries.contains_key("draft"), Ordering::Relaxed);
        if seen != new {
            return Err(format!("sees {seen:?}"));
        }
        sees_alive(node, others)
    };
    let title = format!("{name} restarts; its new map replaces the old one");
    let times = cluster.everywhere_since(screen, &title, start, sees_second_run)?;
    if draft_returned.into_inner() {
        return Err("a deleted key of the first run returned for a while".to_owned());
    }
    screen.tick();
    Ok(Step::new("restart", times).note(&format!("version {} after {}", new.version, old.version)))
}

/// Writes many versions, and deletes a key after every node has received it.
fn write_first_map(cluster: &Cluster, place: usize, screen: &mut Screen) -> Result<(), String> {
    let Member { name, node: writer, .. } = &cluster.members[place];
    let title = format!("{name} fills its map before it restarts");
    let fill = || {
        (1..=10).try_for_each(|load| writer.set("load", load).map(drop))?;
        writer.set("draft", "to be deleted")
    };
    let full = |node: &Node| sees_value(node, writer.addr(), "draft", Some("to be deleted"));
    cluster.everywhere_after(screen, &title, fill, full)?;
    let deleted = |node: &Node| sees_value(node, writer.addr(), "draft", None);
    cluster.everywhere_after(screen, &title, || writer.delete("draft"), deleted)?;
    Ok(())
}

fn publish(cluster: &Cluster, screen: &mut Screen) -> Result<Step, String> {
    let Member { name, node: late, .. } = cluster.late();
    let title = format!("{name} publishes a message: every subscriber gets it");
    // A subscription begins when its node has joined, and one of them has only just restarted.
    for Member { node, .. } in &cluster.members {
        node.wait_joined(Duration::from_secs(10)).map_err(|error| error.to_string())?;
    }
    let publish = || late.topic(TOPIC)?.publish("v2 is live");
    let receive = |member: &Member, timeout| match member.messages.recv_timeout(timeout) {
        Ok(Delivery::Message(message)) if message.value.as_str() == Some("v2 is live") => Ok(()),
        Ok(other) => Err(format!("received {other:?}")),
        Err(_) => Err("received no message".to_owned()),
    };
    let times = cluster.each_after(screen, &title, publish, receive)?;
    screen.tick();
    Ok(Step::new("message", times))
}

fn set_shared_key_and_leave(
    cluster: &mut Cluster,
    screen: &mut Screen,
) -> Result<(PeerAddr, Step), String> {
    let Member { name, node: leaver, .. } = cluster.take(cluster.members.len() - 2);
    let title = format!("{name} sets the shared key mode = \"fast\" and leaves");
    let act = || {
        leaver.shared().set("mode", "fast")?;
        leaver.leave(Duration::from_secs(5))
    };
    let left = |node: &Node| sees_state(node, leaver.addr(), MemberState::Left);
    let times = cluster.everywhere_after(screen, &title, act, left)?;
    screen.tick();
    Ok((leaver.addr(), Step::new("leave", times)))
}

/// A node's own keys go with it, but every member keeps the shared keys.
fn read_shared_key(cluster: &Cluster, writer: PeerAddr, screen: &mut Screen) -> Result<(), String> {
    let title = format!("the shared key outlives {}: every node reads it", cluster.name(writer));
    let read = |node: &Node| sees_shared(node, "mode", "fast");
    cluster.everywhere_since(screen, &title, Instant::now(), read)?;
    screen.tick();
    Ok(())
}

fn kill(cluster: &mut Cluster, screen: &mut Screen) -> Result<(PeerAddr, Step), String> {
    let Member { name, node: killed, .. } = cluster.take(cluster.members.len() - 1);
    let title = format!("{name} is killed: all others detect the failure");
    let kill = || {
        killed.stop();
        Ok(())
    };
    let failed = |node: &Node| sees_state(node, killed.addr(), MemberState::Failed);
    let times = cluster.everywhere_after(screen, &title, kill, failed)?;
    screen.tick();
    let step = Step::new("failure", times);
    cluster.gather_events();
    let intervals = step.last() / INTERVAL.as_secs_f64();
    let note =
        format!("{intervals:.1} intervals, at phi {:.1}", highest_phi(killed.addr(), cluster));
    Ok((killed.addr(), step.note(&note)))
}

/// Each node has a data directory, in which it saves the shared keys and its peers.
fn restart_all(cluster: &mut Cluster, screen: &mut Screen) -> Result<(), String> {
    let start = Instant::now();
    cluster.restart_all()?;
    let others = cluster.members.len() - 1;
    let title = "the whole cluster restarts: mode is still \"fast\"";
    let is_back = |node: &Node| sees_alive(node, others).and(sees_shared(node, "mode", "fast"));
    cluster.everywhere_since(screen, title, start, is_back)?;
    screen.tick();
    Ok(())
}

/// Returns the highest phi with which a node reported this peer as failed.
fn highest_phi(failed: PeerAddr, cluster: &Cluster) -> f64 {
    let phis = cluster.log.iter().filter_map(|(_, event)| match event {
        Event::PeerFailed { peer, phi, .. } if *peer == failed => *phi,
        _ => None,
    });
    phis.fold(0.0, f64::max)
}

fn start_watchdog() {
    thread::spawn(|| {
        thread::sleep(WATCHDOG);
        eprintln!("\nerror: not finished after {WATCHDOG:?}; please report this");
        process::exit(1);
    });
}

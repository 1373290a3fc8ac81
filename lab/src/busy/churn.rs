//! A mass start, a rolling restart, and members that are replaced by new ones.

use std::collections::HashSet;

use grapevine_cluster::{Config, Event, Value};

use crate::Settings;
use crate::cluster::{Cluster, MS, SECOND, index};

/// The minimum size of a member record: its address, generation, status and version.
const RECORD: usize = 16;

pub fn run(settings: Settings) {
    let n = settings.number("n", 200) as usize;
    let entry = |key| (format!("key{key}"), Value::encode(&"x".repeat(32)).unwrap());
    let initial: Vec<_> = (0..settings.number("keys", 10)).map(entry).collect();
    let member =
        RECORD + initial.iter().map(|(k, v)| k.len() + v.as_msgpack().len()).sum::<usize>();
    let mut config = Config::default();
    config.initial = initial;
    let steps = settings.number("steps", 10) as usize;
    let every = settings.number("every", 1_000);
    println!("{}", settings.0);

    let mut cluster = Cluster::new(settings, settings.number("seed", 1));
    for node in 0..n {
        cluster.start(node, config.clone());
        cluster.run_for(SECOND / n as u64);
    }
    report(&mut cluster, "start within 1 s", n * (n - 1) * member);

    // Every member receives the old record and the new member, which in turn receives all of them.
    let floor = steps * (n - 1) * (RECORD + 2 * member);
    for node in 1..=steps {
        cluster.call(node, |core, now, out| core.leave(now, out));
        cluster.run_for(every * MS / 2);
        cluster.start(node, config.clone());
        cluster.run_for(every * MS / 2);
    }
    report(&mut cluster, "leave and restart", floor);

    for node in 1..=steps {
        cluster.crash(node);
        cluster.start(n + node - 1, config.clone());
        cluster.run_for(every * MS);
    }
    report(&mut cluster, "crash and replace", floor);
}

fn report(cluster: &mut Cluster, what: &str, floor: usize) {
    let agreed = cluster.settle();
    // Rumors continue after convergence, so keep counting until traffic drops below 1 kB/s per
    // node.
    let n = cluster.cores().count() as f64;
    for _ in 0..60 {
        let before = cluster.traffic.bytes;
        cluster.run_for(SECOND);
        if ((cluster.traffic.bytes - before) as f64) < 1e3 * n {
            break;
        }
    }
    let events = std::mem::take(&mut cluster.events);
    let failed = events.into_iter().filter_map(|(.., event)| match event {
        Event::PeerFailed { peer, .. } if cluster.is_running(index(peer)) => Some(peer),
        _ => None,
    });
    let failed = failed.collect::<HashSet<_>>().len();
    let traffic = std::mem::take(&mut cluster.traffic);
    let bytes = traffic.bytes as f64;
    println!(
        "  {what:17}: {:.1} MB = {:.1} x floor, {:.0} datagrams a node; all agree {agreed:.1} s \
         later; seed {:.1} MB = {:.1} x average; {failed} live members failed;{}",
        bytes / 1e6,
        bytes / floor as f64,
        traffic.datagrams as f64 / n,
        traffic.seed_bytes as f64 / 1e6,
        traffic.seed_bytes as f64 / (2.0 * bytes / n),
        traffic.shares(),
    );
}

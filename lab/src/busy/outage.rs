//! A whole region or zone is lost for a while, and then returns.

use grapevine_cluster::{Config, Event, Value};

use crate::Settings;
use crate::cluster::{Cluster, MS, SECOND, index};

/// The site that is lost. The seed is at another one.
const LOST: usize = 1;

/// Runs the outage with a series of seeds, and prints the medians and the total.
pub fn run(settings: Settings) {
    let runs = settings.number("runs", 5);
    let outcomes: Vec<Outcome> = (0..runs).map(|run| outage(settings, run)).collect();
    let median = |time: fn(&Outcome) -> f64| {
        let mut times: Vec<f64> = outcomes.iter().map(time).collect();
        times.sort_by(f64::total_cmp);
        times[times.len() / 2]
    };
    println!(
        "{:42} known to all after {:.1} s, whole again after {:.1} s; \
         {} wrong failures in {runs} runs",
        settings.0,
        median(|outcome| outcome.known_after),
        median(|outcome| outcome.whole_after),
        outcomes.iter().map(|outcome| outcome.wrong_failures).sum::<usize>(),
    );
}

/// Times are in seconds.
struct Outcome {
    known_after: f64,
    whole_after: f64,
    /// Failure reports between members on the same side of the outage, plus any reports after it is
    /// over. The outage must therefore last until both sides have detected it.
    wrong_failures: usize,
}

fn outage(settings: Settings, run: u64) -> Outcome {
    let n = settings.number("n", 90) as usize;
    let mut cluster = Cluster::new(settings, settings.number("seed", 1) + run);
    for node in 0..n {
        cluster.start(node, Config::default());
    }
    cluster.settle();
    work_for(&mut cluster, settings, settings.number("warm", 20) * SECOND);

    let lost: Vec<usize> = (0..n).filter(|node| cluster.site(*node) == LOST).collect();
    let began = cluster.now();
    cluster.cut_off(LOST);
    if settings.has("crash") {
        for node in &lost {
            cluster.crash(*node);
        }
    }
    work_for(&mut cluster, settings, settings.number("for", 30) * SECOND);
    let by_survivors = cluster.events.iter().filter(|(_, reporter, _)| !lost.contains(reporter));
    let known = by_survivors.map(|(at, ..)| *at).max().unwrap_or(began);

    cluster.heal();
    for node in &lost {
        if !cluster.is_running(*node) {
            cluster.start(*node, Config::default());
        }
    }
    let ended = cluster.now();
    let is_whole = |cluster: &Cluster| cluster.cores().all(|core| core.stats().alive == n - 1);
    while !is_whole(&cluster) && cluster.now() - ended < 120 * SECOND {
        work_for(&mut cluster, settings, 100 * MS);
    }
    let whole = cluster.now();
    work_for(&mut cluster, settings, 10 * SECOND);

    let is_wrong = |(at, reporter, event): &&(u64, usize, Event)| {
        let was_lost = event.peer().is_some_and(|peer| lost.contains(&index(peer)));
        *at > ended || was_lost == lost.contains(reporter)
    };
    Outcome {
        known_after: known.saturating_sub(began) as f64 / 1e6,
        whole_after: (whole - ended) as f64 / 1e6,
        wrong_failures: cluster.events.iter().filter(is_wrong).count(),
    }
}

/// Lets time pass while each writer writes once a second, and keeps only the failure events.
fn work_for(cluster: &mut Cluster, settings: Settings, time: u64) {
    let writers = settings.number("writers", 0) as usize;
    for _ in 0..time / (100 * MS) {
        let tenth = (cluster.now() / (100 * MS) % 10) as usize;
        let value = Value::encode(&cluster.now()).unwrap();
        for node in (tenth..writers).step_by(10) {
            cluster.call(node, |core, now, out| core.set(now, "load", value.clone(), None, out));
        }
        cluster.run_for(100 * MS);
        cluster.events.retain(|(.., event)| matches!(event, Event::PeerFailed { .. }));
    }
}

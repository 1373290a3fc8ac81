//! Experiment 1, Fig. 2 of the first paper: how stale the copies of one observer become while
//! messages cannot hold all updates.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use fastrand::Rng;
use grapevine_cluster::Error;
use plotters::prelude::SeriesLabelPosition::UpperLeft;
use rayon::prelude::*;

use crate::gossip::{Order, Participants, UNLIMITED};
use crate::plot::{self, COLORS, Series};
use crate::report::{Figure, mean};
use crate::{Options, Outcome};

const KEYS: usize = 64;
/// How many participants' copies are examined. A single participant's would depend too much on its
/// partners.
const OBSERVERS: usize = 32;
/// When the message size limit takes effect, in seconds.
const UNLIMITED_UNTIL: f64 = 15.0;
/// The time of the last updates, in seconds.
const STOP: usize = 120;

/// An observer's missing updates, averaged over several observers.
#[derive(Clone, Copy, Default)]
struct Sample {
    /// The number of keys without their current entry.
    stale: f64,
    /// The time since the oldest missing update, in seconds.
    staleness: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Sample,
    Gossip(usize),
    Update(usize),
}

/// Runs the experiment once. Returns a sample for each second until all participants have all
/// entries.
fn run(participants: usize, room: usize, order: Order, seed: u64) -> Result<Vec<Sample>, Error> {
    let mut rng = Rng::with_seed(seed);
    let mut gossip = Participants::new(participants, participants, KEYS);
    // The time at which each version of each key was written, by owner.
    let mut log = vec![vec![Vec::new(); KEYS]; participants];
    let mut timers = BinaryHeap::from([Reverse((0, Timer::Sample))]);
    for one in 0..participants {
        timers.push(Reverse(((rng.f64() * 1e6).round() as u64, Timer::Gossip(one))));
        timers.push(Reverse(((rng.f64() * 1e6).round() as u64, Timer::Update(one))));
    }
    let mut samples = Vec::new();
    while let Some(Reverse((micros, timer))) = timers.pop() {
        let now = micros as f64 / 1e6;
        let mut period = 1_000_000;
        match timer {
            Timer::Gossip(one) => {
                let room = if now < UNLIMITED_UNTIL { UNLIMITED } else { room };
                gossip.exchange(one, gossip.partner(one, &mut rng), room, order, &mut rng);
            }
            Timer::Update(_) if now >= STOP as f64 => continue,
            Timer::Update(one) => {
                let key = rng.usize(..KEYS);
                log[one][key].push((gossip.write(one, key)?, now));
                if (25.0..75.0).contains(&now) {
                    period = 500_000;
                }
            }
            Timer::Sample => {
                samples.push(sample(&gossip, &log, now));
                if samples.len() > STOP && (gossip.agree() || samples.len() > 10 * STOP) {
                    break;
                }
            }
        }
        timers.push(Reverse((micros + period, timer)));
    }
    Ok(samples)
}

/// Returns the mean over the observers, which are distributed evenly over the participants.
fn sample(gossip: &Participants, log: &[Vec<Vec<(u64, f64)>>], now: f64) -> Sample {
    let observers = (0..log.len()).step_by(log.len().div_ceil(OBSERVERS));
    let count = observers.len() as f64;
    let mut sum = Sample::default();
    for observer in observers {
        let mut oldest = now;
        for (owner, log) in log.iter().enumerate() {
            gossip.each_stale(observer, owner, |key, held| {
                sum.stale += 1.0;
                let updates = key.parse::<usize>().map_or(&[][..], |key| &log[key]);
                let missing = updates.partition_point(|(version, _)| *version <= held);
                oldest = updates.get(missing).map_or(oldest, |(_, time)| oldest.min(*time));
            });
        }
        sum.staleness += now - oldest;
    }
    Sample { stale: sum.stale / count, staleness: sum.staleness / count }
}

/// Figures of the paper and of the reference simulation.
struct Reference {
    name: &'static str,
    stale_peak: (f64, f64),
    stale_at_stop: f64,
    staleness_at_75: (f64, f64),
    staleness_peak: (f64, f64),
    /// The time of this peak in the paper.
    peak_at: f64,
    converged: (f64, f64),
}

const DEPTH: Reference = Reference {
    name: "depth",
    stale_peak: (2200.0, 1977.0),
    stale_at_stop: 348.0,
    staleness_at_75: (21.0, 20.4),
    staleness_peak: (24.0, 21.3),
    peak_at: 86.0,
    converged: (6.0, 6.0),
};
const BREADTH: Reference = Reference {
    name: "breadth",
    stale_peak: (3050.0, 2798.0),
    stale_at_stop: 678.0,
    staleness_at_75: (38.0, 39.1),
    staleness_peak: (62.0, 60.0),
    peak_at: 118.0,
    converged: (7.0, 8.0),
};

/// Runs the experiment for both orders, and draws the plots.
pub fn figures(options: &Options) -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut stale = Vec::new();
    let mut staleness = Vec::new();
    for (order, reference, color) in
        [(Order::Depth, DEPTH, COLORS[0]), (Order::Breadth, BREADTH, COLORS[1])]
    {
        let runs = options.seeds().into_par_iter().map(|seed| run(128, 100, order, seed));
        let runs: Vec<Vec<Sample>> = runs.collect::<Result<_, _>>()?;
        let over_time = mean_over(&runs);
        figures.extend(compare(order, &reference, &runs, &over_time));
        let plot = |all: &mut Vec<Series>, what: fn(&Sample) -> f64, papers: &[(f64, f64)]| {
            let ours =
                over_time.iter().enumerate().map(|(time, sample)| (time as f64, what(sample)));
            let name = reference.name;
            all.push(Series {
                name: format!("{name} first"),
                color,
                points: ours.collect(),
                is_ours: true,
            });
            let name = format!("{name}, the paper's");
            all.push(Series { name, color, points: papers.to_vec(), is_ours: false });
        };
        plot(&mut stale, |sample| sample.stale, &[(75.0, reference.stale_peak.0)]);
        let papers =
            [(75.0, reference.staleness_at_75.0), (reference.peak_at, reference.staleness_peak.0)];
        plot(&mut staleness, |sample| sample.staleness, &papers);
    }
    plot::write(options, "reconciliation.svg", 2, |areas| {
        let seconds = ("seconds", 0.0..130.0);
        let title = "Entries missing at one observer (128 participants, 100 per message)";
        plot::panel(
            &areas[0],
            title,
            seconds.clone(),
            ("stale entries", 0.0..3_300.0),
            &stale,
            UpperLeft,
        )?;
        let title = "The oldest update that it is missing";
        plot::panel(&areas[1], title, seconds, ("seconds ago", 0.0..67.0), &staleness, UpperLeft)
    })?;
    Ok(figures)
}

fn compare(
    order: Order,
    of: &Reference,
    runs: &[Vec<Sample>],
    over_time: &[Sample],
) -> Vec<Figure> {
    let figure = |name: &str, ours: f64| Figure::new(format!("{}: {name}", of.name), ours);
    let peak =
        |samples: &[Sample], what: fn(&Sample) -> f64| samples.iter().map(what).fold(0.0, f64::max);
    let stale_peak = mean(runs.iter().map(|run| peak(run, |sample| sample.stale)));
    let staleness_peak = peak(over_time, |sample| sample.staleness);
    let converged = mean(runs.iter().map(|run| (run.len() - 1 - STOP) as f64));
    let mut figures = vec![
        // With either order, the reference simulation has 369 to 426 entries and 4.7 to 5.1 s.
        figure("stale entries at 20 s", over_time[20].stale).sim(397.5, 0.1),
        figure("staleness at 20 s, s", over_time[20].staleness).sim(4.9, 0.1),
        figure("stale entries, peak", stale_peak).paper(of.stale_peak.0).sim(of.stale_peak.1, 0.1),
        figure("stale entries at 120 s", over_time[STOP].stale).sim(of.stale_at_stop, 0.1),
        figure("staleness at 75 s, s", over_time[75].staleness)
            .paper(of.staleness_at_75.0)
            .sim(of.staleness_at_75.1, 0.1),
        // The peak of a single run depends on chance.
        figure("staleness, peak, s", staleness_peak)
            .paper(of.staleness_peak.0)
            .sim(of.staleness_peak.1, 0.1),
        // Convergence is checked once a second.
        figure("converged, s", converged).paper(of.converged.0).sim_within(of.converged.1, 1.0),
    ];
    if order == Order::Depth {
        figures.push(figure("staleness at 100 s, s", over_time[100].staleness).sim(7.8, 0.1));
    }
    figures
}

/// Returns the mean over the runs at each time. A run that has converged counts as 0.
fn mean_over(runs: &[Vec<Sample>]) -> Vec<Sample> {
    let longest = runs.iter().map(Vec::len).max().unwrap_or(0);
    let at = |time: usize| {
        let samples = || runs.iter().map(move |run| run.get(time).copied().unwrap_or_default());
        Sample {
            stale: mean(samples().map(|sample| sample.stale)),
            staleness: mean(samples().map(|sample| sample.staleness)),
        }
    };
    (0..longest).map(at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A quarter of the paper's participants and message size, so that the load is the same.
    #[test]
    fn depth_first_leaves_less_stale_than_breadth_first_and_both_converge() {
        let [depth, breadth] =
            [Order::Depth, Order::Breadth].map(|order| run(32, 25, order, 1).unwrap());
        let peak =
            |run: &[Sample], what: fn(&Sample) -> f64| run.iter().map(what).fold(0.0, f64::max);
        let stale = [&depth, &breadth].map(|run| peak(run, |sample| sample.stale));
        let staleness = [&depth, &breadth].map(|run| peak(run, |sample| sample.staleness));
        assert!((380.0..465.0).contains(&stale[0]), "{stale:?}");
        assert!(stale[1] > 1.2 * stale[0], "{stale:?}");
        assert!(staleness[1] > 1.5 * staleness[0], "{staleness:?}");
        assert!(depth.len() <= 127 && breadth.len() <= 131, "{} {}", depth.len(), breadth.len());
    }
}

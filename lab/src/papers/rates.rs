//! Experiment 2, Fig. 3 of the first paper: the rate that flow control permits when all
//! participants want more than messages can carry.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use fastrand::Rng;
use grapevine_cluster::Error;
use plotters::prelude::SeriesLabelPosition::UpperRight;
use rayon::prelude::*;

use crate::flow::{Flow, FlowConfig};
use crate::gossip::{Order, Participants};
use crate::plot::{self, COLORS, Series};
use crate::report::{Figure, mean};
use crate::{Options, Outcome};

const KEYS: usize = 64;
/// The time of the first updates, in seconds.
const START: f64 = 15.0;
/// The time from which only half of the entries fit into a message, in seconds.
const HALVED: f64 = 90.0;
const END: f64 = 180.0;
/// How often the permitted rates are sampled, in seconds.
const SAMPLE: f64 = 0.5;
/// How often a participant gets a chance to update, in seconds.
const TICK: f64 = 0.1;
/// The rate that each participant wants, in updates per second: more than any message can carry.
const WANTED: f64 = 1e6;

/// Times in seconds, with the mean of the permitted rates in updates per second.
type Rates = Vec<(f64, f64)>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Sample,
    Gossip(usize),
    Tick(usize),
}

/// Runs the experiment once. `room` is the number of entries in a message, until it is halved.
fn run(participants: usize, room: usize, seed: u64) -> Result<Rates, Error> {
    let mut rng = Rng::with_seed(seed);
    let config = FlowConfig { increase: 0.2, initial: 0.0, min: 0.0, ..FlowConfig::default() };
    let mut flows = vec![Flow::new(config); participants];
    // The number of updates that each participant may still make.
    let mut credits: Vec<f64> = (0..participants).map(|_| rng.f64()).collect();
    let mut gossip = Participants::new(participants, participants, KEYS);
    let mut timers = BinaryHeap::from([Reverse((0, Timer::Sample))]);
    for one in 0..participants {
        timers.push(Reverse((micros(rng.f64()), Timer::Gossip(one))));
        timers.push(Reverse((micros(TICK * rng.f64()), Timer::Tick(one))));
    }
    let mut rates = vec![(0.0, 0.0)];
    while let Some(Reverse((at, timer))) = timers.pop() {
        let now = START + at as f64 / 1e6;
        let period = match timer {
            Timer::Gossip(p) => {
                let room = if now < HALVED { room } else { room / 2 };
                let q = gossip.partner(p, &mut rng);
                let overflowed = gossip.exchange(p, q, room, Order::Depth, &mut rng);
                // As nodes do: the partner shares when it answers, and each one counts its own
                // message.
                let permitted = flows[p].permitted();
                let change = flows[q].share(WANTED, WANTED, permitted);
                flows[q].message(overflowed.1);
                flows[p].shared(change);
                flows[p].message(overflowed.0);
                1.0
            }
            Timer::Tick(one) => {
                credits[one] += flows[one].permitted().min(WANTED) * TICK;
                while credits[one] >= 1.0 {
                    credits[one] -= 1.0;
                    gossip.write(one, rng.usize(..KEYS))?;
                }
                TICK
            }
            Timer::Sample if now > END => break,
            Timer::Sample => {
                rates.push((now, mean(flows.iter().map(Flow::permitted))));
                SAMPLE
            }
        };
        timers.push(Reverse((at + micros(period), timer)));
    }
    Ok(rates)
}

fn micros(seconds: f64) -> u64 {
    (seconds * 1e6).round() as u64
}

fn between(rates: &Rates, from: f64, to: f64) -> impl Iterator<Item = f64> {
    rates.iter().filter(move |(time, _)| (from..to).contains(time)).map(|(_, rate)| *rate)
}

/// The figures of the paper and of the reference simulation: the rate before the halving, the rate
/// after it, and the lowest one.
const REFERENCES: [(usize, [(f64, f64); 3]); 2] = [
    (128, [(1.0, 1.02), (0.5, 0.53), (0.35, 0.34)]),
    (64, [(1.95, 1.84), (1.0, 0.99), (0.68, 0.76)]),
];
/// The expected rate × participants, for each entry in a message and each round per second.
const CAPACITY: f64 = 1.28;

/// Runs the experiment for both numbers of participants, and draws the plot.
pub fn figures(options: &Options) -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut series = Vec::new();
    for ((participants, [before, after, lowest]), color) in REFERENCES.into_iter().zip(COLORS) {
        let runs = options.seeds().into_par_iter().map(|seed| run(participants, 100, seed));
        let runs: Vec<Rates> = runs.collect::<Result<_, _>>()?;
        let of_runs = |from, to| mean(runs.iter().map(|rates| mean(between(rates, from, to))));
        let lowest_of_runs = mean(
            runs.iter().map(|rates| between(rates, HALVED, END).fold(f64::INFINITY, f64::min)),
        );
        let rate_after = of_runs(140.0, 180.0);
        for (what, ours, (paper, sim)) in [
            ("rate at 60 to 90 s", of_runs(60.0, 90.0), before),
            ("rate at 140 to 180 s", rate_after, after),
            ("undershoot", lowest_of_runs, lowest),
        ] {
            let name = format!("N={participants}: {what}");
            figures.push(Figure::new(name, ours).paper(paper).sim(sim, 0.1));
        }
        let capacity = participants as f64 * rate_after / 50.0;
        let name = format!("N={participants}: capacity");
        figures.push(Figure::new(name, capacity).sim(CAPACITY, 0.1));

        let at =
            |number: usize| (runs[0][number].0, mean(runs.iter().map(|rates| rates[number].1)));
        let ours = (0..runs[0].len()).map(at).collect();
        let papers = vec![(75.0, before.0), (105.0, lowest.0), (160.0, after.0)];
        let name = format!("{participants} participants");
        series.push(Series { name: name.clone(), color, points: ours, is_ours: true });
        let name = format!("{name}, the paper's");
        series.push(Series { name, color, points: papers, is_ours: false });
    }
    plot::write(options, "flow-control.svg", 1, |areas| {
        let title = "The permitted rate: 100 entries a message, 50 from 90 s on";
        let updates = ("updates a second, each", 0.0..2.5);
        plot::panel(&areas[0], title, ("seconds", 0.0..END), updates, &series, UpperRight)
    })?;
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_permitted_rate_follows_the_size_of_messages() {
        let rates = run(64, 50, 1).unwrap();
        let [before, after] =
            [(60.0, 90.0), (140.0, 180.0)].map(|(from, to)| mean(between(&rates, from, to)));
        assert!((0.9..1.1).contains(&before), "{before}");
        assert!((0.45..0.6).contains(&after), "{after}");
    }
}

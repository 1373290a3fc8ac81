//! How fast one update spreads by the library's reconciliation alone.

use fastrand::Rng;
use grapevine_cluster::Error;
use plotters::prelude::{IntoLogRange, SeriesLabelPosition::UpperLeft};
use rayon::prelude::*;

use crate::gossip::{Order, Participants, UNLIMITED};
use crate::plot::{self, COLORS, Series};
use crate::report::{Figure, mean};
use crate::{Options, Outcome};

/// The tolerance, as a fraction of the reference simulation's figures.
const TOLERANCE: f64 = 0.05;

/// Nodes, and their rounds in the reference simulation: the mean and the 95th percentile.
type Reference = (usize, f64, f64);

/// The references for each number of partners.
const REFERENCES: [(usize, [Reference; 4]); 2] = [
    (1, [(10, 2.12, 3.0), (100, 4.37, 5.2), (1_000, 6.24, 7.0), (10_000, 7.96, 8.7)]),
    (3, [(10, 0.86, 1.4), (100, 1.54, 2.0), (1_000, 2.04, 2.5), (10_000, 2.51, 3.0)]),
];

/// Returns the rounds until all nodes have an update. Each node exchanges once per round with this
/// number of partners, at its own time within the round.
///
/// In the reference simulation, a partner may occur twice in a round. In the library, all are
/// `different`.
fn rounds(nodes: usize, partners: usize, different: bool, rng: &mut Rng) -> Result<f64, Error> {
    let mut gossip = Participants::new(nodes, 1, 1);
    gossip.write(0, 0)?;
    let mut timers: Vec<(f64, usize)> = (0..nodes).map(|node| (rng.f64(), node)).collect();
    timers.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut lacking = nodes - 1;
    for round in 0.. {
        for (phase, node) in &timers {
            let mut chosen = Vec::with_capacity(partners);
            while chosen.len() < partners {
                let partner = gossip.partner(*node, rng);
                if different && chosen.contains(&partner) {
                    continue;
                }
                chosen.push(partner);
            }
            for partner in chosen {
                let lack = |gossip: &Participants| {
                    [*node, partner].iter().filter(|node| !gossip.is_current(**node, 0)).count()
                };
                let before = lack(&gossip);
                gossip.exchange(*node, partner, UNLIMITED, Order::Depth, rng);
                lacking -= before - lack(&gossip);
            }
            if lacking == 0 {
                return Ok(f64::from(round) + phase);
            }
        }
    }
    Ok(f64::INFINITY)
}

/// Repeats the experiment. Returns the mean and the 95th percentile.
fn repeat(nodes: usize, partners: usize, different: bool, seed: u64) -> Result<(f64, f64), Error> {
    let mut rng = Rng::with_seed(seed);
    // The error in the means is about half a percent.
    let repetitions = (1_000_000 / nodes).clamp(200, 20_000);
    let all = (0..repetitions).map(|_| rounds(nodes, partners, different, &mut rng));
    let mut all: Vec<f64> = all.collect::<Result<_, _>>()?;
    all.sort_by(f64::total_cmp);
    Ok((mean(all.iter().copied()), all[repetitions * 95 / 100]))
}

/// Measures the rounds for all numbers of nodes and partners, and draws the plot.
pub fn figures(options: &Options) -> Outcome<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut series = Vec::new();
    for ((partners, references), color) in REFERENCES.into_iter().zip(COLORS) {
        let measure = |different: bool| -> Result<Vec<(f64, f64)>, Error> {
            let all = references.par_iter();
            all.map(|(nodes, ..)| repeat(*nodes, partners, different, options.seed)).collect()
        };
        let independent = measure(false)?;
        let different = measure(true)?;
        for (number, (nodes, mean, p95)) in references.into_iter().enumerate() {
            let plural = if partners == 1 { "" } else { "s" };
            let name = |what: &str| format!("N={nodes}, {partners} partner{plural}: {what}");
            let ours = independent[number];
            figures.push(Figure::new(name("mean"), ours.0).sim(mean, TOLERANCE));
            figures.push(Figure::new(name("95%"), ours.1).sim(p95, TOLERANCE));
            if partners > 1 {
                figures.push(Figure::new(name("all different, mean"), different[number].0));
            }
        }
        let nodes = references.map(|(nodes, ..)| nodes as f64);
        let ours = nodes.into_iter().zip(different.iter().map(|(mean, _)| *mean)).collect();
        let name = format!("partners in a round: {partners}");
        series.push(Series { name: name.clone(), color, points: ours, is_ours: true });
        let points = references.map(|(nodes, mean, _)| (nodes as f64, mean)).to_vec();
        series.push(Series { name: format!("{name}, reference"), color, points, is_ours: false });
    }
    plot::write(options, "spreading.svg", 1, |areas| {
        let title = "Rounds until all nodes have an update";
        let nodes = ("nodes", (10.0..10_000.0).log_scale());
        plot::panel(&areas[0], title, nodes, ("rounds, mean", 0.0..13.0), &series, UpperLeft)
    })?;
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_spreads_in_the_expected_number_of_rounds() {
        for (partners, references) in REFERENCES {
            for (nodes, expected, _) in &references[..2] {
                let mut rng = Rng::with_seed(1);
                let times = 200_000 / nodes;
                let mean =
                    mean((0..times).map(|_| rounds(*nodes, partners, false, &mut rng).unwrap()));
                let ratio = mean / expected;
                assert!(
                    (0.95..1.05).contains(&ratio),
                    "{nodes} nodes, {partners} partners: {mean}"
                );
            }
        }
    }
}

//! Experiment 3, the figures of the second paper: mistakes and detection times of detectors on the
//! same trace of heartbeats.

use std::f64::consts::LN_10;
use std::time::Duration;

use grapevine_cluster::internals::AwakeInstant;
use grapevine_cluster::internals::{Detector, Parameters, Tuning};
use plotters::prelude::{IntoLogRange, SeriesLabelPosition::UpperRight};
use rayon::prelude::*;

use crate::plot::{self, COLORS, Series};
use crate::report::{Figure, mean};
use crate::trace::{self, BASE_DELAY_MS, BEATS, PERIOD_MS};
use crate::{Options, Outcome};

/// Tolerances, as fractions of the reference simulation's figures.
const MISTAKES: f64 = 0.15;
const DETECTION: f64 = 0.05;
const TAIL: f64 = 0.1;

/// The performance of a detector on a trace.
#[derive(Clone, Copy, Debug)]
struct Performance {
    /// Mistakes per second.
    mistakes: f64,
    /// The mean time until a crash is suspected, in seconds. The crash happens just after a
    /// heartbeat was sent.
    detection: f64,
    /// The 99th percentile of this time.
    detection_p99: f64,
}

/// The rule for the timeout.
enum Form {
    /// The library's detector.
    Normal(Tuning),
    /// As in Cassandra, with φ = 8 and a moving mean over about 1,000 intervals.
    Exponential,
    Fixed,
}

/// Runs a detector over a trace. `Form::Fixed` uses a timeout of 0.25 s.
fn run(form: &Form, arrivals: &[u64]) -> Performance {
    let period = Duration::from_secs_f64(PERIOD_MS / 1e3);
    let mut detector = Detector::default();
    let parameters = match form {
        Form::Normal(tuning) => Parameters::new(tuning, period),
        _ => Parameters::new(&Tuning::default(), period),
    };
    let mut timeouts = Vec::with_capacity(arrivals.len());
    let mut mistakes = 0;
    let mut mean_interval = period.as_secs_f64();
    for pair in arrivals.windows(2) {
        let timeout = match form {
            Form::Normal(_) => {
                detector.heartbeat(AwakeInstant::from_micros(pair[0]), &parameters);
                detector.timeout(&parameters)
            }
            Form::Exponential => Duration::from_secs_f64(8.0 * LN_10 * mean_interval),
            Form::Fixed => Duration::from_millis(250),
        };
        let interval = (pair[1] - pair[0]) as f64 / 1e6;
        if interval <= 10.0 * mean_interval {
            mean_interval += (interval - mean_interval) / 1_000.0;
        }
        mistakes += u64::from(Duration::from_micros(pair[1] - pair[0]) >= timeout);
        timeouts.push(timeout.as_secs_f64());
    }
    let seconds = (arrivals[arrivals.len() - 1] - arrivals[0]) as f64 / 1e6;
    let detection = mean(timeouts.iter().copied());
    let p99 = timeouts.len() * 99 / 100;
    let (_, p99, _) = timeouts.select_nth_unstable_by(p99, f64::total_cmp);
    let delay = BASE_DELAY_MS / 1e3;
    Performance {
        mistakes: mistakes as f64 / seconds,
        detection: delay + detection,
        detection_p99: delay + *p99,
    }
}

/// A figure from the paper, and the same figure from the reference simulation.
type Reference = (f64, f64);

/// The thresholds of the plain normal form, with known mistakes per second and detection times.
const PLAIN: [(f64, Option<[Reference; 2]>); 11] = [
    (1.0, Some([(0.0869, 0.0585), (0.258, 0.266)])),
    (2.0, Some([(0.0500, 0.0409), (0.269, 0.282)])),
    (3.0, Some([(0.0388, 0.0333), (0.277, 0.294)])),
    (4.0, None),
    (5.0, Some([(0.0290, 0.0257), (0.289, 0.312)])),
    (6.0, None),
    (7.0, Some([(0.0243, 0.0223), (0.298, 0.327)])),
    (8.0, Some([(0.0220, 0.0213), (0.304, 0.333)])),
    (10.0, None),
    (12.0, None),
    (16.0, None),
];

fn plain(threshold: f64) -> Tuning {
    Tuning { window: 1_000, threshold, ..Tuning::plain_normal() }
}

fn with_floor_and_pause(tuning: Tuning) -> Tuning {
    Tuning { min_std_dev_ratio: 0.05, tolerance: 1.0, ..tuning }
}

/// Runs the plain normal form at every threshold and other forms at 8, and draws the plot.
pub fn figures(options: &Options) -> Outcome<Vec<Figure>> {
    let hardened = with_floor_and_pause(plain(8.0));
    let clamped = Tuning { max_std_dev: 3.0, ..hardened.clone() };
    let ours = with_floor_and_pause(Tuning { threshold: 8.0, ..Tuning::default() });
    // With the mistakes per second, the detection time and its 99th percentile in the reference
    // simulation.
    let forms = [
        ("plain normal", Form::Normal(plain(8.0)), [Some(0.0213), Some(0.333), Some(2.87)]),
        ("floor 5%, pause 1", Form::Normal(hardened), [Some(0.00115), Some(0.448), Some(2.99)]),
        ("the same, clamp 3", Form::Normal(clamped), [Some(0.00129), Some(0.415), Some(1.98)]),
        ("the library's, floor 5%, pause 1", Form::Normal(ours), [None; 3]),
        ("exponential", Form::Exponential, [Some(0.00116), Some(2.04), None]),
        ("fixed, 0.25 s", Form::Fixed, [Some(0.0033), Some(0.392), None]),
    ];
    let traces: Vec<_> =
        options.seeds().into_par_iter().map(|seed| trace::arrivals(BEATS, seed)).collect();
    let perform = |form: &Form| {
        let of_traces: Vec<_> = traces.par_iter().map(|arrivals| run(form, arrivals)).collect();
        let over_traces = |what: fn(&Performance) -> f64| mean(of_traces.iter().map(what));
        Performance {
            mistakes: over_traces(|one| one.mistakes),
            detection: over_traces(|one| one.detection),
            detection_p99: over_traces(|one| one.detection_p99),
        }
    };

    let mut figures = of_intervals(&traces);
    let mut mistakes = [Vec::new(), Vec::new()];
    let mut detection = [Vec::new(), Vec::new()];
    for (threshold, references) in PLAIN {
        let found = perform(&Form::Normal(plain(threshold)));
        let mut rate = Figure::new(format!("phi {threshold}: mistakes a second"), found.mistakes);
        let mut time = Figure::new(format!("phi {threshold}: detection, s"), found.detection);
        mistakes[0].push((threshold, found.mistakes));
        detection[0].push((threshold, found.detection));
        if let Some([mistake_rates, times]) = references {
            rate = rate.paper(mistake_rates.0).sim(mistake_rates.1, MISTAKES);
            time = time.paper(times.0).sim(times.1, DETECTION);
            mistakes[1].push((threshold, mistake_rates.0));
            detection[1].push((threshold, times.0));
        }
        figures.extend([rate, time]);
    }
    for (name, tuning, references) in forms {
        let found = perform(&tuning);
        let all = [
            ("mistakes a second", found.mistakes, MISTAKES),
            ("detection, s", found.detection, DETECTION),
            ("99% of them, s", found.detection_p99, TAIL),
        ];
        for ((what, ours, tolerance), reference) in all.into_iter().zip(references) {
            let figure = Figure::new(format!("{name}: {what}"), ours);
            figures.push(match reference {
                Some(sim) => figure.sim(sim, tolerance),
                None => figure,
            });
        }
    }
    let series = |[ours, papers]: [Vec<(f64, f64)>; 2]| {
        let name = "plain normal form".to_owned();
        let ours = Series { name, color: COLORS[0], points: ours, is_ours: true };
        let name = "the paper's".to_owned();
        [ours, Series { name, color: COLORS[1], points: papers, is_ours: false }]
    };
    plot::write(options, "detection.svg", 2, |areas| {
        let threshold = ("threshold Φ", 0.0..16.0);
        let rates = ("mistakes a second", (0.01..0.2).log_scale());
        let title = "Mistakes, λ, on the week's trace of heartbeats every 103.5 ms";
        plot::panel(&areas[0], title, threshold.clone(), rates, &series(mistakes), UpperRight)?;
        let title = "Time from a crash until it is suspected, mean";
        plot::panel(
            &areas[1],
            title,
            threshold,
            ("seconds", 0.2..0.4),
            &series(detection),
            UpperRight,
        )
    })?;
    Ok(figures)
}

/// Compares our traces with the paper's.
fn of_intervals(traces: &[Vec<u64>]) -> Vec<Figure> {
    let intervals = |arrivals: &[u64]| -> Vec<f64> {
        arrivals.windows(2).map(|pair| (pair[1] - pair[0]) as f64 / 1e3).collect()
    };
    let mean_of = |arrivals: &Vec<u64>| mean(intervals(arrivals));
    let deviation_of = |arrivals: &Vec<u64>| {
        let mean_of_all = mean_of(arrivals);
        let intervals = intervals(arrivals);
        mean(intervals.iter().map(|interval| (interval - mean_of_all).powi(2))).sqrt()
    };
    vec![
        Figure::new("arrivals", mean(traces.iter().map(|arrivals| arrivals.len() as f64)))
            .paper(5_822_521.0)
            .sim(5_820_000.0, 0.01),
        Figure::new("mean interval, ms", mean(traces.iter().map(mean_of)))
            .paper(103.9)
            .sim(103.95, 0.01),
        Figure::new("deviation, ms", mean(traces.iter().map(deviation_of)))
            .paper(104.1)
            .sim(104.5, 0.1),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detectors_have_the_expected_mistake_rates() {
        let arrivals = trace::arrivals(600_000, 1);
        let [low, high] =
            [1.0, 8.0].map(|threshold| run(&Form::Normal(plain(threshold)), &arrivals));
        assert!((0.045..0.075).contains(&low.mistakes), "{low:?}");
        assert!((0.016..0.028).contains(&high.mistakes), "{high:?}");
        // This tenth of the trace contains the longest outages.
        assert!((0.26..0.30).contains(&low.detection), "{low:?}");
        assert!((0.38..0.43).contains(&high.detection), "{high:?}");
        let hardened = run(&Form::Normal(with_floor_and_pause(plain(8.0))), &arrivals);
        assert!(hardened.mistakes < 0.1 * high.mistakes, "{hardened:?}");
    }
}

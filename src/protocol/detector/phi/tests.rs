use proptest::prelude::*;

use super::gauss::phi_of;
use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn parameters(tuning: &Tuning) -> Parameters {
    Parameters::new(tuning, SECOND)
}

fn every_form() -> [Tuning; 2] {
    [Tuning::default(), Tuning::plain_normal()]
}

/// Feeds `count` intervals to the detector, and returns the time of the last heartbeat.
fn beat(
    detector: &mut Detector,
    parameters: &Parameters,
    mut now: AwakeInstant,
    count: usize,
    mut interval: impl FnMut() -> Duration,
) -> AwakeInstant {
    for _ in 0..count {
        now = now + interval();
        detector.heartbeat(now, parameters);
    }
    now
}

/// Intervals with a mean of 1 s and a standard deviation of 0.4 s.
fn irregular(rng: &mut fastrand::Rng) -> Duration {
    let sum: f64 = (0..12).map(|_| rng.f64()).sum();
    Duration::from_secs_f64((1.0 + 0.4 * (sum - 6.0)).max(0.0))
}

#[test]
fn phi_does_not_saturate() {
    // 1 - F(z) rounds to 0 above z = 8.3, and erfc underflows above z = 38.
    assert!((phi_of(40.0) - 349.4).abs() < 0.1);
}

#[test]
fn phi_is_the_threshold_at_the_timeout_and_rises_with_the_silence() {
    let mut rng = fastrand::Rng::with_seed(2);
    for round in 0..600 {
        let threshold = 0.5 + 15.5 * rng.f64();
        let tuning =
            Tuning { threshold, window: rng.usize(2..400), ..every_form()[round % 2].clone() };
        let parameters = parameters(&tuning);
        let mut detector = Detector::default();
        let count = rng.usize(1..500);
        let now =
            beat(&mut detector, &parameters, AwakeInstant::ZERO, count, || irregular(&mut rng));
        let timeout = detector.timeout(&parameters);
        assert_eq!(detector.suspect_at(&parameters), Some(now + timeout));
        assert!(detector.phi(now + timeout, &parameters) > threshold - 1e-6, "{tuning:?}");
        let just_before = now + (timeout - Duration::from_micros(2));
        assert!(detector.phi(just_before, &parameters) < threshold + 1e-6, "{tuning:?}");
        let phis = (0..2_000)
            .map(|step| detector.phi(now + Duration::from_millis(10 * step), &parameters));
        assert!(phis.collect::<Vec<_>>().is_sorted(), "{tuning:?}");
    }
}

/// A mean of 1 s, a tolerance of 1 s, and 5.61 standard deviations of 50 ms.
#[test]
fn regular_peer_is_suspected_after_2_3_intervals() {
    let parameters = parameters(&Tuning::default());
    let mut detector = Detector::default();
    beat(&mut detector, &parameters, AwakeInstant::ZERO, 200, || SECOND);
    assert!(
        detector.timeout(&parameters).abs_diff(Duration::from_millis(2_281))
            < Duration::from_millis(2)
    );
    assert!(Detector::default().timeout(&parameters) < 4 * SECOND, "and a new one not much later");
    assert_eq!(detector.window.len(), 128);
}

#[test]
fn phi_is_zero_before_the_first_heartbeat() {
    for form in every_form() {
        let parameters = parameters(&form);
        let detector = Detector::default();
        assert_eq!(
            (detector.phi(AwakeInstant::MAX, &parameters), detector.suspect_at(&parameters)),
            (0.0, None)
        );
    }
}

#[test]
fn outage_does_not_change_the_timeout() {
    let mut rng = fastrand::Rng::with_seed(4);
    for tuning in [Tuning::default(), Tuning { window: 1_000, ..Tuning::default() }] {
        let parameters = parameters(&tuning);
        for outage in [60, 600, 86_400].map(Duration::from_secs) {
            let mut detector = Detector::default();
            let now =
                beat(&mut detector, &parameters, AwakeInstant::ZERO, 100, || irregular(&mut rng));
            let normal = detector.timeout(&parameters);
            detector.heartbeat(now + outage, &parameters);
            assert_eq!(
                (detector.last(), detector.timeout(&parameters)),
                (Some(now + outage), normal)
            );
        }
    }
}

#[test]
fn late_report_does_not_change_the_last_sign_of_life() {
    let parameters = parameters(&Tuning::default());
    let mut detector = Detector::default();
    let now = beat(&mut detector, &parameters, AwakeInstant::ZERO, 10, || SECOND);
    detector.alive(now - SECOND);
    assert_eq!(detector.last(), Some(now));
    detector.alive(now + SECOND);
    assert_eq!((detector.last(), detector.window.len()), (Some(now + SECOND), 11));
}

proptest! {
    #[test]
    fn phi_is_finite_for_any_times(
        times in prop::collection::vec(any::<u64>(), 0..40),
        window in 2..10_usize,
        now: u64
    ) {
        for form in every_form() {
            let parameters = parameters(&Tuning { window, ..form });
            let mut detector = Detector::default();
            for at in &times {
                detector.heartbeat(AwakeInstant::from_micros(*at), &parameters);
                let phi = detector.phi(AwakeInstant::from_micros(now), &parameters);
                prop_assert!(phi.is_finite() && phi >= 0.0);
                let sum: u64 = detector.window.iter().map(|sample| u64::from(*sample)).sum();
                prop_assert_eq!(detector.sum, sum);
            }
        }
    }
}

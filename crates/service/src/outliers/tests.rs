//! Random calls on virtual time.

use fastrand::Rng;

use super::*;
use crate::sync;

const CALLS_PER_SECOND: u32 = 100;

/// A caller that draws one of the candidates for each call.
struct Caller {
    candidates: Vec<Arc<Health>>,
    /// The candidates before this index are preferred.
    preferred: usize,
    now: Instant,
    rng: Rng,
    ejections: usize,
}

impl Caller {
    fn new(candidates: usize, seed: u64) -> Caller {
        Caller {
            candidates: (0..candidates).map(|_| Arc::default()).collect(),
            preferred: 0,
            now: sync::now(),
            rng: Rng::with_seed(seed),
            ejections: 0,
        }
    }

    /// Makes calls, and returns how many each candidate got. `chances` gives each candidate's
    /// probability of a `bad` outcome.
    fn call_for(&mut self, seconds: u32, bad: Verdict, chances: &[f64]) -> Vec<u32> {
        let mut calls = vec![0; chances.len()];
        for _ in 0..seconds * CALLS_PER_SECOND {
            self.now += Duration::from_secs(1) / CALLS_PER_SECOND;
            let mut left: Vec<_> = self.candidates.iter().cloned().enumerate().collect();
            prefer(&mut left, |it| it.1.standing(self.now), |it| it.0 < self.preferred);
            remove_ejected(&mut left, |it| it.1.standing(self.now));
            let (index, health) = &left[self.rng.usize(..left.len())];
            health.admits(self.now);
            let verdict = if self.rng.f64() < chances[*index] { bad } else { Verdict::Success };
            if let Some(Decision::Ejected { .. }) =
                health.record(verdict, self.now, self.now, || self.candidates.clone())
            {
                self.ejections += 1;
            }
            calls[*index] += 1;
        }
        calls
    }
}

#[test]
fn a_broken_candidate_gets_few_calls_and_returns_when_it_has_recovered() {
    for seed in 0..10 {
        for (bad, most) in [(Verdict::Failure, 25), (Verdict::Timeout, 15)] {
            let mut caller = Caller::new(3, seed);
            let calls = caller.call_for(60, bad, &[1.0, 0.0, 0.0]);
            assert!(calls[0] <= most, "{bad:?}, seed {seed}: {calls:?}");
            caller.call_for(31, bad, &[0.0; 3]);
            let calls = caller.call_for(10, bad, &[0.0; 3]);
            assert!(calls[0] > 250, "{bad:?}, seed {seed}: {calls:?}");
        }
    }
}

#[test]
fn a_candidate_that_fails_often_gets_less_than_its_share() {
    for seed in 0..10 {
        let calls = Caller::new(3, seed).call_for(60, Verdict::Failure, &[0.4, 0.02, 0.02]);
        assert!(calls[0] < 700, "seed {seed}: {calls:?}");
    }
}

#[test]
fn errors_that_all_return_alike_eject_nobody() {
    for (seed, chance) in [0.01, 0.1, 0.3, 0.5, 0.9, 0.99, 1.0].into_iter().enumerate() {
        for candidates in [1, 2, 5] {
            let mut caller = Caller::new(candidates, seed as u64);
            caller.call_for(10, Verdict::Failure, &vec![0.0; candidates]);
            caller.call_for(60, Verdict::Failure, &vec![chance; candidates]);
            assert_eq!(caller.ejections, 0, "{candidates} candidates fail with {chance}");
        }
    }
}

#[test]
fn nobody_stays_ejected_while_all_hang() {
    for seed in 0..10 {
        let mut caller = Caller::new(3, seed);
        caller.call_for(10, Verdict::Timeout, &[0.0; 3]);
        caller.call_for(5, Verdict::Timeout, &[1.0; 3]);
        assert!(!caller.candidates.iter().any(|it| it.is_ejected()), "seed {seed}");
    }
}

#[test]
fn an_ejected_candidate_is_called_if_it_is_the_last_one() {
    let mut caller = Caller::new(2, 1);
    caller.call_for(10, Verdict::Failure, &[1.0, 0.0]);
    assert!(caller.candidates[0].is_ejected());
    caller.candidates.pop();
    assert_eq!(caller.call_for(1, Verdict::Failure, &[1.0]), [CALLS_PER_SECOND]);
    assert!(!caller.candidates[0].is_ejected());
}

#[test]
fn preferred_candidates_keep_their_calls_unless_the_others_do_better() {
    for seed in 0..10 {
        for bad in [Verdict::Failure, Verdict::Timeout] {
            let mut caller = Caller { preferred: 2, ..Caller::new(4, seed) };
            assert_eq!(caller.call_for(10, bad, &[0.0; 4])[2..], [0, 0]);
            let calls = caller.call_for(60, bad, &[1.0, 1.0, 0.0, 0.0]);
            assert!(calls[0] + calls[1] < 150, "{bad:?}, seed {seed}: {calls:?}");
            caller.call_for(31, bad, &[0.0; 4]);
            assert_eq!(caller.call_for(10, bad, &[0.0; 4])[2..], [0, 0]);

            let mut caller = Caller { preferred: 2, ..Caller::new(4, seed) };
            let calls = caller.call_for(60, bad, &[0.5; 4]);
            assert!(calls[2] + calls[3] < 100, "{bad:?}, seed {seed}: {calls:?}");
        }
    }
}

#[test]
fn several_broken_candidates_do_not_cover_for_each_other() {
    for seed in 0..10 {
        for bad in [Verdict::Failure, Verdict::Timeout] {
            let calls = Caller::new(4, seed).call_for(2, bad, &[1.0, 1.0, 1.0, 0.0]);
            assert!(calls[3] > 140, "{bad:?}, seed {seed}: {calls:?}");
        }
    }
}

#[test]
fn shards_move_only_away_from_a_candidate_that_hangs() {
    let mut caller = Caller::new(3, 1);
    caller.candidates.fill_with(|| Record::default().sharded);
    caller.call_for(5, Verdict::Failure, &[1.0, 0.0, 0.0]);
    assert_eq!(caller.ejections, 0);
    caller.call_for(5, Verdict::Timeout, &[1.0, 0.0, 0.0]);
    assert!(!caller.candidates[0].admits(caller.now));
    assert!(caller.candidates[0].admits(caller.now + LONGEST_EJECTION));
}

/// The standings in the routing table.
impl Standing {
    pub(crate) const PROVEN: Standing = Standing::of(0, Status::InService);
    pub(crate) const FAILING: Standing = Standing::of(u64::MAX, Status::InService);
    pub(crate) const EJECTED: Standing = Standing::of(u64::MAX, Status::AwaitsProbe);
    pub(crate) const PROBE_DUE: Standing = Standing::of(u64::MAX, Status::ProbeDue);

    const fn of(failures: u64, status: Status) -> Standing {
        Standing { window: Tally { calls: WINDOW, failures, timeouts: 0 }, status }
    }
}

//! The number of cases and the seed of property tests.

use grapevine_testkit::{shifted, sized};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// Runs the same cases each time, unless `PROPTEST_CASES` or `PROPTEST_RNG_SEED` is set.
pub fn cases(cases: u32) -> ProptestConfig {
    let mut config = ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 5_000,
        ..ProptestConfig::default()
    };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = sized(cases / 10, cases);
    }
    if std::env::var_os("PROPTEST_RNG_SEED").is_none() {
        config.rng_seed = RngSeed::Fixed(shifted(1));
    }
    config
}

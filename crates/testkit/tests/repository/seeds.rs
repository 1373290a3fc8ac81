//! `GRAPEVINE_TEST_SHIFT` reaches every scenario.

use std::path::Path;

#[test]
fn scenarios_get_their_seeds_through_the_testkit() {
    let code = crate::layers::code(&Path::new(crate::ROOT).join("crates/testkit/tests/protocol"));
    let constructors = [
        ("Sim::new(", "unchecked_sim("),
        ("Engine::new(", "unchecked_engine("),
        ("Rng::with_seed(", "seeded_rng("),
    ];
    for (fixed, shifted) in constructors {
        assert!(code.contains(shifted) && !code.contains(fixed), "replace {fixed} with {shifted}");
    }
}

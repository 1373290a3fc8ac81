//! `GRAPEVINE_TEST_SHIFT` reaches every scenario.

use std::fs;
use std::path::Path;

#[test]
fn scenarios_get_their_seeds_through_the_testkit() {
    let code = code(&Path::new(crate::ROOT).join("crates/testkit/tests/protocol"));
    let constructors = [
        ("Sim::new(", "unchecked_sim("),
        ("Engine::new(", "unchecked_engine("),
        ("Rng::with_seed(", "seeded_rng("),
    ];
    for (fixed, shifted) in constructors {
        assert!(code.contains(shifted) && !code.contains(fixed), "replace {fixed} with {shifted}");
    }
}

/// Returns the code in a file or directory, without comments.
fn code(path: &Path) -> String {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().flat_map(|line| [line.split("//").next().unwrap(), "\n"]).collect()
}

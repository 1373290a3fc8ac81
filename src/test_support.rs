//! Helpers for the unit tests.

#[path = "../tests/common/skip.rs"]
pub(crate) mod skip;

/// Checks that a table in VECTORS.md has a row with this test vector.
#[track_caller]
pub(crate) fn assert_specified(name: &str, bytes: &[u8]) {
    let digits: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let row = format!("| {name} | `{}` |", digits.join(" "));
    assert!(include_str!("../tests/conformance/VECTORS.md").contains(&row), "missing: {row}");
}

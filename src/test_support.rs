//! Helpers for the unit tests.

#[path = "../tests/common/skip.rs"]
pub(crate) mod skip;

//! Tests that need access to `Node`'s internals.

mod addresses;
#[cfg(feature = "sim")]
mod backlogs;
// With MinGW, the counting allocator calls itself.
#[cfg(all(feature = "sim", not(windows)))]
mod reads;

//! Tests of `Node` that need its private parts.

mod addresses;
// With MinGW, the counting allocator calls itself.
#[cfg(all(feature = "sim", not(windows)))]
mod reads;

//! The memory and the work that a node needs, and the limits that bound them.

#[cfg(not(windows))] // With MinGW, the counting allocator calls itself.
mod costs;
mod limits;
#[cfg(not(windows))]
mod memory;

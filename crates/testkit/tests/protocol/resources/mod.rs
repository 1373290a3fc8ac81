//! The memory and the work that a node needs, measured by counting allocations.

mod costs;
mod memory;

//! Tests of the threads: under thousands of schedules, and with real failures.

#[cfg(not(shuttle))]
mod failures;
#[cfg(shuttle)]
mod model;

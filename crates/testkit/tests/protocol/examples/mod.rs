//! Tests the promises of the example programs. These use only the public API, so they also show how
//! to test your own code on the simulator.

mod jobs;
mod usage;

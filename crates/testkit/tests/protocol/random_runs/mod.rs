//! Whole deployments that are drawn from a seed. The `torture` program in `lab` runs many more.

mod determinism;
mod guarantees;

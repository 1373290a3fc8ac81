//! Joining, leaving, restarts and names, and the owners of a key.

mod addresses;
mod clocks;
mod deployment;
mod joining;
mod leaving;
mod lookups;
mod lost_seeds;
mod names;
mod owners;
mod readiness;
mod recovery;
mod restarts;
mod seeds;

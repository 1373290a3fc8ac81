//! Joining, leaving, restarts and names, and the owners of a key.

mod deployment;
mod joining;
mod members;
mod names;
mod owners;
mod recovery;
mod restarts;
mod seeds;

//! The format of datagrams, and compatibility between versions.

mod encoding;
mod releases;
mod sizes;
mod upgrades;
mod vectors;

//! The format of datagrams, and compatibility between versions.

mod directories;
mod encoding;
mod parts;
mod releases;
mod sizes;
mod upgrades;
mod vectors;

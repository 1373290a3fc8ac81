//! Encryption, and datagrams that were forged, replayed or damaged.

mod corpus;
mod encryption;
mod envelope;
mod forged_data;
mod healing;
mod mutated;
mod outside_datagrams;
mod replays;

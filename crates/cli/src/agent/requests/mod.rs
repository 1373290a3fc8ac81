//! The requests of the line protocol.
//!
//! To add one, write its fields and its answer in the module for its subject, give it a variant in
//! `request.rs`, call it from `Session::dispatch`, and describe it in LINE_PROTOCOL.md.

pub mod requester;
pub mod streams;
pub mod waits;
pub mod withheld;
pub mod joining;
pub mod order;
pub mod answer;
pub mod calls;
pub mod copy;
pub mod import;
pub mod keyring;
pub mod offers;
pub mod routes;
pub mod shared;
mod size;
pub mod request;

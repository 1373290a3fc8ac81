//! The C interface of Grapevine. `grapevine.h` describes each function.
//!
//! Each function unpacks its arguments with `boundary` and `handles`, calls the safe library, and
//! copies the result with `results`. `tests/header.py` checks the header against this code.

#![deny(unsafe_op_in_unsafe_fn)]
// The names match the header.
#![allow(non_camel_case_types, clippy::missing_safety_doc)]

mod blocking;
mod boundary;
mod calls;
mod edits;
mod events;
mod filter;
#[path = "../../guest.rs"]
mod guest;
mod handles;
mod logging;
mod maps;
mod node;
mod nul;
mod offers;
mod reports;
mod results;
mod shared;
mod system;
mod topics;
mod watch;

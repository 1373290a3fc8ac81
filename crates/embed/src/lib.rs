//! Code shared by Grapevine's CLI and language bindings: settings by name, values as JSON, and
//! support for running inside another language's runtime.
//!
//! **This crate is internal**, and any release may change it. Applications use `grapevine-cluster`.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::needless_for_each))]
#![warn(missing_docs)]
// No input may cause a panic. `println` panics if standard output is closed.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::panic))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod filter;
pub mod host;
mod joining;
mod json;
mod route_errors;
mod unread_variables;
pub mod settings;

pub use filter::Filter;
#[doc(inline)]
pub use grapevine_cluster::support::whole_milliseconds;
pub use joining::Read;
pub use json::{
    all_stats, entry_from_text, stored_value, unix_milliseconds, value_for, value_from_json,
    value_from_text,
};
pub use route_errors::leaves_routes_unchanged;

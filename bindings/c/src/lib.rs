//! The C interface of Grapevine. `grapevine.h` describes each function.
//!
//! This package has all `unsafe` code of the project. Each function takes its arguments apart with
//! `boundary`, calls the safe library, and copies the result with `results`.

#![deny(unsafe_op_in_unsafe_fn)]
// The names are those of the header.
#![allow(non_camel_case_types, clippy::missing_safety_doc)]

mod boundary;
mod calls;
mod events;
mod maps;
mod node;
mod results;
mod watch;

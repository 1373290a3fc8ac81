//! What several programs of the lab share.

#![forbid(unsafe_code)]

mod regions;

pub use regions::Regions;

//! Decides where a call goes. Nothing here has a lock, a clock or a socket.
//!
//! [`choose`] picks the pattern from a snapshot, and [`select`] picks one of its providers. Every
//! kind of call uses them, at the caller and at the provider. `tests.json` has a row for
//! each rule.

mod candidates;
mod route;
mod ranking;
mod choose;
mod select;

pub(crate) use candidates::{
    Candidates, Constraints, Destination, Expected, Local, Match, Offered,
};
pub(crate) use choose::{Decision, choose, choose_for_workers};
pub(crate) use ranking::rank;
pub(crate) use route::Route;
pub(crate) use select::{Mark, Preferences, Prospect, select};

#[cfg(test)]
mod tests;

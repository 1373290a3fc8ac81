//! The providers of actions: where they are, and the connections to them.

mod clock;
pub(crate) mod advertisement;
pub(crate) mod connection;
pub(crate) mod directory;
pub(crate) mod events;
pub(crate) mod listing;
pub(crate) mod provider;

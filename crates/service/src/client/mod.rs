//! Outgoing calls: finding a provider, its connections, and failover.

pub(crate) mod attempt;
pub(crate) mod call;
pub(crate) mod connection;
pub(crate) mod directory;
pub(crate) mod provider;

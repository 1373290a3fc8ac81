//! Tests of whole nodes, most of them on virtual time.

pub(crate) mod common;
mod costs;
mod detection;
mod hostile;
mod joining;
mod load;
mod model;
mod members;
mod rumors;
mod regressions;
mod properties;
mod protocol;
mod restarts;
mod sim;
mod outside_datagrams;
mod suspicion;
mod transfers;
mod upgrades;

//! Failure detection: how soon a crash is known, and that no healthy member is reported as failed.

mod blocked_paths;
mod bursts;
mod crashes;
mod failure_notices;
mod isolation;
mod networks;
mod observers;
mod partitions;
mod ping;
mod round_trips;
mod sick_members;
mod slowdowns;
mod suspicion;

//! Failure detection, in three stages.
//!
//! 1. A member's `observers` time its heartbeats using `phi`. If it goes silent, they probe it,
//!    ask others for indirect probes (SWIM's ping-req), and eventually report it.
//! 2. The report starts a `suspicion` on every member. The application sees a failure only if the
//!    suspect doesn't refute it in time.
//! 3. A node in `isolation` is in no position to judge anyone, so it keeps its view for a while.

mod detour;
mod distance;
mod gauss;
mod rtt_check;
mod suspicion;
mod isolation;
mod tuning;
mod phi;
mod silence;
mod observers;
pub(super) mod failure_notices;
pub(super) mod ping;

pub(super) use isolation::Isolation;
pub(super) use observers::Observers;
pub(super) use rtt_check::RttCheck;
pub(super) use suspicion::Suspicions;
#[cfg(feature = "sim")]
pub use {phi::Detector, phi::Parameters, tuning::Tuning};

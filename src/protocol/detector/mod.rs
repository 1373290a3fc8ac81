//! Failure detection, in three stages.
//!
//! 1. The `observers` of a member judge its heartbeats by `phi`, probe it, and report it.
//! 2. The report begins a `suspicion` on all members. The application sees a failure only if the
//!    member does not refute it in time.
//! 3. A node in `isolation` cannot judge anybody. It keeps its view for a while.

mod gauss;
mod isolation;
mod phi;
mod round_trip_check;
mod suspicion;
mod tuning;
mod observers;

pub(super) use isolation::Isolation;
pub(super) use observers::Observers;
pub(super) use round_trip_check::RoundTripCheck;
pub(super) use suspicion::Suspicions;
#[cfg(feature = "sim")]
pub use {phi::Detector, phi::Parameters, tuning::Tuning};

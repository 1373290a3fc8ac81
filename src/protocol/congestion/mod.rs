//! Congestion control, RTT estimation and retransmission timeouts (RTO).
//!
//! As in QUIC (RFC 9002), each path has one RTT estimator. Its [`PathState`] answers three
//! questions: how far away the peer is, how long to wait for it, and how much may be in flight.
//! `rtt` and `delay` filter the samples, and `window` sets the congestion window (cwnd) and the
//! pacing rate. `bursts` protects heartbeats until those have caught up.

pub(super) mod bursts;
mod distances;
mod delay;
mod rtt;
mod window;
mod path_state;

pub(super) use distances::{ACCESS_LINK_RTT, DETOUR_RTT, LOCAL_RTT};
pub(super) use path_state::{Delivery, PathState, PathStates, VALID_INTERVALS, is_much_longer};
pub(super) use rtt::{MIN_LATENESS, RttEstimator};
pub(super) use window::{Delays, Flight, MIN_WINDOW};

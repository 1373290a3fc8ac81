//! The hook through which tests check invariants after every step of every node.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::{Core, Output};

/// The length at which the text of a [`Violation`] is truncated.
const MAX_TEXT_CHARS: usize = 600;

/// Watches a simulation. Times are on the simulator's clock.
pub trait Monitor: Any + Send {
    /// Checks a node after one of its steps.
    ///
    /// # Errors
    /// A broken invariant, which ends the simulation.
    fn check_step(&mut self, step: &Step<'_>) -> Result<(), Violation>;

    /// Reports the first broken invariant, whether the monitor or the engine has found it.
    fn violated(&mut self, _violation: &Violation) {}

    /// Reports how long the datagram that causes the next step was in transit.
    fn transit(&mut self, time: Duration);

    /// Reports that a machine was suspended for `time`, until now.
    fn slept(&mut self, now: Instant, time: Duration);

    /// Reports that a clock has started to drift, in parts per million.
    fn drift(&mut self, ppm: i32);

    /// Reports that all faults have ended.
    fn calm(&mut self);
}

/// A step that a node has just taken.
pub struct Step<'a> {
    /// The address of its machine.
    pub at: PeerAddr,
    /// The number of processes that this machine has started so far.
    pub run: u64,
    /// The time on the simulator's clock.
    pub now: Instant,
    /// The time on the node's own clock.
    pub local: Instant,
    /// The reason for the step.
    pub cause: Cause,
    /// The node after the step.
    pub core: &'a Core,
    /// What the step has produced.
    pub out: &'a Output,
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Violation {
    /// The name of the invariant.
    pub rule: &'static str,
    /// The time on the simulator's clock.
    pub now: Instant,
    /// The node involved, if any.
    pub at: Option<PeerAddr>,
    /// The details.
    pub text: String,
}

impl Violation {
    /// Creates a violation. A long `text` is truncated.
    pub fn new(
        rule: &'static str,
        now: Instant,
        at: Option<PeerAddr>,
        mut text: String,
    ) -> Violation {
        // Values may be large.
        let end = text.char_indices().nth(MAX_TEXT_CHARS).map_or(text.len(), |(end, _)| end);
        text.truncate(end);
        Violation { rule, now, at, text }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.now.as_micros() as f64 / 1e6;
        write!(f, "{} is broken at {seconds:.6} s", self.rule)?;
        if let Some(at) = self.at {
            write!(f, " by {at}")?;
        }
        write!(f, ": {}", self.text)
    }
}

impl std::error::Error for Violation {}

/// What caused a node to take a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node started.
    Start,
    /// The application made a call.
    Call,
    /// A timer fired.
    Timer,
    /// A datagram arrived from this address.
    Datagram(SocketAddr),
}

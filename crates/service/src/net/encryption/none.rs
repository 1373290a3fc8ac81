//! Stands in for `ring.rs` when the `encryption` feature is off, leaving all connections plain.

use std::convert::Infallible;
use std::io;

use grapevine_cluster::Node;

use crate::net::encryption::{Answer, Hello, PREAMBLE_BYTES, Refused};

const NO_KEYS: Refused = Refused {
    reason: "no_keys",
    problem: "the caller uses encryption, but this node was built without the `encryption` feature",
};

#[derive(Clone)]
pub(crate) struct Keys;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    Plain,
}

/// Uninhabited, because there are no handshakes.
pub(crate) struct Initiator(Infallible);

/// Uninhabited, because there are no encrypted connections.
#[derive(Clone)]
pub(crate) struct Session(Infallible);

impl Keys {
    pub(crate) fn of(_: &Node) -> Keys {
        Keys
    }

    pub(crate) fn version(&self) -> u64 {
        0
    }

    pub(crate) fn for_calls(&self) -> Protection {
        Protection::Plain
    }

    pub(crate) fn accepts(&self, _: Protection) -> bool {
        true
    }

    pub(crate) fn initiate(&self) -> io::Result<Option<(Initiator, Hello)>> {
        Ok(None)
    }

    pub(crate) fn check(&self, _: [u8; PREAMBLE_BYTES]) -> Result<(), Refused> {
        Err(NO_KEYS)
    }

    pub(crate) fn respond(
        &self,
        _: [u8; PREAMBLE_BYTES],
        _: &Answer,
    ) -> Result<(Answer, Session, Protection), Refused> {
        Err(NO_KEYS)
    }
}

impl Initiator {
    pub(crate) fn finish(self, _: &Answer) -> Option<(Session, Protection)> {
        match self.0 {}
    }
}

impl Session {
    pub(crate) fn seal(&self, _: u64, _: &[u8], _: &mut [u8]) -> Option<usize> {
        match self.0 {}
    }

    pub(crate) fn open(&self, _: u64, _: &[u8], _: &mut [u8]) -> Option<usize> {
        match self.0 {}
    }
}

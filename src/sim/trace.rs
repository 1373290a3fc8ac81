//! The trace of a run, which is always hashed and optionally recorded as text.

use std::fmt::{Display, Write};
use std::hash::Hasher;
use std::net::SocketAddr;

use log::LevelFilter;
use siphasher::sip::SipHasher13;

use crate::event::Event;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::LogLine;
use crate::protocol::logging::Levels;
use crate::sim::Engine;

#[derive(Default)]
pub(super) struct Trace {
    hash: SipHasher13,
    text: Option<String>,
}

impl Trace {
    /// A recording has every line.
    pub(super) fn levels(&self) -> Levels {
        if self.text.is_some() { Levels::all(LevelFilter::Trace) } else { Levels::default() }
    }

    /// Adds a datagram that a node receives.
    pub(super) fn datagram(&mut self, now: Instant, at: PeerAddr, from: SocketAddr, bytes: &[u8]) {
        self.hash.write_u64(now.as_micros());
        self.hash.write(&at.to_wire());
        self.hash.write(&PeerAddr::from(from).to_wire());
        self.hash.write(bytes);
    }

    /// Adds an event. Formatting its value would take most of the time of a run, so that is left to
    /// recordings.
    pub(super) fn event(&mut self, now: Instant, at: PeerAddr, event: &Event) {
        self.hash.write_u64(now.as_micros());
        self.hash.write(&at.to_wire());
        self.hash.write_u8(event.kind() as u8);
        if let Some(text) = &mut self.text {
            let _ = writeln!(text, "{} {at} {:.300}", Time(now), format!("{event:?}"));
        }
    }

    /// Adds a log message. It isn't hashed, so that neither the level nor the wording matters.
    pub(super) fn log(&mut self, now: Instant, at: PeerAddr, line: &LogLine) {
        if let Some(text) = &mut self.text {
            let _ =
                writeln!(text, "{} {at} {} {}: {}", Time(now), line.level, line.target, line.text);
        }
    }

    /// Adds an action on a machine or a network change.
    pub(super) fn line(&mut self, now: Instant, at: impl Display, what: impl Display) {
        let line = format!("{} {at} {what}\n", Time(now));
        self.hash.write(line.as_bytes());
        if let Some(text) = &mut self.text {
            text.push_str(&line);
        }
    }
}

struct Time(Instant);

impl Display for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let micros = self.0.as_micros();
        write!(f, "{}.{:06}", micros / 1_000_000, micros % 1_000_000)
    }
}

impl Engine {
    /// Starts recording the run as text: each node's log at the level `trace`, and a line for each
    /// event and action. The text grows without limit.
    pub fn record(&mut self) {
        self.trace.text.get_or_insert_default();
    }

    /// Adds a line to the trace, such as a test's action.
    pub fn note(&mut self, who: impl Display, what: impl Display) {
        self.trace.line(self.now, who, what);
    }

    /// Returns the recorded text. It is empty unless [`Engine::record`] was called.
    pub fn recorded(&self) -> &str {
        self.trace.text.as_deref().unwrap_or_default()
    }

    /// Returns a hash of the run and all its datagrams. Equal runs have equal hashes.
    pub fn trace_hash(&self) -> u64 {
        self.trace.hash.finish()
    }
}

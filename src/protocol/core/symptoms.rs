//! The calls that log a failed operation. None of them is a step, so the protocol is unaffected.

use std::fmt;
use std::time::Duration;

use crate::config::MAX_KEY_BYTES;
use crate::error::Error;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::context::output::Output;
use crate::protocol::context::symptoms::{LONG_WAIT, Symptom};
use crate::protocol::core::Core;
use crate::protocol::logging::may_warn;

impl Core {
    #[inline(always)]
    pub(crate) fn log(
        &mut self,
        now: Instant,
        symptom: Symptom,
        out: &mut Output,
        text: fmt::Arguments<'_>,
    ) {
        self.cx.symptoms.log(now, symptom, out, text);
    }

    /// Logs that a limit has refused a write to a key or a topic. The application's own mistakes
    /// get no line.
    pub(crate) fn log_refusal(
        &mut self,
        now: Instant,
        target: &str,
        error: &Error,
        out: &mut Output,
    ) {
        if !may_warn() {
            return;
        }
        let limits = self.cx.config.limits;
        let (symptom, room) = match error {
            Error::MapFull { .. } => (Symptom::MapFull, Some((limits.keys, limits.map_bytes))),
            Error::SharedKeysFull { .. } => {
                (Symptom::TableFull, Some((limits.shared_keys(), limits.shared_bytes())))
            }
            Error::ValueTooLarge { .. } | Error::UpdateTooLarge { .. } => (Symptom::TooLarge, None),
            Error::Overloaded { .. } => (Symptom::Overloaded, None),
            _ => return,
        };
        // The key's length may not have been checked yet.
        let target = target.get(..MAX_KEY_BYTES).unwrap_or(target);
        let text = format_args!("refused a write to {target:?}: {error}");
        let Some((keys, bytes)) = room else { return self.log(now, symptom, out, text) };
        let text = format_args!("{text} (the limits allow {keys} keys and {bytes} bytes)");
        self.log(now, symptom, out, text);
    }

    /// Logs that a writer has waited in vain for a peer or the disk.
    pub(crate) fn log_unconfirmed(
        &mut self,
        now: Instant,
        waited: Duration,
        error: &Error,
        out: &mut Output,
    ) {
        let symptom =
            if waited >= LONG_WAIT { Symptom::Unconfirmed } else { Symptom::BrieflyUnconfirmed };
        if !symptom.is_on(out) {
            return;
        }
        let asked = match (error, self.receipts.asked()) {
            (Error::NotReplicated { .. }, Some(peer)) => {
                format!("; last asked {}", self.describe_path(peer))
            }
            _ => String::new(),
        };
        self.log(now, symptom, out, format_args!("after a wait of {waited:.1?}: {error}{asked}"));
    }

    pub(crate) fn log_lost_ping(
        &mut self,
        now: Instant,
        peer: PeerAddr,
        timeout: Duration,
        out: &mut Output,
    ) {
        if Symptom::NoAnswer.is_on(out) {
            let path = self.describe_path(peer);
            let text = format_args!("a ping got no answer within {timeout:.1?} from {path}");
            self.log(now, Symptom::NoAnswer, out, text);
        }
    }

    fn describe_path(&self, peer: PeerAddr) -> String {
        let label = self.members().label(peer);
        let path = self.cx.path_state(peer);
        match path.distance() {
            Some(min_rtt) => format!("{label}, whose RTT was {:.1?}", path.rtt().max(min_rtt)),
            None => label,
        }
    }
}

//! Warns about each pattern in the `fallback` setting that names no action.

use std::collections::BTreeSet;

use crate::lock::Mutex;
use crate::pattern::Pattern;
use crate::sync::{AtomicBool, Ordering, Receiver, Sender, bounded};

pub(crate) struct FallbackCheck {
    /// The fallbacks that no action has matched, and that haven't caused a warning.
    unmatched: Mutex<BTreeSet<Pattern>>,
    has_had_action: AtomicBool,
    /// Becomes ready once, with the first action. An agent's workers may attach long after its join.
    pub(crate) first_action: Receiver<()>,
    report_first: Sender<()>,
}

impl FallbackCheck {
    pub(crate) fn new(fallbacks: &[Pattern]) -> FallbackCheck {
        let (report_first, first_action) = bounded(1);
        FallbackCheck {
            unmatched: Mutex::new(fallbacks.iter().cloned().collect()),
            has_had_action: AtomicBool::new(false),
            first_action,
            report_first,
        }
    }

    /// Takes note of an action, whether or not it is offered.
    pub(crate) fn note_action(&self, pattern: &Pattern) {
        let mut unmatched = self.unmatched.lock();
        unmatched.remove(pattern);
        if !self.has_had_action.swap(true, Ordering::SeqCst) && !unmatched.is_empty() {
            let _ = self.report_first.try_send(());
        }
    }

    /// Stays silent in a service without actions, because every service reads `GRAPEVINE_FALLBACK`.
    pub(crate) fn warn(&self) {
        if !self.has_had_action.load(Ordering::SeqCst) {
            return;
        }
        let unmatched = std::mem::take(&mut *self.unmatched.lock());
        for fallback in unmatched {
            log::warn!(
                "the fallback {fallback} has no effect so far, because no action here has exactly \
                 this pattern; unless its worker is still to come, compare `fallback` with \
                 `grapevine services`"
            );
        }
    }
}

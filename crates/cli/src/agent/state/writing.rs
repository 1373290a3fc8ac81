//! Tracks the output that has to be written before the agent exits.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;

use crate::lines::Writer;
use crate::protocol::{EventLine, line};

/// A client that doesn't read must not keep the agent running for longer than this.
const FLUSH_TIME: Duration = Duration::from_secs(1);

/// The threads that have output to write. Each holds a token.
pub struct Writing {
    token: Mutex<Option<Sender<()>>>,
    written: Receiver<()>,
}

/// The replies that one connection is waiting for.
pub struct Replies {
    pub writing: Writing,
    writer: Writer,
}

impl Writing {
    pub fn new() -> Writing {
        let (token, written) = bounded(0);
        Writing { token: Mutex::new(Some(token)), written }
    }

    /// Returns `None` once the flush has begun, so that new requests can't prolong it.
    pub fn token(&self) -> Option<Sender<()>> {
        self.token.lock().clone()
    }

    /// Waits until all tokens are dropped. Returns `false` if that takes too long.
    pub fn flush(&self) -> bool {
        drop(self.token.lock().take());
        self.written.recv_timeout(FLUSH_TIME) == Err(RecvTimeoutError::Disconnected)
    }
}

impl Replies {
    pub fn new(writer: Writer) -> Arc<Replies> {
        Arc::new(Replies { writing: Writing::new(), writer })
    }

    /// Writes `goodbye` after the pending replies, and then drops `token`. The node must have
    /// stopped, so that later requests have no effect.
    pub fn say_goodbye(self: Arc<Self>, token: Option<Sender<()>>) {
        // If any of this fails, the client assumes that its requests may have taken effect.
        let _ = thread::Builder::new().name("goodbye".to_owned()).spawn(move || {
            if self.writing.flush() {
                let _ = self.writer.write(&line(&EventLine::Goodbye));
            }
            drop(token);
        });
    }
}

//! The calls that wait for a program, by the pattern that it offers.

use std::collections::{BTreeMap, HashMap};
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use grapevine::Error;
use grapevine::service::{Context, Failure, Pattern};
use serde_json::value::RawValue;

use crate::boundary::Problem;

pub(crate) type Answer = Result<Box<RawValue>, Failure>;

/// The queues of all offers of a node, by pattern.
#[derive(Clone, Default)]
pub(crate) struct Offers(Arc<Mutex<BTreeMap<Pattern, Weak<Queue>>>>);

impl Offers {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<Pattern, Weak<Queue>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends all offers. The service drops their handlers only when the running calls have ended.
    pub(crate) fn close(&self) {
        let queues: Vec<_> = self.lock().values().filter_map(Weak::upgrade).collect();
        queues.iter().for_each(|queue| queue.close());
    }
}

/// The calls of one pattern. Each waits on a thread of the service, so there are never more of them
/// than `workers`.
pub(crate) struct Queue {
    calls: Mutex<Calls>,
    /// Notified when there is another unread call, and at the end.
    changed: Condvar,
    /// Has one byte while calls are unread, which makes the descriptor readable.
    pub(crate) reader: PipeReader,
}

#[derive(Default)]
pub(crate) struct Calls {
    last: u64,
    /// The calls that the program has not read yet. A call that ends before that is removed.
    unread: BTreeMap<u64, Call>,
    /// The calls that wait for an answer, read or not.
    pub(crate) waiting: HashMap<u64, Sender<Answer>>,
    /// Whether the program has withdrawn the action, or the service was closed.
    pub(crate) ended: bool,
}

pub(crate) struct Call {
    pub(crate) message: String,
    pub(crate) context: Option<Context>,
}

/// The handler of the service. The service drops it when it is closed, which also closes `writer`:
/// the end of the pipe wakes a program that polls the descriptor.
pub(crate) struct Handler {
    pub(crate) queue: Arc<Queue>,
    pub(crate) writer: PipeWriter,
}

impl Handler {
    /// Hands a call to the program, and waits until it answers.
    pub(crate) fn answer(&self, message: &RawValue) -> Answer {
        let context = Context::current();
        let time_left = context.as_ref().map(Context::time_left).unwrap_or_default();
        let (number, answer) = self.begin(Call { message: message.get().to_owned(), context })?;
        let answer = answer.recv_timeout(time_left);
        self.queue.end(number);
        answer.unwrap_or_else(|_| {
            Err(Failure::new("action_timeout", "the program did not answer in time"))
        })
    }

    fn begin(&self, call: Call) -> Result<(u64, Receiver<Answer>), Failure> {
        let (sender, answer) = bounded(1);
        let mut calls = self.queue.lock();
        if calls.ended {
            return Err(withdrawn_before());
        }
        if calls.unread.is_empty() {
            (&self.writer).write_all(&[1])?;
        }
        calls.last += 1;
        let number = calls.last;
        calls.unread.insert(number, call);
        calls.waiting.insert(number, sender);
        self.queue.changed.notify_one();
        Ok((number, answer))
    }
}

impl Drop for Handler {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl Queue {
    pub(crate) fn new(reader: PipeReader) -> Arc<Queue> {
        Arc::new(Queue { calls: Mutex::default(), changed: Condvar::new(), reader })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next call, and returns it with its number.
    pub(crate) fn next(&self, timeout: Duration) -> Result<(u64, Call), Problem> {
        let is_idle = |calls: &mut Calls| calls.unread.is_empty() && !calls.ended;
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, is_idle);
        let (mut calls, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let next = calls.unread.keys().next().copied();
        match next.and_then(|number| Some((number, self.take(&mut calls, number)?))) {
            Some(next) => Ok(next),
            None if calls.ended => Err(Error::Stopped.into()),
            None => Err(Problem::new("timed_out", "there was no call in time")),
        }
    }

    /// Removes an unread call.
    fn take(&self, calls: &mut Calls, number: u64) -> Option<Call> {
        let call = calls.unread.remove(&number)?;
        if calls.unread.is_empty() {
            let _ = (&self.reader).read(&mut [0]);
        }
        Some(call)
    }

    /// Forgets a call that was answered, or whose caller has given up.
    fn end(&self, number: u64) {
        let mut calls = self.lock();
        calls.waiting.remove(&number);
        self.take(&mut calls, number);
    }

    /// Refuses further calls, and ends those that wait. Only unread ones may run elsewhere.
    pub(crate) fn close(&self) {
        let mut calls = self.lock();
        calls.ended = true;
        for (number, answer) in std::mem::take(&mut calls.waiting) {
            let is_unread = self.take(&mut calls, number).is_some();
            let _ = answer.send(Err(if is_unread { withdrawn_before() } else { withdrawn() }));
        }
        self.changed.notify_all();
    }
}

fn withdrawn() -> Failure {
    Failure::new("connection_lost", "the program has withdrawn the action, which may have run")
}

fn withdrawn_before() -> Failure {
    Failure::new("withdrawn", "the program has withdrawn the action, which was not run").not_run()
}

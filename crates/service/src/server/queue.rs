//! The calls that wait for a program which reads them itself.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use grapevine::support::{Readiness, whole_milliseconds};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use crate::context::Context;
use crate::error::Failure;
use crate::lock::{Condvar, Mutex};
use crate::message::Message;
use crate::pattern::Pattern;
use crate::sync::{self, Sender, bounded};

/// The most bytes in calls that the program has not read. A single call may exceed it.
const UNREAD_BYTES: usize = 8 << 20;

pub(crate) type Answer = Result<Box<RawValue>, Failure>;

/// A call that waits in an [`Inbox`](crate::Inbox).
///
/// With serde it has the fields `call` (the id), `pattern`, `message`, `timeout_ms`, `transaction`,
/// and `custom` unless that is empty.
#[derive(Debug)]
#[non_exhaustive]
pub struct IncomingCall {
    /// The message, a JSON object.
    pub message: Box<RawValue>,
    /// The context. Its [id](Context::id) names the call in the answer.
    pub context: Context,
}

impl Serialize for IncomingCall {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Form<'a> {
            call: u64,
            pattern: &'a Pattern,
            message: &'a RawValue,
            timeout_ms: u64,
            transaction: &'a str,
            #[serde(skip_serializing_if = "Message::is_empty")]
            custom: Message,
        }
        let IncomingCall { message, context } = self;
        let (call, pattern, transaction) = (context.id(), context.pattern(), context.transaction());
        let (timeout_ms, custom) = (whole_milliseconds(context.time_left()), context.custom());
        Form { call, pattern, message, timeout_ms, transaction, custom }.serialize(serializer)
    }
}

/// Each call waits on a thread of the service, so there are never more of them than threads.
pub(crate) struct Queue {
    capacity: usize,
    calls: Mutex<Calls>,
    changed: Condvar,
    pub(crate) readiness: OnceLock<Arc<Readiness>>,
}

#[derive(Default)]
struct Calls {
    unread: VecDeque<IncomingCall>,
    /// The calls without an answer, read or not.
    waiting: BTreeMap<u64, (Context, Sender<Answer>)>,
    is_closed: bool,
    /// Whether the inbox serves no pattern. It refuses calls that were on their way to it.
    is_withdrawn: bool,
    /// The last time at which the program read or answered a call.
    last_used: Option<Instant>,
}

impl Queue {
    pub(crate) fn new(capacity: usize) -> Arc<Queue> {
        let (calls, changed, readiness) = Default::default();
        Arc::new(Queue { capacity, calls, changed, readiness })
    }

    /// The number of calls without an answer.
    pub(crate) fn len(&self) -> usize {
        self.calls.lock().waiting.len()
    }

    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        self.calls.lock().is_withdrawn = is_withdrawn;
    }

    /// Queues a call, and waits for the answer.
    pub(crate) fn handle(
        &self,
        message: &RawValue,
        context: &Context,
        timeout: Option<Duration>,
    ) -> Answer {
        let (id, timeout) =
            (context.id(), context.time_left().min(timeout.unwrap_or(Duration::MAX)));
        let (sender, answer) = bounded(1);
        let mut calls = self.calls.lock();
        // Handlers that wait for others do not count, or two services could block each other.
        let busy = calls.waiting.values().filter(|(other, _)| !other.is_waiting()).count();
        let unread: usize = calls.unread.iter().map(|call| call.message.get().len()).sum();
        if calls.is_closed || calls.is_withdrawn {
            return Err(gone_before());
        } else if busy >= self.capacity {
            let text = format!("{busy} calls already wait for the program");
            return Err(Failure::new("overloaded", text).not_run());
        } else if unread > 0 && unread + message.get().len() > UNREAD_BYTES {
            let text = "the program reads its calls too slowly";
            return Err(Failure::new("overloaded", text).not_run());
        }
        calls
            .unread
            .push_back(IncomingCall { message: message.to_owned(), context: context.clone() });
        calls.waiting.insert(id, (context.clone(), sender));
        self.signal(&calls);
        drop(calls);
        self.changed.notify_one();
        // The program decides how many calls it runs at once. If unread calls held all workers, a
        // call that one of its handlers waits for could not reach it.
        context.without_worker(|| answer.recv_timeout(timeout)).unwrap_or_else(|_| {
            let pattern = context.pattern();
            let text =
                format!("the program that serves {pattern} did not answer within {timeout:?}");
            let failure = Failure::new("action_timeout", text);
            self.answer(id, Err(failure.clone()));
            // The program may have answered meanwhile.
            answer.try_recv().unwrap_or(Err(failure))
        })
    }

    pub(crate) fn next(&self, timeout: Duration) -> Result<IncomingCall, RecvTimeoutError> {
        let (start, mut calls) = (sync::now(), self.calls.lock());
        loop {
            let next = calls.unread.pop_front();
            self.signal(&calls);
            match (next, timeout.saturating_sub(sync::now() - start)) {
                (Some(call), _) => {
                    calls.last_used = Some(sync::now());
                    return Ok(call);
                }
                _ if calls.is_closed => return Err(RecvTimeoutError::Disconnected),
                (None, Duration::ZERO) => return Err(RecvTimeoutError::Timeout),
                (None, left) => calls = self.changed.wait_for(calls, left).0,
            }
        }
    }

    pub(crate) fn context(&self, id: u64) -> Option<Context> {
        self.calls.lock().waiting.get(&id).map(|(context, _)| context.clone())
    }

    pub(crate) fn answer(&self, id: u64, answer: Answer) -> bool {
        let mut calls = self.calls.lock();
        calls.last_used = Some(sync::now());
        calls.unread.retain(|call| call.context.id() != id);
        self.signal(&calls);
        calls.waiting.remove(&id).is_some_and(|(_, sender)| sender.try_send(answer).is_ok())
    }

    /// Whether calls wait, and the program has worked on none since this time.
    pub(crate) fn is_unread_since(&self, time: Instant) -> bool {
        let calls = self.calls.lock();
        !calls.unread.is_empty()
            && calls.unread.len() == calls.waiting.len()
            && calls.last_used < Some(time)
    }

    /// Refuses further calls, and ends those that wait. Returns whether there were any.
    pub(crate) fn close(&self) -> bool {
        let mut calls = self.calls.lock();
        let Calls { unread, waiting, .. } =
            std::mem::replace(&mut *calls, Calls { is_closed: true, ..Calls::default() });
        self.signal(&calls);
        drop(calls);
        for (id, (_, sender)) in &waiting {
            let is_unread = unread.iter().any(|call| call.context.id() == *id);
            let _ = sender.try_send(Err(if is_unread { gone_before() } else { gone() }));
        }
        self.changed.notify_all();
        !waiting.is_empty()
    }

    pub(crate) fn update_readiness(&self) {
        self.signal(&self.calls.lock());
    }

    /// Makes the descriptor readable exactly while `next` would not wait.
    fn signal(&self, calls: &Calls) {
        match self.readiness.get() {
            Some(readiness) if calls.unread.is_empty() && !calls.is_closed => readiness.clear(),
            Some(readiness) => readiness.set(),
            None => {}
        }
    }
}

fn gone() -> Failure {
    let text = "the program that serves this pattern has withdrawn it; the action may have run";
    Failure::new("connection_lost", text)
}

pub(crate) fn gone_before() -> Failure {
    let text = "the program that serves this pattern has withdrawn it; the action was not run";
    Failure::new("withdrawn", text).not_run()
}

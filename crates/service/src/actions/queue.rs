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

/// The maximum size of the calls that the program has not read yet. A single call may exceed it.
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
        let form = Form {
            call: context.id(),
            pattern: context.pattern(),
            message,
            timeout_ms: whole_milliseconds(context.time_left()),
            transaction: context.transaction(),
            custom: context.custom(),
        };
        form.serialize(serializer)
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
    waiting: BTreeMap<u64, Waiting>,
    is_closed: bool,
    /// Whether the inbox serves no pattern. It refuses calls that were on their way to it.
    is_withdrawn: bool,
    /// The last time at which the program read or answered a call.
    last_used: Option<Instant>,
}

struct Waiting {
    context: Context,
    answer: Sender<Answer>,
}

impl Queue {
    pub(crate) fn new(capacity: usize) -> Arc<Queue> {
        Arc::new(Queue {
            capacity,
            calls: Mutex::default(),
            changed: Condvar::new(),
            readiness: OnceLock::new(),
        })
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
        let timeout = context.time_left().min(timeout.unwrap_or(Duration::MAX));
        let (sender, receiver) = bounded(1);
        self.push(message, context, sender)?;
        // The program decides how many calls it runs at once. If unread calls held all workers, a
        // call that one of its handlers waits for could not reach it.
        if let Ok(answer) = context.without_worker(|| receiver.recv_timeout(timeout)) {
            return answer;
        }
        let pattern = context.pattern();
        let text = format!("the program that serves {pattern} did not answer within {timeout:?}");
        let failure = Failure::new("action_timeout", text);
        self.answer(context.id(), Err(failure.clone()));
        // The program may have answered meanwhile.
        receiver.try_recv().unwrap_or(Err(failure))
    }

    /// Adds a call, unless the queue is closed or full.
    fn push(
        &self,
        message: &RawValue,
        context: &Context,
        answer: Sender<Answer>,
    ) -> Result<(), Failure> {
        let mut calls = self.calls.lock();
        if calls.is_closed || calls.is_withdrawn {
            return Err(gone_before());
        }
        // Handlers that wait for others do not count, or two services could block each other.
        let busy = calls.waiting.values().filter(|call| !call.context.is_waiting()).count();
        if busy >= self.capacity {
            let text = format!("{busy} calls already wait for the program");
            return Err(Failure::new("overloaded", text).not_run());
        }
        let unread_bytes: usize = calls.unread.iter().map(|call| call.message.get().len()).sum();
        if unread_bytes > 0 && unread_bytes + message.get().len() > UNREAD_BYTES {
            let text = "the program reads its calls too slowly";
            return Err(Failure::new("overloaded", text).not_run());
        }
        let call = IncomingCall { message: message.to_owned(), context: context.clone() };
        calls.unread.push_back(call);
        calls.waiting.insert(context.id(), Waiting { context: context.clone(), answer });
        self.signal(&calls);
        drop(calls);
        self.changed.notify_one();
        Ok(())
    }

    pub(crate) fn next(&self, timeout: Duration) -> Result<IncomingCall, RecvTimeoutError> {
        let start = sync::now();
        let mut calls = self.calls.lock();
        loop {
            let next = calls.unread.pop_front();
            self.signal(&calls);
            if let Some(call) = next {
                calls.last_used = Some(sync::now());
                return Ok(call);
            }
            if calls.is_closed {
                return Err(RecvTimeoutError::Disconnected);
            }
            let left = timeout.saturating_sub(sync::now() - start);
            if left.is_zero() {
                return Err(RecvTimeoutError::Timeout);
            }
            calls = self.changed.wait_for(calls, left).guard;
        }
    }

    pub(crate) fn context(&self, id: u64) -> Option<Context> {
        self.calls.lock().waiting.get(&id).map(|call| call.context.clone())
    }

    pub(crate) fn answer(&self, id: u64, answer: Answer) -> bool {
        let mut calls = self.calls.lock();
        calls.last_used = Some(sync::now());
        calls.unread.retain(|call| call.context.id() != id);
        self.signal(&calls);
        let Some(call) = calls.waiting.remove(&id) else { return false };
        call.answer.try_send(answer).is_ok()
    }

    /// Whether calls wait, and the program has worked on none since this time.
    pub(crate) fn is_unread_since(&self, time: Instant) -> bool {
        let calls = self.calls.lock();
        let all_are_unread = !calls.unread.is_empty() && calls.unread.len() == calls.waiting.len();
        all_are_unread && calls.last_used.is_none_or(|used| used < time)
    }

    /// Refuses further calls, and ends those that wait. Returns whether there were any.
    pub(crate) fn close(&self) -> bool {
        let mut calls = self.calls.lock();
        let Calls { unread, waiting, .. } =
            std::mem::replace(&mut *calls, Calls { is_closed: true, ..Calls::default() });
        self.signal(&calls);
        drop(calls);
        for (id, call) in &waiting {
            let is_unread = unread.iter().any(|call| call.context.id() == *id);
            let failure = if is_unread { gone_before() } else { gone() };
            let _ = call.answer.try_send(Err(failure));
        }
        self.changed.notify_all();
        !waiting.is_empty()
    }

    pub(crate) fn update_readiness(&self) {
        self.signal(&self.calls.lock());
    }

    /// Makes the descriptor readable exactly while `next` would not wait.
    fn signal(&self, calls: &Calls) {
        let Some(readiness) = self.readiness.get() else { return };
        if calls.unread.is_empty() && !calls.is_closed {
            readiness.clear();
        } else {
            readiness.set();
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

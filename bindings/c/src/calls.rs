//! Actions: calling them, and offering them without a callback.

use std::ffi::{c_char, c_int};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak};
use std::thread;

use crossbeam_channel::bounded;
use grapevine::Error;
use grapevine::service::{ActError, Failure, IntoMessage, Message, Pattern, Service};
use serde_json::value::RawValue;

use crate::boundary::{self, Handle, Problem, SignalsBlocked, borrow, duration, run, text};
use crate::events::no_descriptor;
use crate::keys::milliseconds;
use crate::node::gv_node;
use crate::offers::{Answer, Handler, Queue};
use crate::results::{list, one};

/// The offer of one pattern.
pub struct Offer {
    service: Service,
    pattern: Pattern,
    queue: Arc<Queue>,
}

pub type gv_calls = Handle<Offer>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_call {
    id: u64,
    message: *const c_char,
    timeout: u64,
}

/// An object in JSON, or a text like `role:api,cmd:add`.
fn message_of(text: &str) -> Result<Message, ActError> {
    serde_json::from_str(text).or_else(|_| text.into_message())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_act(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> *mut c_char {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, message) = unsafe { (borrow(node)?, message_of(text("message", message)?)?) };
        let (service, (sender, result)) = (node.service.clone(), bounded(1));
        let call = move || {
            sender.send(service.call(message).timeout(duration(timeout)).send::<Box<RawValue>>())
        };
        // Make the call on a new thread that blocks all signals. A new connection starts further
        // threads, which inherit that. This thread must receive signals while it waits.
        let blocked = SignalsBlocked::new();
        let calling = thread::Builder::new().name("grapevine-call".to_owned());
        calling.spawn(call).map_err(Error::Thread)?;
        drop(blocked);
        let result = result
            .recv()
            .map_err(|_| Problem::new("panicked", "the call panicked, which is a bug"))??;
        // A list of characters, which ends with a zero.
        list(result.get().as_bytes(), |byte, _| byte.cast_signed() as c_char)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_wait_for(
    node: *mut gv_node,
    message: *const c_char,
    timeout: c_int,
) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, message) = unsafe { (borrow(node)?, message_of(text("message", message)?)?) };
        Ok(c_int::from(node.service.wait_for(message, duration(timeout))))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_offer(node: *mut gv_node, pattern: *const c_char) -> *mut gv_calls {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, pattern) = unsafe { (borrow(node)?, text("pattern", pattern)?) };
        let pattern: Pattern =
            pattern.parse().map_err(|error| Problem::new("config", format!("{error}")))?;
        let mut offers = node.offers.lock();
        let offered = offers.get(&pattern).and_then(Weak::upgrade);
        if offered.is_some_and(|queue| !queue.lock().ended) {
            let text = format!("{pattern} is offered already; withdraw that offer first");
            return Err(Problem::new("config", text));
        }
        let (reader, writer) = std::io::pipe().map_err(no_descriptor)?;
        let queue = Queue::new(reader);
        let handler = Handler { queue: queue.clone(), writer };
        node.service.add(&pattern, move |message: Box<RawValue>| handler.answer(&message))?;
        offers.retain(|_, queue| queue.strong_count() > 0);
        offers.insert(pattern.clone(), Arc::downgrade(&queue));
        Ok(Handle::give(Offer { service: node.service.clone(), pattern, queue }))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_calls_fd(calls: *const gv_calls) -> c_int {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { borrow(calls) }?.queue.reader.as_raw_fd()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_next_call(calls: *mut gv_calls, timeout: c_int) -> *mut gv_call {
    run(|| {
        // SAFETY: the promises of the header.
        let offer = unsafe { borrow(calls) }?;
        one(&offer.queue.next(duration(timeout))?, |(number, call), texts| gv_call {
            id: *number,
            message: texts.put(&call.message),
            timeout: call.context.as_ref().map_or(0, |context| milliseconds(context.time_left())),
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_answer(calls: *mut gv_calls, id: u64, result: *const c_char) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (offer, result) = unsafe { (borrow(calls)?, text("result", result)?) };
        let result = RawValue::from_string(result.to_owned());
        let result = result
            .map_err(|error| Problem::new("encode", format!("the result is not JSON: {error}")))?;
        answer(offer, id, Ok(result))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_refuse(
    calls: *mut gv_calls,
    id: u64,
    code: *const c_char,
    reason: *const c_char,
) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (offer, code, reason) =
            unsafe { (borrow(calls)?, text("code", code)?, text("text", reason)?) };
        answer(offer, id, Err(Failure::new(code, reason)))
    })
}

fn answer(offer: &Offer, id: u64, answer: Answer) -> Result<c_int, Problem> {
    let caller = offer.queue.lock().waiting.remove(&id);
    let sent = caller.is_some_and(|caller| caller.send(answer).is_ok());
    sent.then_some(0).ok_or_else(|| {
        Problem::new("unknown_call", format!("nobody waits for an answer to the call {id}"))
    })
}

impl Drop for Offer {
    fn drop(&mut self) {
        let _ = self.service.remove(&self.pattern);
        self.queue.close();
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_withdraw(calls: *mut gv_calls) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(calls) };
}

//! Topics: messages to every subscriber in the cluster.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};

use grapevine_cluster::{Delivery, Pollable, Subscription, Value};

use crate::blocking::block;
use crate::boundary::{Problem, duration, poll, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::maps::json_value;
use crate::node::gv_node;
use crate::results::{Texts, one};
use crate::system::{descriptor, gv_fd};

pub type gv_messages = Handle<Pollable<Subscription<Delivery>>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_message {
    missed: u64,
    topic: *const c_char,
    peer: *const c_char,
    name: *const c_char,
    value: *const c_char,
    json: *const c_char,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_publish(
    node: *mut gv_node,
    topic: *const c_char,
    value: *const c_char,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| unsafe {
        publish(node, &text("topic", topic)?, Value::encode(&text("value", value)?)?, timeout)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_publish_json(
    node: *mut gv_node,
    topic: *const c_char,
    json: *const c_char,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| unsafe { publish(node, &text("topic", topic)?, json_value(node, json)?, timeout) })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_subscribe_topic(
    node: *mut gv_node,
    topic: *const c_char,
) -> *mut gv_messages {
    run(|| {
        let started = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let name = unsafe { text("topic", topic) }?;
        started.node().ensure_running()?;
        Ok(give(started.node().topic(&name)?.subscribe().pollable()?))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_messages_fd(messages: *const gv_messages) -> gv_fd {
    run(|| Ok(descriptor(&*borrow(messages)?)))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_next_message(
    messages: *mut gv_messages,
    timeout: c_int,
) -> *mut gv_message {
    wait(timeout, ("message", null_mut()), |step| {
        let messages = borrow(messages)?;
        received(messages.recv_timeout(poll(&messages, step)?), |delivery| {
            one(&delivery, message_of)
        })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_unsubscribe_topic(messages: *mut gv_messages) {
    free(messages, |_| ());
}

fn publish(node: *mut gv_node, name: &str, value: Value, timeout: c_int) -> Result<c_int, Problem> {
    let started = borrow(node)?;
    let topic = started.node().topic(name)?;
    block(duration(timeout), move |step| topic.publish_timeout(value.clone(), step))?;
    Ok(0)
}

fn message_of(delivery: &Delivery, texts: &mut Texts) -> gv_message {
    match delivery {
        Delivery::Message(message) => {
            let [value, json] = texts.put_value(&message.value);
            gv_message {
                missed: 0,
                topic: texts.put(&message.topic),
                peer: texts.put(&message.peer.to_string()),
                name: texts.put(&message.name.to_string()),
                value,
                json,
            }
        }
        Delivery::Missed { count, .. } => gv_message {
            // In C, 0 means that this is a message.
            missed: count.unwrap_or(1),
            topic: null(),
            peer: null(),
            name: null(),
            value: null(),
            json: null(),
        },
    }
}

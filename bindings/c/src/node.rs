//! Starting and stopping a node.

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use grapevine::{Error, KeyFileWatch, Node, Pollable};
use grapevine_embed::host::Task;
use grapevine_embed::settings::Settings;
use grapevine_service::Service;

use crate::boundary::{Problem, duration, keep, received, run, text, texts, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::logging::prepare_with_log;

/// Bounds a leave that has no timeout, because the other members may all have failed.
const LEAVING_TIME: Duration = Duration::from_secs(60);

type Joining = Pollable<Task<Result<(), Error>>>;

pub struct Started {
    pub(crate) service: Service,
    /// Every address and name that was handed out. They can change until the node has joined, but
    /// the pointers stay valid until the node is closed.
    texts: Mutex<Vec<CString>>,
    _keys: Option<KeyFileWatch>,
}

pub type gv_node = Handle<Started>;

impl Started {
    pub(crate) fn node(&self) -> &Node {
        self.service.node()
    }

    /// Returns a pointer to `text` that lives as long as the node.
    fn lend(&self, text: String) -> *mut c_char {
        let text = CString::new(text).unwrap_or_default();
        let mut texts = self.texts.lock().unwrap_or_else(PoisonError::into_inner);
        let index = texts.iter().position(|lent| *lent == text).unwrap_or(texts.len());
        if index == texts.len() {
            texts.push(text);
        }
        texts[index].as_ptr().cast_mut()
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_start(settings: *const *const c_char) -> *mut gv_node {
    run(|| {
        let mut chosen = Settings::default();
        let mut next = settings;
        // SAFETY: the array alternates names and values, and is NULL-terminated.
        while !next.is_null() && !unsafe { *next }.is_null() {
            let (name, value) = unsafe { (text("name", *next)?, *next.add(1)) };
            if value.is_null() {
                return Err(Problem::new("config", format!("the setting `{name}` has no value")));
            }
            chosen.set(&name, &unsafe { text(&name, value) }?)?;
            next = unsafe { next.add(2) };
        }
        prepare_with_log()?;
        let (service, keys) = chosen.start()?;
        Ok(give(Started { service, texts: Mutex::default(), _keys: keys }))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_addr(node: *const gv_node) -> *const c_char {
    run(|| borrow(node).map(|started| started.lend(started.node().addr().to_string())))
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_name(node: *const gv_node) -> *const c_char {
    run(|| borrow(node).map(|started| started.lend(started.node().name().to_string())))
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_wait_joined(node: *mut gv_node, timeout: c_int) -> c_int {
    wait_for_join(|| {
        let node = borrow(node)?;
        Ok(Task::start(move || node.node().wait_joined(duration(timeout)))?)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn gv_join(
    node: *mut gv_node,
    seeds: *const *const c_char,
    timeout: c_int,
) -> c_int {
    wait_for_join(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let seeds = unsafe { texts("seeds", seeds) }?;
        if seeds.is_empty() {
            let text = "`seeds` is empty; to wait for the node's own seeds, call gv_wait_joined";
            return Err(Problem::new("config", text));
        }
        let seeds: Vec<_> = seeds.into_iter().map(String::from).collect();
        Ok(Task::start(move || node.node().join(seeds, duration(timeout)))?)
    })
}

/// Waits for the task that `start` returns, in a way that `pthread_cancel` can interrupt.
pub(crate) fn wait_for_join(start: impl Copy + Fn() -> Result<Joining, Problem>) -> c_int {
    thread_local! {
        /// A join can't be split into steps. Storing it here frees it even on cancellation.
        static JOINING: RefCell<Option<Joining>> = const { RefCell::new(None) };
    }
    wait(-1, ("join", 0), |step| {
        let joining = match JOINING.take() {
            Some(joining) => joining,
            None => start()?,
        };
        let joined = received(joining.recv_timeout(step), |joined| match joined {
            Err(error @ Error::NotJoined(_)) => {
                keep(error.into());
                Ok(0)
            }
            joined => Ok(joined.map(|()| 1)?),
        })?;
        JOINING.set(joined.is_none().then_some(joining));
        Ok(joined)
    })
}

fn leave(node: &Started, timeout: c_int) -> Result<(), Error> {
    node.service.leave(if timeout < 0 { LEAVING_TIME } else { duration(timeout) })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_leave(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| Ok(leave(&*borrow(node)?, timeout).map(|()| 0)?))
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_leave_soon(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| {
        let node = borrow(node)?;
        node.node().ensure_running()?;
        Task::start(move || {
            // There is no caller to tell.
            if let Err(error @ (Error::NotReplicated { .. } | Error::NotSaved { .. })) =
                leave(&node, timeout)
            {
                log::warn!("while leaving: {error}");
            }
        })?;
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_close(node: *mut gv_node) {
    // Offers and other threads' calls would otherwise keep the node running.
    free(node, |started| {
        started.service.close();
        started.node().stop();
    });
}

//! Starting and stopping a node.

use std::ffi::{CString, c_char, c_int};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use grapevine_cluster::support::log_lost_writes;
use grapevine_cluster::{Error, Node};
use grapevine_embed::Read;
use grapevine_embed::host::{Task, flush_log};
use grapevine_embed::settings::Settings;
use grapevine_service::Service;

use crate::blocking::{Job, block, wait_for_job};
use crate::boundary::{Problem, STEP, duration, run, text, texts};
use crate::handles::{Handle, borrow, free, give};
use crate::logging::prepare_with_log;

/// How long a leave without a timeout waits for members that don't answer.
const LEAVING_TIME: Duration = Duration::from_secs(60);
/// How long `gv_close` waits for members that don't answer.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// How long a read waits for the join.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// `gv_join` starts over with each step, so a step has to be long enough for a slow seed.
const JOIN_STEP: Duration = Duration::from_secs(5);

pub struct Started {
    pub(crate) service: Service,
    /// Every address and name that was handed out. They can change until the node meets a peer, but
    /// the pointers stay valid until the node is closed.
    texts: Mutex<Vec<CString>>,
    /// The first `gv_leave_soon`, which logs its outcome after the node has stopped.
    leaving: OnceLock<Task<()>>,
}

pub type gv_node = Handle<Started>;

impl Started {
    pub(crate) fn node(&self) -> &Node {
        self.service.node()
    }

    /// Returns the node as soon as it can answer `read`.
    pub(crate) fn node_for(&self, read: Read<'_>) -> Result<&Node, Problem> {
        if read.check(self.node()).is_err() {
            self.wait_joined(JOIN_TIMEOUT)?;
        }
        Ok(self.node())
    }

    pub(crate) fn wait_joined(&self, timeout: Duration) -> Result<(), Problem> {
        let node = self.node().clone();
        block(timeout, move |step| node.wait_joined(step))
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
        let mut chosen = Settings::for_application();
        let mut next = settings;
        // SAFETY: the array alternates names and values, and is NULL-terminated.
        while !next.is_null() && !unsafe { *next }.is_null() {
            let (name, value) = unsafe { (text("name", *next)?, *next.add(1)) };
            if value.is_null() {
                return Err(Problem::new("config", format!("the setting `{name}` has no value")));
            }
            chosen
                .set(&name, &unsafe { text(&name, value) }?)
                .map_err(|error| Problem::new("config", error.to_string()))?;
            next = unsafe { next.add(2) };
        }
        prepare_with_log()?;
        let service = chosen.start()?;
        Ok(give(Started { service, texts: Mutex::default(), leaving: OnceLock::new() }))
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
    wait_for_job("not_joined", || {
        let node = borrow(node)?;
        Job::start(duration(timeout), STEP, move |step| Ok(node.node().wait_joined(step)?))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn gv_join(
    node: *mut gv_node,
    seeds: *const *const c_char,
    timeout: c_int,
) -> c_int {
    let has_joined = wait_for_job("not_joined", || {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let seeds = unsafe { texts("seeds", seeds) }?;
        if seeds.is_empty() {
            let text = "`seeds` is empty; to wait for the node's own seeds, call gv_wait_joined";
            return Err(Problem::new("config", text));
        }
        let seeds: Vec<_> = seeds.into_iter().map(String::from).collect();
        Job::start(duration(timeout), JOIN_STEP, move |step| {
            node.node().join(&seeds, step)?;
            Ok(node.service.wait_joined(Duration::ZERO)?)
        })
    });
    if has_joined == 1 { 0 } else { -1 }
}

fn leave(node: &Started, timeout: c_int) -> Result<(), Error> {
    if timeout < 0 {
        node.node().leave_patiently(LEAVING_TIME)
    } else {
        node.node().leave(duration(timeout))
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_leave(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| {
        let left = leave(&*borrow(node)?, timeout);
        flush_log();
        Ok(left.map(|()| 0)?)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_leave_soon(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| {
        let node = borrow(node)?;
        node.node().ensure_running()?;
        let leaving = node.clone();
        let task = Task::start_leave(move || log_lost_writes(&leave(&leaving, timeout)))?;
        let _ = node.leaving.set(task);
        node.node().begin_leaving();
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_stop(node: *mut gv_node) -> c_int {
    run(|| {
        let started = borrow(node)?;
        started.service.close();
        started.node().stop();
        flush_log();
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_close(node: *mut gv_node) -> c_int {
    // Handlers need the handle until the drain is over.
    let status = run(|| {
        let Ok(started) = borrow(node) else { return Ok(0) };
        let left = started.node().leave_patiently(CLOSING_TIME);
        // Few programs check the result of a close.
        log_lost_writes(&left);
        match left {
            Err(error @ (Error::NotReplicated { .. } | Error::NotSaved { .. })) => {
                Err(error.into())
            }
            _ => Ok(0),
        }
    });
    // Offers and other threads' calls would otherwise keep the node running.
    free(node, |started| {
        started.service.close();
        started.node().stop();
        if let Some(leaving) = started.leaving.get() {
            let _ = leaving.recv_timeout(CLOSING_TIME);
        }
        flush_log();
    });
    status
}

//! Reading shared keys, which belong to the cluster rather than to a member.

use std::ffi::c_char;
use std::time::Duration;

use grapevine_cluster::{SharedEntry, SharedKeys};

use crate::blocking::block;
use crate::boundary::{Problem, run, text};
use crate::handles::{borrow, give};
use crate::maps::{gv_entry, shared_entry_of};
use crate::node::{JOIN_TIMEOUT, gv_node};
use crate::results::{list, one, value_text};
use crate::watch::{Changes, gv_changes};

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_get(node: *mut gv_node, key: *const c_char) -> *mut c_char {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| value_text(&entry(node, &unsafe { text("key", key) }?)?.value))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_get_entry(
    node: *mut gv_node,
    key: *const c_char,
) -> *mut gv_entry {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| one(&entry(node, &unsafe { text("key", key) }?)?, shared_entry_of))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_list(
    node: *mut gv_node,
    prefix: *const c_char,
) -> *mut *mut gv_entry {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let prefix = unsafe { text("prefix", prefix) }?;
        list(&readable_keys(node, JOIN_TIMEOUT)?.list(&prefix)?, shared_entry_of)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_watch(
    node: *mut gv_node,
    prefix: *const c_char,
) -> *mut gv_changes {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let prefix = unsafe { text("prefix", prefix) }?;
        borrow(node)?.node().ensure_running()?;
        Ok(give(Changes::Shared(shared_keys(node)?.watch(&prefix).pollable()?)))
    })
}

fn shared_keys(node: *mut gv_node) -> Result<SharedKeys, Problem> {
    Ok(borrow(node)?.node().shared())
}

pub(crate) fn readable_keys(node: *mut gv_node, timeout: Duration) -> Result<SharedKeys, Problem> {
    let shared = shared_keys(node)?;
    let waiting = shared.clone();
    block(timeout, move |step| waiting.wait_readable(step))?;
    Ok(shared)
}

fn entry(node: *mut gv_node, key: &str) -> Result<SharedEntry, Problem> {
    let missing = || Problem::new("not_found", format!("there is no shared key {key:?}"));
    readable_keys(node, JOIN_TIMEOUT)?.entry(key)?.ok_or_else(missing)
}

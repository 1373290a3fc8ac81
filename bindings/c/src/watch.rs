//! The live view of the members' keys, or of shared keys.

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;

use grapevine_cluster::{Change, Pollable, SharedEntry, Watch};

use crate::boundary::{Problem, poll, received, run, text, wait};
use crate::handles::{Handle, borrow, free, give};
use crate::maps::{entry_of, gv_entry, shared_entry_of};
use crate::node::gv_node;
use crate::results::{Texts, wrapped};
use crate::system::{descriptor, gv_fd};

pub enum Changes {
    Members(Pollable<Watch>),
    Shared(Pollable<Watch<SharedEntry>>),
}

pub type gv_changes = Handle<Changes>;

#[repr(C)]
#[derive(Clone, Copy)]
pub enum gv_change_kind {
    GV_ADDED = 0,
    GV_UPDATED = 1,
    GV_REMOVED = 2,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_change {
    kind: gv_change_kind,
    entry: *const gv_entry,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_watch(node: *mut gv_node, prefix: *const c_char) -> *mut gv_changes {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let (started, prefix) = (borrow(node)?, unsafe { text("prefix", prefix) }?);
        started.node().ensure_running()?;
        Ok(give(Changes::Members(started.node().watch(&prefix).pollable()?)))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_changes_fd(changes: *const gv_changes) -> gv_fd {
    run(|| match &*borrow(changes)? {
        Changes::Members(watch) => Ok(descriptor(watch)),
        Changes::Shared(watch) => Ok(descriptor(watch)),
    })
}

#[unsafe(no_mangle)]
pub extern "C-unwind" fn gv_next_change(
    changes: *mut gv_changes,
    timeout: c_int,
) -> *mut gv_change {
    wait(timeout, ("change", null_mut()), |step| match &*borrow(changes)? {
        Changes::Members(watch) => {
            received(watch.recv_timeout(poll(watch, step)?), |change| change_of(change, entry_of))
        }
        Changes::Shared(watch) => received(watch.recv_timeout(poll(watch, step)?), |change| {
            change_of(change, shared_entry_of)
        }),
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_unwatch(changes: *mut gv_changes) {
    free(changes, |_| ());
}

fn change_of<E>(
    change: Change<E>,
    convert: fn(&E, &mut Texts) -> gv_entry,
) -> Result<*mut gv_change, Problem> {
    let (kind, entry) = match change {
        Change::Added(entry) => (gv_change_kind::GV_ADDED, entry),
        Change::Updated(entry) => (gv_change_kind::GV_UPDATED, entry),
        Change::Removed(entry) => (gv_change_kind::GV_REMOVED, entry),
    };
    wrapped(&entry, convert, |entry| gv_change { kind, entry })
}

//! The live view of the cluster.

use std::ffi::{c_char, c_int};
use std::os::fd::{AsFd, AsRawFd};

use grapevine::{Change, Pollable, Watch};

use crate::boundary::{self, Handle, borrow, duration, run, text};
use crate::events::{no_descriptor, not_received};
use crate::maps::{entry_of, gv_entry};
use crate::node::gv_node;
use crate::results::one;

pub type gv_changes = Handle<Pollable<Watch>>;

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_change {
    kind: c_int,
    entry: gv_entry,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_watch(node: *mut gv_node, prefix: *const c_char) -> *mut gv_changes {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, prefix) = unsafe { (borrow(node)?.node(), text("prefix", prefix)?) };
        node.check()?;
        Ok(Handle::give(node.watch(prefix).pollable().map_err(no_descriptor)?))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_changes_fd(changes: *const gv_changes) -> c_int {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { borrow(changes) }?.as_fd().as_raw_fd()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_next_change(
    changes: *mut gv_changes,
    timeout: c_int,
) -> *mut gv_change {
    run(|| {
        // SAFETY: the promises of the header.
        let change = unsafe { borrow(changes) }?.recv_timeout(duration(timeout));
        one(&change.map_err(|error| not_received(error, "change"))?, |change, texts| {
            let (kind, entry) = match change {
                Change::Added(entry) => (0, entry),
                Change::Updated(entry) => (1, entry),
                Change::Removed(entry) => (2, entry),
            };
            gv_change { kind, entry: entry_of(entry, texts) }
        })
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_unwatch(changes: *mut gv_changes) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(changes) };
}

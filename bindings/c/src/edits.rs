//! Writing and deleting shared keys.

use std::ffi::{c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::time::Instant;

use grapevine_cluster::{SharedEdit, SharedWrite, Value};

use crate::blocking::block;
use crate::boundary::{Problem, duration, optional, run, text};
use crate::maps::{json_value, set_options};
use crate::node::gv_node;
use crate::results::string;
use crate::shared::readable_keys;

#[repr(C)]
pub struct gv_edit {
    if_version: *const c_char,
    if_absent: c_int,
    is_json: c_int,
    note: *const c_char,
    ttl: u64,
    new_version: *mut *mut c_char,
    reserved: [*const c_void; 8],
}

// SAFETY: zero is valid for each field, and is its default.
const PLAIN: gv_edit = unsafe { std::mem::zeroed() };

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_set(
    node: *mut gv_node,
    key: *const c_char,
    value: *const c_char,
    ttl: u64,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { gv_shared_set_with(node, key, value, &gv_edit { ttl, ..PLAIN }, timeout) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_set_json(
    node: *mut gv_node,
    key: *const c_char,
    json: *const c_char,
    ttl: u64,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { gv_shared_set_with(node, key, json, &gv_edit { ttl, is_json: 1, ..PLAIN }, timeout) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_set_with(
    node: *mut gv_node,
    key: *const c_char,
    value: *const c_char,
    options: *const gv_edit,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe {
        write(node, key, options, timeout, |edit, options| {
            let value = if options.is_json == 0 {
                Value::encode(&text("value", value)?)?
            } else {
                json_value(node, value)?
            };
            Ok(edit.set_with(value, set_options(options.ttl))?)
        })
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_delete(
    node: *mut gv_node,
    key: *const c_char,
    timeout: c_int,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { gv_shared_delete_with(node, key, null(), timeout) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_shared_delete_with(
    node: *mut gv_node,
    key: *const c_char,
    options: *const gv_edit,
    timeout: c_int,
) -> c_int {
    let delete = |edit: SharedEdit<'_>, options: &gv_edit| {
        if options.if_absent != 0 || options.ttl != 0 {
            return Err(Problem::new("config", "a deletion takes no `if_absent` and no `ttl`"));
        }
        Ok(edit.delete()?)
    };
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe { write(node, key, options, timeout, delete) }
}

impl gv_edit {
    fn check(&self) -> Result<(), Problem> {
        if self.reserved.iter().any(|field| !field.is_null()) {
            let text = "the `reserved` fields of the options aren't NULL; initialize them with \
                        {0}, or upgrade the library if you use a newer option";
            return Err(Problem::new("config", text));
        }
        if self.if_absent != 0 && !self.if_version.is_null() {
            return Err(Problem::new("config", "set `if_version` or `if_absent`, not both"));
        }
        Ok(())
    }
}

/// Waits for the join, writes, and waits for a copy on another member, all within `timeout`.
///
/// # Safety
/// `key` and `options` are as the header describes them.
unsafe fn write(
    node: *mut gv_node,
    key: *const c_char,
    options: *const gv_edit,
    timeout: c_int,
    change: impl FnOnce(SharedEdit<'_>, &gv_edit) -> Result<SharedWrite, Problem>,
) -> c_int {
    // SAFETY: see above, for all blocks in this function.
    let options = unsafe { options.as_ref() }.unwrap_or(&PLAIN);
    let start = || {
        options.check()?;
        let key = unsafe { text("key", key) }?;
        let if_version = unsafe { optional("if_version", options.if_version) }?;
        let note = unsafe { optional("note", options.note) }?;
        let shared = readable_keys(node, duration(timeout))?;
        let mut edit = shared.edit(&key);
        if let Some(version) = &if_version {
            edit = edit.if_version(version);
        }
        if options.if_absent != 0 {
            edit = edit.if_absent();
        }
        if let Some(note) = &note {
            edit = edit.note(note);
        }
        change(edit, options)
    };
    run(|| {
        let begun = Instant::now();
        let new_version = options.new_version;
        if !new_version.is_null() {
            unsafe { new_version.write(null_mut()) };
        }
        let write = start().map_err(not_written)?;
        if let Some(version) = write.version().filter(|_| !new_version.is_null()) {
            unsafe { new_version.write(string(version).map_err(written)?) };
        }
        if timeout != 0 {
            let left = duration(timeout).saturating_sub(begun.elapsed());
            block(left, move |step| write.wait_replicated(step)).map_err(written)?;
        }
        Ok(0)
    })
}

fn not_written(problem: Problem) -> Problem {
    let problem = problem.with_not_run(true);
    if problem.is("conflict") { problem } else { problem.with_outcome("nothing was written") }
}

fn written(problem: Problem) -> Problem {
    let problem = problem.with_not_run(false);
    let says_so =
        ["not_replicated", "not_saved", "overwritten"].iter().any(|code| problem.is(code));
    if says_so { problem } else { problem.with_outcome("the write was made") }
}

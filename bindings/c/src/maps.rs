//! The keys of members, and the members themselves.

use std::ffi::{c_char, c_int};
use std::ptr::null;
use std::time::Duration;

use grapevine_cluster::{
    Entry, Member, MemberFilter, MemberState, Name, Node, PeerAddr, Removal, SetOptions,
    SharedEntry, Update, Value,
};
use grapevine_embed::{Read, unix_milliseconds, value_for, whole_milliseconds};

use crate::boundary::{Problem, duration, optional, run, text};
use crate::filter::{gv_filter, read_filter};
use crate::handles::borrow;
use crate::node::gv_node;
use crate::results::{Texts, list, one, value_text};

/// Bounds a ping that has no timeout, because its only datagram may be lost.
const PING_TIME: Duration = Duration::from_secs(2);

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_entry {
    peer: *const c_char,
    key: *const c_char,
    value: *const c_char,
    json: *const c_char,
    version: u64,
    ttl: i64,
    name: *const c_char,
    writer: *const c_char,
    written: u64,
    shared_version: *const c_char,
    note: *const c_char,
    removal: *const c_char,
    deleter: *const c_char,
    deleted: u64,
    deletion_note: *const c_char,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub enum gv_state {
    GV_ALIVE = 0,
    GV_FAILED = 1,
    GV_LEFT = 2,
    GV_JOINING = 3,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub struct gv_member {
    peer: *const c_char,
    state: gv_state,
    is_self: c_int,
    generation: u64,
    since: u64,
    suspected: c_int,
    duplicate: c_int,
    name: *const c_char,
    zone: *const c_char,
    rtt: f64,
    min_rtt: f64,
    path_age: i64,
    congested: c_int,
    indirect: c_int,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_set(
    node: *mut gv_node,
    key: *const c_char,
    value: *const c_char,
    ttl: u64,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| unsafe { set(node, key, Value::encode(&text("value", value)?)?, ttl) })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_set_json(
    node: *mut gv_node,
    key: *const c_char,
    json: *const c_char,
    ttl: u64,
) -> c_int {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| unsafe { set(node, key, json_value(node, json)?, ttl) })
}

/// Converts the JSON of a value that `node` will store.
///
/// # Safety
/// `json` is NULL, or a NUL-terminated string.
pub(crate) unsafe fn json_value(node: *mut gv_node, json: *const c_char) -> Result<Value, Problem> {
    // SAFETY: see above.
    let json = unsafe { text("json", json) }?;
    Ok(value_for(borrow(node)?.node(), &json)?)
}

unsafe fn set(
    node: *mut gv_node,
    key: *const c_char,
    value: Value,
    ttl: u64,
) -> Result<c_int, Problem> {
    // SAFETY: the caller follows the contract in grapevine.h.
    let (node, key) = unsafe { (borrow(node)?, text("key", key)?) };
    node.node().set_with(&key, value, set_options(ttl))?;
    Ok(0)
}

/// `ttl` is in milliseconds, and 0 stands for none.
pub(crate) fn set_options(ttl: u64) -> SetOptions {
    SetOptions::new().ttl((ttl > 0).then(|| Duration::from_millis(ttl)))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_update(node: *mut gv_node, changes: *const *const c_char) -> c_int {
    run(|| {
        let (node, mut list) = (borrow(node)?, Vec::new());
        // SAFETY: the array alternates keys and values, and is terminated by a NULL key.
        let item = |index| unsafe { optional("changes", *changes.add(index)) };
        while !changes.is_null()
            && let Some(key) = item(2 * list.len())?
        {
            list.push((
                key,
                item(2 * list.len() + 1)?.map(|json| value_for(node.node(), &json)).transpose()?,
            ));
        }
        node.node().update(Update::from_iter(list))?;
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_delete(node: *mut gv_node, key: *const c_char) -> c_int {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let (node, key) = unsafe { (borrow(node)?, text("key", key)?) };
        node.node().delete(&key)?;
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_get(
    node: *mut gv_node,
    member: *const c_char,
    key: *const c_char,
) -> *mut c_char {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| value_text(&unsafe { entry(node, member, key) }?.value))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_get_entry(
    node: *mut gv_node,
    member: *const c_char,
    key: *const c_char,
) -> *mut gv_entry {
    // SAFETY: the caller follows the contract in grapevine.h.
    run(|| one(&unsafe { entry(node, member, key) }?, entry_of))
}

unsafe fn entry(
    node: *mut gv_node,
    member: *const c_char,
    key: *const c_char,
) -> Result<Entry, Problem> {
    let node = borrow(node)?;
    // SAFETY: the caller follows the contract in grapevine.h.
    let member = unsafe { optional("member", member) }?;
    // SAFETY: the caller follows the contract in grapevine.h.
    let key = unsafe { text("key", key) }?;
    let member = member.as_deref().map_or(node.node().addr().into(), Name::from);
    let entry = node.node_for(Read::Key(&member, &key))?.entry(&member, &key);
    entry.ok_or_else(|| Problem::new("not_found", format!("{member} has no key {key:?}")))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_find(node: *mut gv_node, prefix: *const c_char) -> *mut *mut gv_entry {
    run(|| {
        // SAFETY: the caller follows the contract in grapevine.h.
        let (node, prefix) = unsafe { (borrow(node)?, text("prefix", prefix)?) };
        list(&node.node_for(Read::Cluster)?.find(&prefix), entry_of)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_find_key(node: *mut gv_node, key: *const c_char) -> *mut *mut gv_entry {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let key = unsafe { text("key", key) }?;
        list(&node.node_for(Read::Cluster)?.find_key(&key), entry_of)
    })
}

pub(crate) fn entry_of(entry: &Entry, texts: &mut Texts) -> gv_entry {
    let [value, json] = texts.put_value(&entry.value);
    gv_entry {
        peer: texts.put(&entry.peer.to_string()),
        key: texts.put(&entry.key),
        value,
        json,
        version: entry.version,
        ttl: ttl_of(entry.ttl),
        name: texts.put(&entry.name.to_string()),
        writer: texts.put(""),
        written: 0,
        shared_version: texts.put(""),
        note: null(),
        removal: null(),
        deleter: null(),
        deleted: 0,
        deletion_note: null(),
    }
}

pub(crate) fn shared_entry_of(entry: &SharedEntry, texts: &mut Texts) -> gv_entry {
    let [value, json] = texts.put_value(&entry.value);
    let nobody = texts.put("");
    let mut result = gv_entry {
        peer: nobody,
        key: texts.put(&entry.key),
        value,
        json,
        version: 0,
        ttl: ttl_of(entry.ttl),
        name: nobody,
        writer: texts.put(&entry.writer.to_string()),
        written: unix_milliseconds(entry.written),
        shared_version: texts.put(&entry.version),
        note: texts.put_optional(entry.note.as_deref()),
        removal: null(),
        deleter: null(),
        deleted: 0,
        deletion_note: null(),
    };
    match &entry.removal {
        Some(Removal::Deleted { writer, written, note, .. }) => {
            result.removal = texts.put("deleted");
            result.deleter = texts.put(&writer.to_string());
            result.deleted = unix_milliseconds(*written);
            result.deletion_note = texts.put_optional(note.as_deref());
        }
        Some(Removal::Expired) => result.removal = texts.put("expired"),
        _ => {}
    }
    result
}

fn ttl_of(ttl: Option<Duration>) -> i64 {
    ttl.map_or(-1, |ttl| whole_milliseconds(ttl).cast_signed())
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_members(
    node: *mut gv_node,
    filter: *const gv_filter,
) -> *mut *mut gv_member {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let filter = unsafe { read_filter(filter) }?;
        list(&filter.members(node.node_for(Read::Members(&filter))?), member_of)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_owners(
    node: *mut gv_node,
    key: *const c_char,
    count: c_int,
    filter: *const gv_filter,
) -> *mut *mut gv_member {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe {
        owners(node, key, count, filter, |node, key, count, filter| node.owners(key, count, filter))
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_spread_owners(
    node: *mut gv_node,
    key: *const c_char,
    count: c_int,
    filter: *const gv_filter,
) -> *mut *mut gv_member {
    // SAFETY: the caller follows the contract in grapevine.h.
    unsafe {
        owners(node, key, count, filter, |node, key, count, filter| {
            node.spread_owners(key, count, filter)
        })
    }
}

unsafe fn owners(
    node: *mut gv_node,
    key: *const c_char,
    count: c_int,
    filter: *const gv_filter,
    select: fn(&Node, String, usize, &MemberFilter) -> Vec<PeerAddr>,
) -> *mut *mut gv_member {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let key = unsafe { text("key", key) }?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let filter = unsafe { read_filter(filter) }?;
        let count = count.try_into().map_err(|_| Problem::new("config", "`count` is negative"))?;
        let node = node.node_for(Read::Cluster)?;
        let owners = select(node, key.into(), count, &filter.to_member_filter()).into_iter();
        list(&owners.filter_map(|peer| node.member(peer)).collect::<Vec<_>>(), member_of)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_ping(node: *mut gv_node, member: *const c_char, timeout: c_int) -> f64 {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let member = Name::from(&*unsafe { text("member", member) }?);
        let timeout = if timeout < 0 { PING_TIME } else { duration(timeout) };
        if Read::Member(&member).check(node.node()).is_err() {
            node.wait_joined(timeout)?;
        }
        Ok(node.node().ping(member, timeout)?.as_secs_f64() * 1e3)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_forget(node: *mut gv_node, member: *const c_char) -> c_int {
    run(|| {
        let node = borrow(node)?;
        // SAFETY: the caller follows the contract in grapevine.h.
        let member = unsafe { text("member", member) }?;
        node.node_for(Read::Cluster)?.forget(&*member)?;
        Ok(0)
    })
}

fn member_of(info: &Member, texts: &mut Texts) -> gv_member {
    gv_member {
        peer: texts.put(&info.peer.to_string()),
        state: match info.state {
            MemberState::Alive => gv_state::GV_ALIVE,
            MemberState::Left => gv_state::GV_LEFT,
            MemberState::Joining => gv_state::GV_JOINING,
            _ => gv_state::GV_FAILED,
        },
        is_self: c_int::from(info.is_self),
        generation: info.generation,
        since: whole_milliseconds(info.since),
        suspected: c_int::from(info.suspected),
        duplicate: c_int::from(info.duplicate),
        indirect: c_int::from(info.indirect),
        name: texts.put(&info.name.to_string()),
        zone: texts.put_optional(info.zone.as_deref()),
        rtt: info.path.map_or(-1.0, |path| path.rtt.as_secs_f64() * 1e3),
        min_rtt: info.path.map_or(-1.0, |path| path.min_rtt.as_secs_f64() * 1e3),
        path_age: info.path.map_or(-1, |path| whole_milliseconds(path.age).cast_signed()),
        congested: c_int::from(info.path.is_some_and(|path| path.congested)),
    }
}

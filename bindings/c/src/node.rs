//! The node: from its start to its end.

use std::ffi::{CString, c_char, c_int};
use std::thread;
use std::time::Duration;

use grapevine::service::Service;
use grapevine::settings::Settings;
use grapevine::{Error, KeyFileWatch, Node};

use crate::boundary::{self, Handle, Problem, SignalsBlocked, duration, run, text, texts};

/// The longest time that leaving waits for calls that others have made.
const ANSWERING_TIME: Duration = Duration::from_secs(1);

/// The longest time that leaving waits for other members, which may all have failed.
const LEAVING_TIME: Duration = Duration::from_secs(60);

pub(crate) struct Started {
    pub(crate) service: Service,
    peer: CString,
    name: CString,
    _keys: Option<KeyFileWatch>,
}

pub type gv_node = Handle<Started>;

impl Started {
    pub(crate) fn node(&self) -> &Node {
        self.service.node()
    }
}

impl Drop for Started {
    /// Offers and calls that were not freed would keep the node running.
    fn drop(&mut self) {
        self.service.close();
        self.node().stop();
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_start(settings: *const *const c_char) -> *mut gv_node {
    run(|| {
        let mut chosen = Settings::default();
        let mut next = settings;
        // SAFETY: the array has names and values in turn, and ends with NULL.
        while !next.is_null() && !unsafe { *next }.is_null() {
            let (name, value) = unsafe { (text("name", *next)?, *next.add(1)) };
            if value.is_null() {
                return Err(Problem::new("config", format!("the setting `{name}` has no value")));
            }
            chosen.set(name, unsafe { text(name, value) }?)?;
            next = unsafe { next.add(2) };
        }
        let _blocked = SignalsBlocked::new();
        let (service, keys) = chosen.start()?;
        let peer = CString::new(service.node().peer().to_string()).unwrap_or_default();
        let name = CString::new(service.node().name().to_string()).unwrap_or_default();
        Ok(Handle::give(Started { service, peer, name, _keys: keys }))
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_peer(node: *const gv_node) -> *const c_char {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { boundary::borrow(node) }?.peer.as_ptr().cast_mut()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_name(node: *const gv_node) -> *const c_char {
    // SAFETY: the promises of the header.
    run(|| Ok(unsafe { boundary::borrow(node) }?.name.as_ptr().cast_mut()))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_join(node: *mut gv_node, timeout: c_int) -> c_int {
    // SAFETY: the promises of the header.
    unsafe { gv_join_seeds(node, std::ptr::null(), timeout) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_join_seeds(
    node: *mut gv_node,
    seeds: *const *const c_char,
    timeout: c_int,
) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let (node, seeds) = unsafe { (boundary::borrow(node)?.node(), texts("seeds", seeds)?) };
        match node.join_seeds(seeds, duration(timeout)) {
            Err(error @ Error::NotJoined(_)) => {
                boundary::keep(error.into());
                Ok(0)
            }
            joined => Ok(joined.map(|()| 1)?),
        }
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_leave(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let started = unsafe { boundary::borrow(node) }?;
        leave(&started.service, duration(timeout))?;
        Ok(0)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_leave_soon(node: *mut gv_node, timeout: c_int) -> c_int {
    run(|| {
        // SAFETY: the promises of the header.
        let started = unsafe { boundary::borrow(node) }?;
        let service = started.service.clone();
        service.node().check()?;
        let _blocked = SignalsBlocked::new();
        let leaving = thread::Builder::new().name("grapevine-leave".to_owned());
        leaving.spawn(move || leave(&service, duration(timeout))).map_err(Error::Thread)?;
        Ok(0)
    })
}

fn leave(service: &Service, timeout: Duration) -> Result<(), Error> {
    if service.stats().requests > 0 {
        // The answers of the program may still be on their way.
        service.drain(timeout.min(ANSWERING_TIME));
    } else {
        service.close();
    }
    service.node().leave(timeout.min(LEAVING_TIME))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn gv_close(node: *mut gv_node) {
    // SAFETY: the promises of the header.
    unsafe { boundary::free(node) };
}

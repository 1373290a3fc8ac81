//! Counters, health and metrics.

use std::ffi::{c_char, c_int};

use crate::boundary::run;
use crate::handles::borrow;
use crate::node::gv_node;
use crate::results::string;

#[unsafe(no_mangle)]
pub extern "C" fn gv_stats(node: *mut gv_node) -> *mut c_char {
    run(|| {
        string(
            &serde_json::to_string(&grapevine_embed::all_stats(&borrow(node)?.service))
                .unwrap_or_default(),
        )
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_health(node: *mut gv_node) -> *mut c_char {
    run(|| string(borrow(node)?.node().health().as_str()))
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_is_ready(node: *mut gv_node) -> c_int {
    run(|| Ok(borrow(node)?.node().health().is_ready().into()))
}

#[unsafe(no_mangle)]
pub extern "C" fn gv_metrics(node: *mut gv_node) -> *mut c_char {
    run(|| borrow(node).and_then(|it| string(&(it.node().metrics() + &it.service.metrics()))))
}

//! Received values: decoding and printing any bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| grapevine_testkit::hostile::values::check(bytes));

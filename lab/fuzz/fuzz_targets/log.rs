//! The reader of the log in a data directory: any values, and any damage.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    grapevine_testkit::hostile::log::check(input);
});

//! The files in a data directory: starting a node from them, saving, and starting again.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    grapevine_testkit::hostile::files::check(input);
});

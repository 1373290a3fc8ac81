//! The envelope of datagrams: arbitrary bytes, encrypted bytes, and altered datagrams.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| grapevine_testkit::hostile::envelope::check(input));

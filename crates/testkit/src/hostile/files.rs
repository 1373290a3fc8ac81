//! Starts a node from a data directory with any contents.
//!
//! The first byte of the input selects the host's wall clock. The three files follow without their
//! checksums, which are added here, and with `SEPARATOR` between them. An empty file is left out.

use grapevine::internals::{START_MS, ValueId, with_core};
use grapevine::sim::Sim;
use grapevine::{Builder, Error, SetOptions, SharedKeys};

use super::input::split;
use super::invariants;
use crate::nodes::{addr, at};
use crate::secs;

const DIRECTORY: &str = "data";
const NAMES: [&str; 3] = ["peers", "shared-keys", "shared-keys-recent"];
const SEPARATOR: &[u8] = b"\n--\n";
const YEAR_MS: i64 = 365 * 86_400_000;
/// How far the wall clock is off when the node starts.
const CLOCKS_MS: [i64; 4] = [0, YEAR_MS, -YEAR_MS, -(START_MS as i64)];

/// Panics unless the node either refuses the directory and leaves it alone, or runs and saves files
/// that it can restore. Returns the number of shared keys that it started with, if it started.
pub fn check(input: &[u8]) -> Option<usize> {
    let (clock, rest) = input.split_first()?;
    let clock_ms = CLOCKS_MS[usize::from(*clock) % CLOCKS_MS.len()];
    let sim = Sim::new(1);
    for (name, bytes) in NAMES.into_iter().zip(split(rest, SEPARATOR)) {
        if !bytes.is_empty() {
            let checksum = ValueId::of(bytes).hash.to_be_bytes();
            sim.engine().files(DIRECTORY).insert(name, [bytes, &checksum].concat());
        }
    }
    let before = sim.engine().files(DIRECTORY).clone();
    let node = match sim.start_with_clock(host(), clock_ms) {
        Ok(node) => node,
        Err(error) => {
            assert!(matches!(error, Error::DataDir { .. }), "{error}");
            assert_eq!(*sim.engine().files(DIRECTORY), before);
            return None;
        }
    };
    let shared = SharedKeys::new(&node).unwrap();
    let restored = shared.list("").len();
    sim.run_for(secs(2));
    // NTP corrects a clock that is behind.
    let corrected_ms = clock_ms.max(0);
    sim.engine().set_wall_clock(addr(0).into(), corrected_ms);
    node.wait_joined(secs(60)).unwrap();
    let was_written = shared.set("mode", "new").is_ok();
    sim.run_for(secs(2));
    with_core(&node, invariants::of_the_state);

    sim.cut_power(&node);
    let node = sim.start_with_clock(host(), corrected_ms).expect("it can read its own files");
    if was_written {
        let value = SharedKeys::new(&node).unwrap().get("mode").expect("the write was saved");
        assert_eq!(value.as_str(), Some("new"));
    }
    Some(restored)
}

/// The directory of a real node, after a full snapshot and after some more changes.
pub fn seeds() -> Vec<Vec<u8>> {
    let sim = Sim::new(1);
    let node = sim.start(host()).unwrap();
    let _peers = [at(1).name("web-1"), at(2)].map(|peer| sim.start(peer.seed(addr(0))).unwrap());
    let shared = SharedKeys::new(&node).unwrap();
    sim.run_for(secs(5));
    let save = || {
        sim.run_for(secs(2));
        sim.engine().files(DIRECTORY).clone()
    };
    shared.set("mode", "fast").unwrap();
    shared.set_with("brief", &1, SetOptions::new().ttl(secs(5))).unwrap();
    shared.delete("old").unwrap();
    let first = save();
    shared.set("mode", "slow").unwrap();
    let second = save();

    let without_checksum = |file: &[u8]| file[..file.len() - size_of::<u64>()].to_vec();
    let peers = without_checksum(&first["peers"]);
    let full = without_checksum(&first["shared-keys"]);
    // A table this small is always saved in full. With the earlier serial number, the later
    // snapshot serves as the recent changes.
    let mut recent = without_checksum(&second["shared-keys"]);
    let serial_end = b"GVDD\x01\x09grapevine".len() + size_of::<u64>();
    recent[..serial_end].copy_from_slice(&full[..serial_end]);
    let files = [peers, full, recent];
    let mut inputs = Vec::new();
    for clock in 0..CLOCKS_MS.len() as u8 {
        for count in [2, 3] {
            inputs.push([vec![clock], files[..count].join(SEPARATOR)].concat());
        }
    }
    inputs
}

fn host() -> Builder {
    at(0).data_dir(DIRECTORY)
}

//! Starts a node from a data directory with any contents.
//!
//! The first byte of the input selects the host's wall clock. Frames follow, each as its time and
//! its body, with `SEPARATOR` between them. The first is for `peers`, and the others are for
//! `shared-keys`. The rest of the format is added here.

use grapevine_cluster::internals::{START_MS, ValueId, with_core};
use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Builder, Error, SetOptions};

use super::input::split;
use super::invariants;
use crate::nodes::{addr, at};
use crate::secs;

pub(super) const DIRECTORY: &str = "data";
pub(super) const TABLE: &str = "shared-keys";
pub(super) const SEPARATOR: &[u8] = b"\n--\n";
/// The size of a file's header and commit marks.
const PREFIX_BYTES: usize = 63;
const YEAR_MS: i64 = 365 * 86_400_000;
/// How far the wall clock is off when the node starts.
const CLOCKS_MS: [i64; 4] = [0, YEAR_MS, -YEAR_MS, -(START_MS as i64)];

/// Panics unless the node either refuses the directory and leaves it alone, or runs and saves files
/// that it can restore. Returns the number of shared keys that it started with, if it started.
pub fn check(input: &[u8]) -> Option<usize> {
    let (clock, rest) = input.split_first()?;
    let clock_ms = CLOCKS_MS[usize::from(*clock) % CLOCKS_MS.len()];
    let sim = Sim::new(1);
    let frames: Vec<&[u8]> = split(rest, SEPARATOR).collect();
    let (peers, table) = frames.split_at_checked(1)?;
    sim.engine().files(DIRECTORY).extend([("peers", file_of(peers)), (TABLE, file_of(table))]);
    let before = sim.engine().files(DIRECTORY).clone();
    let node = match sim.start_with_clock(host(), clock_ms) {
        Ok(node) => node,
        Err(error) => {
            assert!(matches!(error, Error::DataDir { .. }), "{error}");
            assert_eq!(*sim.engine().files(DIRECTORY), before);
            return None;
        }
    };
    let shared = node.shared();
    let restored = shared.list("").unwrap().len();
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
        let value = node.shared().value("mode").unwrap().expect("the write was saved");
        assert_eq!(value.as_str(), Some("new"));
    }
    Some(restored)
}

/// The directory of a real node, after a snapshot and after some more changes.
pub fn seeds() -> Vec<Vec<u8>> {
    let sim = Sim::new(1);
    let _peers = [at(1).name("web-1"), at(2)].map(|peer| sim.start(peer.seed(addr(0))).unwrap());
    // The first save of each run is a snapshot.
    let run = |mode| {
        let node = sim.start(host()).unwrap();
        let shared = node.shared();
        sim.run_for(secs(5));
        shared.set("mode", mode).unwrap();
        shared.set_with("brief", 1, SetOptions::new().ttl(secs(60))).unwrap();
        shared.delete("old").unwrap();
        node.stop();
        sim.engine().files(DIRECTORY).clone()
    };
    let [_, first, second] = ["off", "fast", "slow"].map(run);

    // The later snapshot serves as an appended frame.
    let files = [&first["peers"], &first[TABLE], &second[TABLE]].map(|file| snapshot_in(file));
    let mut inputs = Vec::new();
    for clock in 0..CLOCKS_MS.len() as u8 {
        for count in [2, 3] {
            inputs.push([vec![clock], files[..count].join(SEPARATOR)].concat());
        }
    }
    inputs
}

pub(super) fn host() -> Builder {
    at(0).data_dir(DIRECTORY)
}

/// Encodes a file as FILES.md describes. Each part is a frame's time and body.
fn file_of(parts: &[&[u8]]) -> Vec<u8> {
    let size = PREFIX_BYTES + parts.iter().map(|part| part.len() + 16).sum::<usize>();
    let size = (size as u64).to_be_bytes();
    let mut file = [&b"GVDD\x01\x09grapevine"[..], &size].concat();
    let mut last = checksum(&file);
    file.extend([last, size, checksum(&size), size, checksum(&size)].concat());
    for &part in parts {
        let len = (part.len().saturating_sub(size_of::<u64>()) as u64).to_be_bytes();
        last = checksum(&[&last, &len, part].concat());
        file.extend([&len, part, &last].concat());
    }
    file
}

/// The time and the body of a file's first frame.
fn snapshot_in(file: &[u8]) -> &[u8] {
    let (len, rest) = file[PREFIX_BYTES..].split_first_chunk().unwrap();
    &rest[..size_of::<u64>() + u64::from_be_bytes(*len) as usize]
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    ValueId::of(bytes).hash.to_be_bytes()
}

//! Saves any values in a node's log, damages the log in any way, and starts the node again.
//!
//! The input consists of parts with `SEPARATOR` between them. The first is a list of edits, and the
//! others are the values. An edit is an offset of two bytes, a length, and that many bytes to put
//! there. A length of zero truncates the file instead.

use grapevine_cluster::sim::Sim;
use grapevine_cluster::{Error, Value};

use super::files::{DIRECTORY, SEPARATOR, TABLE, host};
use super::input::split;
use crate::secs;

/// Panics unless the node either has every confirmed value, or refuses a log with more than
/// a torn end and leaves it alone. Returns whether it started, if there was a log.
pub fn check(input: &[u8]) -> Option<bool> {
    let mut parts = split(input, SEPARATOR);
    let edits = parts.next()?;
    let values: Vec<Value> = parts.take(20).map(binary).collect();
    let sim = Sim::new(1);
    let node = sim.start(host()).unwrap();
    let shared = node.shared();
    for (key, value) in values.iter().enumerate() {
        shared.set(&key.to_string(), value).ok()?.wait_replicated(secs(1)).unwrap();
    }
    node.stop();

    let mut files = sim.engine().files(DIRECTORY).clone();
    let log = files.get_mut(TABLE)?;
    // The last checksum may end in zeros.
    let used = log.iter().rposition(|byte| *byte != 0)? + size_of::<u64>();
    let frames = log[..used.min(log.len())].to_vec();
    let size = log.len();
    edit(log, edits);
    let may_be_torn = log.starts_with(&frames) && log.len() >= size;
    *sim.engine().files(DIRECTORY) = files.clone();

    match sim.start(host()) {
        Ok(node) => {
            let shared = node.shared();
            assert_eq!(shared.list("").unwrap().len(), values.len());
            for (key, value) in values.into_iter().enumerate() {
                assert_eq!(shared.value(&key.to_string()).unwrap(), Some(value));
            }
            Some(true)
        }
        Err(error) => {
            assert!(matches!(error, Error::DataDir { .. }) && !may_be_torn, "{error}");
            assert_eq!(*sim.engine().files(DIRECTORY), files);
            Some(false)
        }
    }
}

/// An input with a torn end, and three with damage.
pub fn seeds() -> [Vec<u8>; 4] {
    let edits: [&[u8]; 4] = [b"\x02\0\x04torn", b"\x02\0\0", b"\0\x90\x03rot", b"\0\x90\0"];
    edits.map(|edits| [edits, b"one", b"two", b"three", b"four"].join(SEPARATOR))
}

/// A MessagePack `bin`, which holds the bytes as they are.
fn binary(bytes: &[u8]) -> Value {
    let longest_form = [&[0xc6], &(bytes.len() as u32).to_be_bytes()[..], bytes].concat();
    Value::encode(&Value::from_msgpack(longest_form)).unwrap()
}

fn edit(log: &mut Vec<u8>, mut edits: &[u8]) {
    while let [high, low, len, rest @ ..] = edits {
        let offset = usize::from(u16::from_be_bytes([*high, *low]));
        let (bytes, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        if *len == 0 {
            log.truncate(offset);
        } else {
            log.resize(log.len().max(offset + bytes.len()), 0);
            log[offset..][..bytes.len()].copy_from_slice(bytes);
        }
        edits = rest;
    }
}

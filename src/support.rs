//! Plumbing that this crate shares with `grapevine-service` and `grapevine-embed`.
//!
//! **This is not public API.** Any release may change it, which is why those crates depend on an
//! exact version of this one.

use std::io;
use std::net::Shutdown;

use socket2::SockRef;
use strum::VariantArray;

use crate::error::Error;
use crate::protocol::logging::Subject;
use crate::protocol::saving::IN_USE;

// Parsing and checking settings.
pub use crate::config::{at_most, check_host, resolve, with_port};
pub use crate::leftovers::{ends_with_comment, leftover, leftover_in_path};
pub use crate::seed_lookup::SeedLookup;
// Reading files, pipes and the output of commands.
#[cfg(feature = "encryption")]
pub use crate::text::{NotText, decode_lossy, decode_text};
// Keeping secrets out of errors and logs.
pub use crate::redact::{hide_keys, hide_value, is_key};
// Keeping users' text from acting on a terminal.
pub use crate::printable::{acts, printable};
// Distrusting other users of the host.
#[cfg(unix)]
pub use crate::runtime::ownership::find_planted;
// The file that a node locks in its data directory.
pub use crate::runtime::data_dir::LOCK as LOCK_FILE;
// Wiping keys.
#[cfg(feature = "encryption")]
pub use crate::keyring::secret::overwrite_the_stack;
// Changing a key file that a node follows.
#[cfg(feature = "encryption")]
pub use crate::node::KeyFileWatch;
// Leaving.
pub use crate::node::leaving::{DRAIN_TIME, Drain, log_lost_writes};
pub use crate::node::plaintext::Listener;
// The history of shared keys.
pub use crate::protocol::state::MAX_NOTE_BYTES;
pub use crate::shared::{KeyHistory, PastChange, PastKind};
// Listing shared keys without copying them.
pub use crate::shared::SharedSnapshot;
// The routes among the shared keys.
pub use crate::config::MAX_KEY_BYTES;
pub use crate::protocol::state::{ROUTES_PREFIX, is_route};
// Seeds that are this host.
pub use crate::runtime::host_addresses::is_address_of_host;
// Durations in JSON.
pub use crate::member::{milliseconds, milliseconds_if_any, whole_milliseconds};
// The Prometheus text format.
pub use crate::node::metrics::{Text, label};
// Threads and sockets are tracked per process, so that a forked child can be handled.
pub use crate::process::streams::reserve_standard_streams;
#[cfg(unix)]
pub use crate::process::take_inherited_sockets;
pub use crate::process::{SpawnHook, Unshared, has_lost_threads, set_spawn_hook, spawn};
// Pools shrink when their load falls.
pub use crate::idle_threads::IdleThreads;
// Lookups take turns with forks.
pub use crate::hostnames::look_up_host;
#[cfg(unix)]
pub use crate::hostnames::{after_fork_in_child, after_fork_in_parent, before_fork};
// Bounded event queues, and their file descriptors.
pub use crate::runtime::pollable::PollSignal;
pub use crate::runtime::subscription::{Published, Subscribers};
// The rules for values, which also apply to calls.
pub use crate::portable::{
    BYTES_KEY, ExactNumbers, HAS_RESERVED_KEY, INTEGER_TOO_LARGE, Origin, RESERVED_KEY,
    TOO_PRECISE, fits_float,
};
// Converting values as a stream.
pub use crate::config::MAX_VALUE_BYTES;
pub use crate::value::{Item, Items, Transcoded, read_items, value_of_json};

/// The log target of the decisions about where calls go.
pub const CALLS_LOG_TARGET: &str = Subject::Calls.target();

/// Returns the log targets of all subjects.
pub fn log_targets() -> Vec<&'static str> {
    Subject::VARIANTS.iter().map(|subject| subject.target()).collect()
}

/// Returns the wall clock, in milliseconds since the Unix epoch.
pub fn wall_clock() -> u64 {
    crate::sync::wall_clock()
}

/// Returns a random number that is hard to guess, but not suitable as an encryption key.
pub fn unpredictable() -> u64 {
    crate::sync::unpredictable()
}

/// Like `recv_timeout`, but without yielding the CPU before it sleeps.
///
/// # Errors
/// The same as `recv_timeout`.
#[cfg(not(all(test, shuttle)))]
pub fn receive<T>(
    from: &crossbeam_channel::Receiver<T>,
    timeout: std::time::Duration,
) -> Result<T, crossbeam_channel::RecvTimeoutError> {
    crate::sync::receive(from, timeout)
}

/// Returns whether a node runs in a simulation.
pub fn is_simulated(node: &crate::node::Node) -> bool {
    node.threads().is_none()
}

/// Returns how long a node remembers a peer that has failed or left.
pub fn grace(node: &crate::node::Node) -> std::time::Duration {
    node.with_core(|core, _| core.config().grace)
}

/// Returns a node's `limits.value_bytes`.
pub fn value_limit(node: &crate::node::Node) -> usize {
    node.with_core(|core, _| core.config().limits.value_bytes)
}

/// Returns the error for a value that was refused before it reached a node.
pub fn value_too_large(len: usize, limit: usize) -> Error {
    Error::ValueTooLarge { len, limit }
}

/// Returns whether a start has failed because another process holds an address or the directory.
pub fn is_in_use(error: &Error) -> bool {
    match error {
        Error::Bind { cause, .. } => cause.kind() == io::ErrorKind::AddrInUse,
        Error::DataDir { problem, .. } => problem == IN_USE,
        _ => false,
    }
}

/// Shuts a connection down in both directions, as far as they are still open.
pub fn hang_up<'a>(connection: impl Into<SockRef<'a>>) {
    let connection = connection.into();
    // On macOS, this fails and does nothing once the peer has closed its side.
    if connection.shutdown(Shutdown::Both).is_err() {
        let _ = connection.shutdown(Shutdown::Write);
    }
}

/// Ignores the error that macOS returns for setting an option on a closed connection. Its last data
/// can still be read, and it needs no timeouts, because it never blocks.
pub fn unless_closed(option_set: io::Result<()>) -> io::Result<()> {
    option_set.or_else(|error| {
        let is_closed =
            error.kind() == io::ErrorKind::InvalidInput && error.raw_os_error().is_some();
        if is_closed { Ok(()) } else { Err(error) }
    })
}

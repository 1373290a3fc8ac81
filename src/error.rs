//! The errors of the library.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::member::Peer;

/// An error of this library. Invalid datagrams are not errors: [`Stats`](crate::stats::Stats)
/// counts them.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// A setting is out of range, or contradicts another one. The node was not started.
    Config {
        /// The name of the setting in [`Config`](crate::config::Config).
        setting: &'static str,
        /// The reason, and the valid values.
        problem: String,
    },
    /// The socket could not be bound. The node was not started.
    Bind {
        /// The requested address.
        addr: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A key, a key id or a change of a keyring is invalid. The keyring is unchanged.
    Keyring(String),
    /// A key file cannot be read or written, or its content is invalid. The file is unchanged.
    KeyFile {
        /// The path of the file.
        path: PathBuf,
        /// The reason, and what to do. It never contains any part of the file.
        problem: String,
    },
    /// A thread could not be started. If [`Builder::start`](crate::node::builder::Builder::start) returns
    /// this, the node was not started.
    Thread(io::Error),
    /// A value cannot be encoded: its `Serialize` implementation failed, or it is nested too
    /// deeply. The map is unchanged.
    Encode(String),
    /// A value cannot be decoded as the requested type.
    Decode {
        /// The key, if it is known.
        key: Option<String>,
        /// The type that was requested.
        requested: &'static str,
        /// The type of the value, such as `a string`.
        found: &'static str,
        /// The first difference between the two.
        problem: String,
    },
    /// A key is longer than [`Limits::key_bytes`](crate::config::Limits::key_bytes). The map is
    /// unchanged.
    KeyTooLong {
        /// The length of the key in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// A key starts with a prefix that is reserved for this library. The map is unchanged.
    ReservedKey {
        /// The key.
        key: String,
        /// The reserved prefix.
        prefix: &'static str,
    },
    /// An encoded value is larger than [`Limits::value_bytes`](crate::config::Limits::value_bytes).
    /// The map is unchanged.
    ValueTooLarge {
        /// The encoded size of the value in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The map would exceed [`Limits::keys`](crate::config::Limits::keys) or
    /// [`Limits::map_bytes`](crate::config::Limits::map_bytes). The map is unchanged.
    MapFull {
        /// The number of keys in the map.
        keys: usize,
        /// The size of the map in bytes, counted as for the limit.
        bytes: usize,
    },
    /// [`Node::try_set`](crate::node::Node::try_set) was called while earlier changes wait to be
    /// passed on. The map is unchanged.
    Overloaded {
        /// The time after which another attempt may succeed.
        retry_after: Duration,
    },
    /// The node does not know this peer.
    UnknownPeer(Peer),
    /// [`Node::forget`](crate::node::Node::forget) was called for a member that is alive, or for
    /// the node itself.
    StillAlive(Peer),
    /// The node has left or was stopped. Its last state can still be read.
    Stopped,
    /// The node has stopped because this thread of it panicked. Unless your logger or transport
    /// caused it, this is a bug in this library.
    ThreadPanicked(&'static str),
    /// This process was forked after the node had started. The threads of the node run only in the
    /// original process. Calls that cannot return an error may block here. Fork before the first
    /// node starts.
    Forked,
    /// The node has left and stopped, but too few peers confirmed it within this time. Some peers
    /// may report the node as failed.
    TimedOut(Duration),
}

impl Error {
    /// Returns the name in lower case, for example `map_full`.
    pub fn code(&self) -> &'static str {
        match self {
            Error::Config { .. } => "config",
            Error::Bind { .. } => "bind",
            Error::Keyring(_) => "keyring",
            Error::KeyFile { .. } => "key_file",
            Error::Thread(_) => "thread",
            Error::Encode(_) => "encode",
            Error::Decode { .. } => "decode",
            Error::KeyTooLong { .. } => "key_too_long",
            Error::ReservedKey { .. } => "reserved_key",
            Error::ValueTooLarge { .. } => "value_too_large",
            Error::MapFull { .. } => "map_full",
            Error::Overloaded { .. } => "overloaded",
            Error::UnknownPeer(_) => "unknown_peer",
            Error::StillAlive(_) => "still_alive",
            Error::Stopped => "stopped",
            Error::ThreadPanicked(_) => "thread_panicked",
            Error::Forked => "forked",
            Error::TimedOut(_) => "timed_out",
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config { setting, problem } => {
                write!(f, "invalid setting `{setting}`: {problem}")
            }
            Error::Bind { addr, source } => match source.kind() {
                io::ErrorKind::AddrInUse => {
                    write!(
                        f,
                        "cannot bind {addr}: the address is in use; stop the other program or \
                         choose another port"
                    )
                }
                io::ErrorKind::AddrNotAvailable => {
                    write!(
                        f,
                        "cannot bind {addr}: this host does not have the address; bind one that it \
                         has, or 0.0.0.0 or [::] together with `advertise`"
                    )
                }
                _ => write!(f, "cannot bind {addr}: {source}"),
            },
            Error::Keyring(problem) => write!(f, "keyring: {problem}"),
            Error::KeyFile { path, problem } => write!(f, "key file {}: {problem}", path.display()),
            Error::Thread(source) => write!(f, "cannot start a thread: {source}"),
            Error::Encode(problem) => write!(f, "cannot encode the value: {problem}"),
            Error::Decode { key, requested, found, problem } => {
                f.write_str("cannot decode ")?;
                match key {
                    Some(key) => write!(f, "the value of the key {key:?}")?,
                    None => f.write_str("the value")?,
                }
                write!(f, " as {requested}, because it is {found}: {problem}")
            }
            Error::KeyTooLong { len, limit } => {
                write!(
                    f,
                    "the key has {len} bytes, but the limit is {limit}; shorten it, or raise \
                     `limits.key_bytes` on every node"
                )
            }
            Error::ReservedKey { key, prefix } => {
                write!(
                    f,
                    "cannot change the key {key:?}: the prefix {prefix:?} is reserved; choose \
                     another key"
                )
            }
            Error::ValueTooLarge { len, limit } => {
                write!(
                    f,
                    "the encoded value has {len} bytes, but the limit is {limit}; split it, or \
                     raise `limits.value_bytes` on every node"
                )
            }
            Error::MapFull { keys, bytes } => {
                write!(
                    f,
                    "the map is full ({keys} keys, {bytes} bytes); delete keys, or raise \
                     `limits.keys` or `limits.map_bytes` on every node"
                )
            }
            Error::Overloaded { retry_after } => {
                write!(
                    f,
                    "members write more than the cluster can pass on; write less, or try \
                     again in {retry_after:?}"
                )
            }
            Error::UnknownPeer(peer) => write!(f, "unknown peer {peer}"),
            Error::StillAlive(peer) => {
                write!(
                    f,
                    "cannot forget {peer}: it is alive; stop it and wait until it is reported as \
                     failed"
                )
            }
            Error::Stopped => f.write_str("the node has stopped"),
            Error::Forked => f.write_str(
                "the node runs in the process that this one was forked from; fork before the \
                 first node starts",
            ),
            Error::ThreadPanicked(name) => {
                write!(
                    f,
                    "the node has stopped because its thread `{name}` panicked; unless your logger \
                     or transport caused it, please report this bug"
                )
            }
            Error::TimedOut(after) => {
                write!(
                    f,
                    "the node has stopped, but too few peers confirmed within {after:?} that it \
                     leaves; some may report it as failed; use a longer timeout"
                )
            }
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Bind { source, .. } | Error::Thread(source) => Some(source),
            _ => None,
        }
    }
}

//! For bindings, which run nodes inside programs in other languages: forks, signals, the log, and
//! calls that must not block.

mod logger;
mod task;

#[cfg(unix)]
pub use crate::process::take_inherited_sockets;
pub use crate::process::{SpawnHook, has_lost_threads, set_spawn_hook};
pub use logger::{LogLine, take_log};
pub use task::Task;

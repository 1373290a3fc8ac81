//! Services on real sockets. Each guarantee and each limit has a test.
//!
//! Tests wait for conditions with generous timeouts, so they also pass on a busy machine.

#[macro_use]
extern crate grapevine_watchdog;

#[path = "../../../../tests/common/mod.rs"]
mod common;
mod harness;

mod absences;
mod absences_at_random;
mod fallbacks;
mod records;
mod retiring;
mod rooms;
mod addresses;
mod bad_lines;
mod bad_providers;
mod boundaries;
mod cache;
mod call_data;
mod calling;
mod choosing;
mod context;
mod discovery;
mod draining;
mod ending;
#[cfg(target_os = "linux")]
mod event_loops;
mod handlers;
mod inboxes;
mod joining;
mod key_changes;
mod keyed;
mod keyed_attacks;
// Other systems buffer too much for anything to pass.
#[cfg(target_os = "linux")]
mod large_calls;
mod limits;
mod measuring;
mod counting;
mod misdelivery;
mod moving;
mod moving_to_fallbacks;
mod nested_failures;
mod numbers;
mod outliers;
mod pattern_texts;
mod priors_to_all;
mod releases;
mod repeats;
mod reserved;
mod routing;
mod settings;
mod sharding;
mod stats;
mod stopping;
mod timeouts;
mod to_all;
mod withheld;
mod zones;

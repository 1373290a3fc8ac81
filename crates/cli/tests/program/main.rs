//! End-to-end tests for the `grapevine` CLI: its commands, the line protocol and signals.
#![cfg(unix)]

#[macro_use]
extern crate grapevine_watchdog;

mod backup_guide;
mod backups;
mod bad_lines;
mod bad_starts;
mod blanks;
mod checking;
mod commands;
mod data_dir;
mod deployment;
mod discovery;
mod editing;
mod ending;
mod events;
mod extremes;
mod filters;
mod flags_guide;
mod front_ends;
mod guesses;
mod harness;
mod hooks;
mod http;
#[cfg(target_os = "linux")]
mod idle;
mod joining;
mod json_failures;
mod keys;
mod later_versions;
mod many_agents;
mod old_agents;
mod operations;
mod outputs;
mod refusals;
mod releases;
mod requests;
mod reserved_key;
mod resuming;
mod saved_text;
mod seeds;
mod services;
mod settings;
mod shared;
#[cfg(target_os = "linux")]
mod sizes;
mod subscribers;
#[cfg(target_os = "linux")]
mod system;
mod topics;
mod trust;
mod typed_text;
mod values;
mod withheld;

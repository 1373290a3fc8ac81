//! The agent and the system around it: systemd, containers, groups, and SIGHUP.

mod container;
mod control_group;
mod hangup;
mod pods;
#[cfg(target_os = "linux")]
mod sandbox;
mod systemd;

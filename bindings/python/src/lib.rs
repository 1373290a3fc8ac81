//! The `grapevine._native` module, on which the package in `python` builds the public API.
//!
//! Nothing here waits for the network. Slow operations return a [`Source`] or a [`Task`] that
//! Python waits for itself, so signals, gevent and asyncio all work. Data uses the line protocol's
//! format, so that an attached agent looks the same.

#![cfg(unix)]
#![deny(unsafe_code)]

mod board;
mod calling;
mod collector;
mod convert;
// A symlink, because the source package leaves out files that are outside the crate.
#[allow(unsafe_code)]
mod guest;
mod member;
mod output;
mod owned;
mod source;
mod task;
mod walk;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use grapevine_embed::settings::Settings;
use log::LevelFilter;
use pyo3::prelude::*;

use board::{Bell, Board, Seat};
use convert::{Problem, Result, untagged};
use member::Member;
use source::{Kind, Source};
use task::{Completions, Descriptor, Task};
use walk::{Packed, Walk};

/// The names of all settings as keyword arguments, each with the form of its value.
#[pyfunction]
fn settings(py: Python<'_>) -> PyResult<Py<PyAny>> {
    let forms = Settings::all().map(|setting| (setting.name.replace('.', "_"), setting.form));
    collector::paused(py, || Ok(forms.collect::<BTreeMap<_, _>>()))
}

/// The timeout in milliseconds that a pattern sets, and whether it makes the call idempotent.
#[pyfunction]
fn directives(py: Python<'_>, pattern: &str) -> PyResult<Py<PyAny>> {
    let message = grapevine_service::message(pattern, None).map_err(Problem::from)?;
    let timeout = message.timeout().map(|timeout| timeout.as_secs_f64() * 1e3);
    collector::paused(py, || Ok((timeout, message.is_idempotent())))
}

/// The form in which an agent names a pattern, unless the pattern is invalid.
#[pyfunction]
fn canonical(pattern: &str) -> Option<String> {
    let parsed = guest::with_default_floats(|| pattern.parse::<grapevine_service::Pattern>());
    Some(parsed.ok()?.canonical().to_string())
}

/// Refuses blank text, which the line protocol would read as the catch-all.
#[pyfunction]
fn check_not_blank(pattern: &str) -> Result<()> {
    Ok(grapevine_service::Pattern::check_not_blank(pattern)
        .map_err(grapevine_cluster::Error::from)?)
}

/// `level` is a number from Python's `logging`.
#[pyfunction]
fn take_log(level: i64) -> Result<Source> {
    if grapevine_embed::host::has_lost_threads() {
        return Err(grapevine_cluster::Error::Forked.into());
    }
    guest::prepare();
    let level = match level {
        1..=5 => LevelFilter::Trace,
        ..=10 => LevelFilter::Debug,
        _ => LevelFilter::Info,
    };
    Ok(Source::new(Kind::Log(grapevine_embed::host::take_log(level).pollable()?)))
}

#[pyfunction]
fn default_control() -> Result<PathBuf> {
    grapevine_cli::find_control_socket().map_err(|problem| Problem::new("config", problem))
}

#[pyfunction]
fn check_control(path: PathBuf) -> std::io::Result<()> {
    grapevine_cli::check_control(&path)
}

/// Call this before opening a socket.
#[pyfunction]
fn reserve_standard_streams() {
    grapevine_embed::host::reserve_standard_streams();
}

/// Like `time.time`, which a test may have replaced. Deadlines are shared with other processes.
#[pyfunction]
fn real_time() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// Runs the `grapevine` CLI.
#[pyfunction]
fn main(py: Python<'_>, words: Vec<OsString>) -> u8 {
    reserve_standard_streams();
    py.detach(|| grapevine_cli::main(words))
}

#[pymodule]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use super::{
        Bell, Board, Completions, Descriptor, Member, Packed, Seat, Source, Task, Walk, canonical,
        check_control, check_not_blank, default_control, directives, main, real_time,
        reserve_standard_streams, settings, take_log, untagged,
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::collector::prepare(module.py())
    }
}

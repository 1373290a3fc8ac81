//! Checks the values of options.

use std::path::PathBuf;

use clap::Arg;
use clap::builder::{OsStringValueParser, Resettable, TypedValueParser};
use grapevine_cluster::settings;
use log::LevelFilter;

/// Checks a path like the library's settings, but also accepts one that isn't UTF-8.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new()
        .try_map(|path| settings::path(&path.to_string_lossy()).map(|_| PathBuf::from(path)))
}

/// Drops the carriage returns of Windows lines, which the shell would take as part of a word.
pub fn unix_lines(command: &str) -> String {
    command.replace("\r\n", "\n").trim_end_matches('\r').to_owned()
}

pub fn not_blank(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("it is blank; give a command, or leave the setting out");
    }
    Ok(unix_lines(text))
}

/// Checks what `env_logger` would ignore, or mistake for a target.
pub fn log_filter(text: &str) -> Result<String, String> {
    let subjects = grapevine_cluster::support::log_targets();
    for directive in text.split(',').map(str::trim) {
        let (target, level) = directive.split_once('=').unwrap_or(("grapevine", directive));
        if level.parse::<LevelFilter>().is_err() {
            return Err("the levels are off, error, warn, info, debug and trace".to_owned());
        }
        let is_crate = ["grapevine", "grapevine_cli", "grapevine_service"].contains(&target);
        if !is_crate && !subjects.contains(&target) {
            return Err(format!("the subjects are {}", subjects.join(", ")));
        }
    }
    Ok(text.to_owned())
}

/// Refuses a glob. A `*` elsewhere may be part of a key, as in `dns/*.example.org`.
pub fn prefix(text: &str) -> Result<String, String> {
    if !text.split('/').any(|part| part.ends_with('*')) {
        return Ok(text.to_owned());
    }
    let start = text.split('*').next().unwrap_or_default();
    Err(format!("wildcards aren't supported; use the prefix '{}'", start.escape_debug()))
}

/// Refuses an empty command, which would always succeed.
pub fn shell_command(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("the command is empty; check for an unset shell variable");
    }
    Ok(unix_lines(text))
}

/// Refuses an empty key, which usually comes from a mistake in a script.
pub fn key(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("the key is empty; check for an unset shell variable");
    }
    Ok(text.to_owned())
}

/// Treats an empty environment variable as unset, because that is how Docker Compose passes
/// variables that have no value.
pub fn without_empty_variable(arg: Arg) -> Arg {
    let value = arg.get_env().and_then(std::env::var_os);
    let is_empty = value.is_some_and(|value| settings::is_empty_variable(&value));
    if is_empty { arg.env(Resettable::Reset) } else { arg }
}

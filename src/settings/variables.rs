//! The environment variables of the settings, and those that were probably meant to be one.

use std::env::{self, VarError};
use std::ffi::OsStr;

use super::Setting;
use crate::error::Error;

/// What the names of our environment variables start with.
pub const PREFIX: &str = "GRAPEVINE_";

/// Our variables that aren't settings of the libraries: the agent's options, what it tells its
/// commands, and what the outage tests read. Any program may inherit them, so they are never taken
/// for a misspelled setting.
const OF_THE_AGENT: &[&str] = &[
    "CALL",
    "CONFIG",
    "CONTROL",
    "CONTROL_GROUP",
    "DEFAULT_KEY_FILE",
    "EVENT",
    "EVENT_PEER",
    "EVENT_PEER_NAME",
    "HTTP",
    "HTTP_TOKEN_FILE",
    "JSON",
    "LEAVE_TIMEOUT",
    "LOG",
    "LOG_SHARED_WRITES",
    "NODE_PACKAGE",
    "ON_EVENT",
    "PATTERN",
    "SEED_COMMAND",
    "SERVE",
    "SERVE_JOBS",
    "SERVE_TIMEOUT",
];

/// Reads a setting's environment variable.
pub fn read_variable(setting: &'static str) -> Result<Option<String>, Error> {
    let variable = variable_of(setting);
    match env::var(&variable) {
        Ok(text) => Ok(Some(text)),
        Err(VarError::NotPresent) => Ok(None),
        Err(_) => Err(Error::Config { setting, problem: format!("{variable} is not UTF-8") }),
    }
}

/// Whether a variable has nothing but white space. A file with CRLF leaves that after `NAME=`.
pub fn is_empty_variable(value: &OsStr) -> bool {
    value.to_string_lossy().trim().is_empty()
}

/// Whether a variable has more than a line end. Even the space that `"$A $B"` leaves shows that a
/// value was meant, so it is a reason to refuse a start without one.
pub fn has_content(value: &OsStr) -> bool {
    value.to_string_lossy().contains(|sign| !matches!(sign, '\r' | '\n'))
}

/// Checks the variables that aren't among a builder's `known` settings. It refuses misspelled ones,
/// and those that would leave a node without the seeds or the keys that they ask for.
pub fn check_other_variables<'a>(known: impl Iterator<Item = &'a Setting>) -> Result<(), Error> {
    let known: Vec<&'static str> = known.map(|setting| setting.name).collect();
    for (variable, value) in env::vars_os() {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        let setting = match name {
            "CONFIG" => "config",
            "SEED_COMMAND" if has_content(&value) => "seed_command",
            _ => {
                check_spelling(name, &value, &known)
                    .map_err(|mistake| Error::config(mistake.setting, mistake.problem))?;
                continue;
            }
        };
        let problem = format!("only the agent reads {variable}; unset it, and use other variables");
        return Err(Error::Config { setting, problem });
    }
    Ok(())
}

/// An unknown variable that was probably meant to change a setting.
#[derive(Debug)]
pub struct Misspelling<'a> {
    pub setting: &'a str,
    pub problem: String,
}

/// Refuses an unknown variable that seems to ask for encryption, or that resembles the variable of
/// a `known` setting. `name` lacks the prefix.
pub fn check_spelling<'a>(
    name: &str,
    value: &OsStr,
    known: &[&'a str],
) -> Result<(), Misspelling<'a>> {
    if known.iter().any(|setting| suffix_of(setting) == name) || has_other_use(name) {
        return Ok(());
    }
    let asks_for_encryption = suggests_encryption(name);
    // An empty variable counts as unset.
    if !has_content(value) && !asks_for_encryption {
        return Ok(());
    }
    let mut similar = known.to_vec();
    if asks_for_encryption {
        // This setting counts the keys in a map.
        similar.retain(|it| suffix_of(it) == "LIMITS_KEYS" && has_typo(name, "LIMITS_KEYS"));
        if similar.is_empty() {
            let problem = format!(
                "unknown variable {PREFIX}{name}; unset it, and use {PREFIX}KEY_FILE for encryption"
            );
            return Err(Misspelling { setting: "key_file", problem });
        }
    }
    similar.retain(|setting| resembles(name, &suffix_of(setting)));
    if name == "PEERS" && !similar.is_empty() {
        // Other products use this word for seeds.
        similar = known.iter().copied().filter(|setting| suffix_of(setting) == "SEED").collect();
    }
    let Some(&setting) = similar.first() else { return Ok(()) };
    let suggestions: Vec<String> = similar.into_iter().map(variable_of).collect();
    let problem = format!(
        "unknown variable {PREFIX}{name}; did you mean {}? Rename it, or unset it",
        suggestions.join(" or ")
    );
    Err(Misspelling { setting, problem })
}

/// Whether nothing reads a variable that isn't `known`, although it has a value. `name` lacks the
/// prefix.
pub fn is_unused(name: &str, value: &OsStr, known: &[&str]) -> bool {
    let is_ours = known.iter().any(|setting| suffix_of(setting) == name)
        || OF_THE_AGENT.contains(&name)
        || name.starts_with("TEST_");
    // Kubernetes sets `NAME_PORT` to a URL.
    let is_own_port = name
        .strip_suffix("PORT")
        .is_some_and(|rest| !rest.ends_with("SERVICE_") && !rest.contains("PORT_"))
        && value.to_string_lossy().trim().parse::<u16>().is_ok();
    let has_other_use = is_ours || (is_from_kubernetes(name) && !is_own_port);
    !has_other_use && has_content(value)
}

pub(super) fn variable_of(setting: &str) -> String {
    format!("{PREFIX}{}", suffix_of(setting))
}

fn suffix_of(setting: &str) -> String {
    setting.replace('.', "_").to_ascii_uppercase()
}

/// Whether a variable belongs to the agent, to our tests or to Kubernetes.
fn has_other_use(name: &str) -> bool {
    let name = name.to_uppercase();
    is_from_kubernetes(&name) || name.starts_with("TEST_") || OF_THE_AGENT.contains(&&*name)
}

/// For a service named `grapevine-tls`, Kubernetes sets `GRAPEVINE_TLS_SERVICE_HOST`,
/// `GRAPEVINE_TLS_PORT`, `GRAPEVINE_TLS_PORT_443_TCP_ADDR` and so on.
fn is_from_kubernetes(name: &str) -> bool {
    name.ends_with("SERVICE_HOST") || name.split('_').any(|word| word == "PORT")
}

fn suggests_encryption(name: &str) -> bool {
    const HINTS: [&str; 8] = ["KEY", "CRYPT", "SECRET", "SECUR", "PSK", "TLS", "SSL", "PASS"];
    let name = name.to_uppercase();
    HINTS.iter().any(|hint| name.contains(hint)) || resembles(&name, "KEY_FILE")
}

/// Returns whether `name` is `known` with a typo, without its first words, or with `_FILE` added.
fn resembles(name: &str, known: &str) -> bool {
    has_typo(name, known)
        || known.ends_with(&format!("_{name}"))
        || name.strip_suffix("_FILE") == Some(known)
}

fn has_typo(name: &str, known: &str) -> bool {
    let typos = if known.len() < 8 { 1 } else { 2 };
    strsim::osa_distance(name, known) <= typos
}

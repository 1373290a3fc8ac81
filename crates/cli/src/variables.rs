//! Finds environment variables that were probably meant to be settings.

use clap::CommandFactory;

use crate::args::Args;
use crate::failure::Failure;

const PREFIX: &str = "GRAPEVINE_";
/// Other variables count as unset if they are empty, but these could leave the agent open.
const FOR_SECURITY: [&str; 4] = ["CONFIG", "KEY_FILE", "PIN", "HTTP_TOKEN_FILE"];

/// Refuses empty security settings and unknown variables that seem to ask for encryption, and warns
/// about those that resemble another setting.
///
/// Other unknown variables are fine. Kubernetes, for example, sets `GRAPEVINE_PORT` and
/// `GRAPEVINE_SERVICE_HOST` if there is a service named `grapevine`.
pub fn check() -> Result<(), Failure> {
    let known = known_names();
    for (variable, value) in std::env::vars_os() {
        let Some(name) = variable.to_str().and_then(|name| name.strip_prefix(PREFIX)) else {
            continue;
        };
        if value.is_empty() && FOR_SECURITY.contains(&name) {
            return Err(Failure::Usage(format!(
                "{PREFIX}{name} is empty; give it a value, or unset it to run without it"
            )));
        }
        // An agent sets `GRAPEVINE_EVENT` for its commands, which may start another agent.
        let is_known = name == "EVENT" || known.iter().any(|known| known == name);
        if is_known {
            continue;
        }
        if suggests_encryption(name) {
            return Err(Failure::Usage(format!(
                "unknown variable {PREFIX}{name}; unset it, and use {PREFIX}KEY_FILE for encryption"
            )));
        }
        let similar = known.iter().filter(|known| resembles(name, known));
        let suggestions: Vec<String> = similar.map(|known| format!("{PREFIX}{known}")).collect();
        if !suggestions.is_empty() && !value.is_empty() {
            log::warn!(
                "ignoring the unknown variable {PREFIX}{name}; did you mean {}?",
                suggestions.join(" or ")
            );
        }
    }
    Ok(())
}

fn suggests_encryption(name: &str) -> bool {
    const HINTS: [&str; 8] = ["KEY", "CRYPT", "SECRET", "SECUR", "PSK", "TLS", "SSL", "PASS"];
    let name = name.to_uppercase();
    // Kubernetes derives variables from the names of services and ports, such as `grapevine-tls`.
    let is_foreign = name.starts_with("TEST_")
        || name.ends_with("SERVICE_HOST")
        || name.split('_').any(|word| word == "PORT");
    !is_foreign && (HINTS.iter().any(|hint| name.contains(hint)) || resembles(&name, "KEY_FILE"))
}

/// The names of the agent's variables, without the prefix.
fn known_names() -> Vec<String> {
    let command = Args::command();
    let options = command.find_subcommand("agent").into_iter().flat_map(|it| it.get_arguments());
    let names = options.filter_map(|option| option.get_env()?.to_str()?.strip_prefix(PREFIX));
    names.map(str::to_owned).collect()
}

/// Returns whether `name` is `known` with a typo, without its first words, or with `_FILE` added.
fn resembles(name: &str, known: &str) -> bool {
    let typos = if known.len() < 8 { 1 } else { 2 };
    strsim::osa_distance(name, known) <= typos
        || known.ends_with(&format!("_{name}"))
        || name.strip_suffix("_FILE") == Some(known)
}

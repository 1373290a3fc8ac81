//! Finds environment variables that were probably meant to be settings.

use clap::CommandFactory;
use grapevine_cluster::settings::{PREFIX, misnamed_key_variable, suggests_encryption};

use crate::args::Args;
use crate::failure::Failure;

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
        if suggests_encryption(name) || resembles(&name.to_uppercase(), "KEY_FILE") {
            return Err(Failure::Usage(misnamed_key_variable(name)));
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

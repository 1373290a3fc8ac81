//! Finds environment variables that were probably meant to be settings.

use grapevine_cluster::settings::{PREFIX, check_spelling, is_empty_variable, is_unused};

use crate::args::AgentArgs;
use crate::failure::Failure;
use crate::plain::printable;

/// Other variables count as unset if they are empty, but these could leave the agent open.
const FOR_SECURITY: [&str; 5] =
    ["CONFIG", "KEY_FILE", "DEFAULT_KEY_FILE", "PIN", "HTTP_TOKEN_FILE"];

/// Refuses empty security settings and misspelled variables, and warns of the other unknown ones.
pub fn check() -> Result<(), Failure> {
    let known = known_names();
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    let mut unused = Vec::new();
    for (variable, value) in std::env::vars_os() {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        if is_empty_variable(&value) && FOR_SECURITY.contains(&name) {
            return Err(Failure::Usage(format!(
                "{PREFIX}{name} is empty; give it a value, or unset it to run without it"
            )));
        }
        check_spelling(name, &value, &known).map_err(|mistake| Failure::Usage(mistake.problem))?;
        if is_unused(name, &value, &known) {
            unused.push(printable(&variable));
        }
    }
    if !unused.is_empty() {
        unused.sort();
        log::warn!(
            "ignoring unknown variables: {}; `grapevine agent --help` lists the right names",
            unused.join(", ")
        );
    }
    Ok(())
}

/// The names of the agent's variables, without the prefix.
fn known_names() -> Vec<String> {
    let command = AgentArgs::definition();
    let options = command.get_arguments();
    let names = options.filter_map(|option| option.get_env()?.to_str()?.strip_prefix(PREFIX));
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use grapevine_cluster::settings::NODE;
    use grapevine_embed::settings::Settings;

    use super::*;

    /// An agent's commands inherit its environment, and may start a node or a service.
    #[test]
    fn libraries_accept_every_variable_of_the_agent() {
        let of_node: Vec<&str> = NODE.iter().map(|field| field.setting.name).collect();
        let of_service: Vec<&str> = Settings::all().map(|setting| setting.name).collect();
        for name in known_names() {
            check_spelling(&name, "1".as_ref(), &of_node).unwrap();
            check_spelling(&name, "1".as_ref(), &of_service).unwrap();
        }
    }
}

//! Finds environment variables that were probably meant to be settings.

use clap::CommandFactory;
use grapevine_cluster::settings::{PREFIX, check_spelling};

use crate::args::Args;
use crate::failure::Failure;

/// Other variables count as unset if they are empty, but these could leave the agent open.
const FOR_SECURITY: [&str; 4] = ["CONFIG", "KEY_FILE", "PIN", "HTTP_TOKEN_FILE"];

/// Refuses empty security settings, and checks the spelling of unknown variables.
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
        if name != "EVENT" {
            check_spelling(name, &value, &known).map_err(Failure::Usage)?;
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

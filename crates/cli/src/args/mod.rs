//! The command line: every command and option, with its description and default.
//!
//! clap only defines arguments for the command that runs, because defining them all would take most
//! of a short command's time. A doc comment on a group of arguments would then replace the
//! command's description, which is why the groups have ordinary comments.

mod parsers;
mod common;
mod agent;
mod keyring;
mod shared;
mod commands;

use std::borrow::Cow;
use std::ffi::OsString;
use std::sync::OnceLock;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};

use crate::help;
pub use agent::AgentArgs;
pub use commands::{ActArgs, AnnounceArgs, CallArgs, Command, FilterArgs, MembersArgs};
pub use common::{ClientArgs, ControlArgs, GetArgs, ValueArgs, WatchArgs};
pub use keyring::{KeyringArgs, KeyringCommand, StepArgs};
pub use parsers::key;
pub use shared::{DecisionArgs, SharedCommand, SharedWriteArgs, WithheldArgs, WithheldCommand};

/// Cluster membership, failure detection and shared state over UDP gossip, with service calls on
/// top.
///
/// `grapevine agent` runs a node. The other commands talk to the agent on this machine, or to the
/// one that you select with --control PATH. `grapevine COMMAND --help` explains a command.
#[derive(Debug, Parser)]
#[command(name = "grapevine", version, propagate_version = true, max_term_width = 110)]
#[command(
    after_help = "Exit status: 0 for success, 1 for a failure, 2 for a usage error, 3 if the \
                  condition of a shared write does not hold. Logs go to \
                  standard error; set RUST_LOG=debug for more detail."
)]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
    /// Whether the command has `--json`.
    #[arg(skip)]
    pub json: bool,
    /// Whether the command talks to an agent, and wasn't given its control socket.
    #[arg(skip)]
    pub uses_default_agent: bool,
}

/// The command-line arguments. Under Python, these differ from the process's own arguments.
static WORDS: OnceLock<Vec<OsString>> = OnceLock::new();

impl Args {
    pub fn words() -> Vec<OsString> {
        WORDS.get().cloned().unwrap_or_default()
    }

    /// All commands. Their arguments are defined when they are built.
    pub fn definition() -> clap::Command {
        help::group_commands(Args::command().mut_subcommands(|command| {
            if command.get_name() == "agent" { command.defer(AgentArgs::define) } else { command }
        }))
    }

    /// Parses the command line and the environment. Exits with status 2 if they are invalid.
    pub fn of_process(words: Vec<OsString>) -> Args {
        let mut command = Args::definition();
        WORDS.get_or_init(|| move_options_after_command(&command, words));
        let matches = command.try_get_matches_from_mut(Args::words());
        let args = matches.and_then(|matches| {
            let json = has_json(&matches);
            let uses_default_agent = uses_default_agent(&command, &matches);
            Ok(Args { json, uses_default_agent, ..Args::from_arg_matches(&matches)? })
        });
        args.unwrap_or_else(|error| exit_with(&error.format(&mut command)))
    }
}

fn has_json(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, subcommand)) => has_json(subcommand),
        None => matches!(matches.try_get_one("json"), Ok(Some(&true))),
    }
}

fn uses_default_agent(command: &clap::Command, matches: &ArgMatches) -> bool {
    let is_client = command.get_name() != "agent"
        && command.get_arguments().any(|option| option.get_id() == "control");
    if is_client && matches.contains_id("control") {
        return false;
    }
    match matches.subcommand() {
        Some((name, matches)) => {
            command.find_subcommand(name).is_some_and(|it| uses_default_agent(it, matches))
        }
        None => is_client,
    }
}

/// Lets `--control` and `--json` come before the command. They can't be global options, because
/// they mean something else to `agent`, which also reads them from its configuration file.
fn move_options_after_command(top: &clap::Command, words: Vec<OsString>) -> Vec<OsString> {
    let mut command = Cow::Borrowed(top);
    let mut rest = words.into_iter().peekable();
    let mut words = Vec::from_iter(rest.next());
    let mut control = Vec::new();
    let mut json = None;
    while command.has_subcommands()
        && let Some(word) = rest.peek()
    {
        if word == "--control" {
            control.extend(rest.by_ref().take(2));
        } else if word.as_encoded_bytes().starts_with(b"--control=") {
            control.extend(rest.next());
        } else if word == "--json" {
            json = rest.next();
        } else if let Some(subcommand) = command.find_subcommand(word) {
            let mut subcommand = subcommand.clone();
            // Until it is built, a command shows neither its options nor optional subcommands.
            if !subcommand.has_subcommands() {
                subcommand.build();
            }
            command = Cow::Owned(subcommand);
            words.extend(rest.next());
        } else {
            break;
        }
    }
    // An alias that includes the socket should also work for commands that need no agent.
    if command.get_arguments().any(|option| option.get_id() == "control") {
        words.extend(control);
    }
    words.extend(json.into_iter().chain(rest));
    words
}

/// Prints a usage error without any encryption key that it quotes, and exits.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let hidden = grapevine_cluster::support::hide_keys(&text);
    if hidden == text {
        error.exit();
    }
    clap::Error::raw(error.kind(), hidden.trim_start_matches("error: ")).exit()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(deferred: &clap::Command, built: &clap::Command) {
        for command in deferred.get_subcommands() {
            let built = built.find_subcommand(command.get_name()).unwrap();
            assert_eq!(command.get_about(), built.get_about(), "a doc comment has replaced it");
            check(command, built);
        }
    }

    #[test]
    fn arguments_leave_the_description_of_their_command_alone() {
        let mut built = Args::definition();
        built.build();
        check(&Args::definition(), &built);
    }
}

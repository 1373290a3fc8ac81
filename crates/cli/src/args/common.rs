//! The arguments that several kinds of commands share.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, ValueHint};
use grapevine_cluster::settings::duration;

use super::parsers::{path, prefix, shell_command, without_empty_variable};

// Selects an agent.
#[derive(Debug, Group)]
#[command(mut_args = without_empty_variable)]
pub struct ControlArgs {
    /// The agent's control socket [default: your agent on the port implied by GRAPEVINE_BIND or
    /// GRAPEVINE_LISTEN; without those, your agent on port 9000, or else the system service].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    #[arg(value_parser = path())]
    pub control: Option<PathBuf>,
}

// Options for every command that talks to an agent.
#[derive(Debug, Group)]
pub struct ClientArgs {
    #[command(flatten)]
    pub agent: ControlArgs,
    /// Print the reply as JSON, as in the line protocol.
    #[arg(long)]
    pub json: bool,
}

// The arguments that `watch` and `shared watch` share.
#[derive(Debug, Group)]
pub struct WatchArgs {
    /// Watch only the keys that start with this prefix, such as service/web/. Without the trailing
    /// slash, it would also match service/webhooks.
    #[arg(value_parser = prefix, default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// A shell command to run once the agent has joined, and again after each change. It receives
    /// all matching entries on standard input, as a JSON array of objects with key and value, plus
    /// name and peer (or writer, written_ms and version for shared keys). Runs never overlap, and a failed
    /// run is retried.
    #[arg(long, value_name = "COMMAND", conflicts_with = "json", value_parser = shell_command)]
    pub exec: Option<String>,
    /// How long the --exec command may run before it is killed and counted as failed, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "30s", requires = "exec")]
    pub exec_timeout: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
}

// The value that a command stores or sends.
#[derive(Debug, Group)]
pub struct ValueArgs {
    /// The value, parsed as JSON if possible and taken as a string otherwise. Text like 1.10 or
    /// 1234e56 stays a string. Use - to read standard input.
    #[arg(allow_hyphen_values = true)]
    pub value: String,
    /// Take the value exactly as it is: as a string if it is UTF-8, and otherwise as bytes. To
    /// store a file, write `--raw - < FILE`.
    #[arg(long)]
    pub raw: bool,
}

// Options for the commands that print one value.
#[derive(Debug, Group)]
pub struct GetArgs {
    /// Print a string or bytes exactly, without escapes or an added newline.
    #[arg(long, conflicts_with = "json")]
    pub raw: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

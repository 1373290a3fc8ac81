//! The commands under `grapevine shared`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand, ValueHint};
use grapevine_cluster::settings::duration;

use super::common::{ClientArgs, ControlArgs, GetArgs, ValueArgs, WatchArgs};
use super::parsers::{key, prefix};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum SharedCommand {
    /// Set a shared key, and wait until the value would survive an agent crash.
    Set {
        #[arg(value_parser = key)]
        key: String,
        #[command(flatten)]
        value: ValueArgs,
        /// Expire the key after this long, such as 10s or 500ms; 0s removes it immediately
        /// [default: never].
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        /// Write only if the key has this version, as `shared get --json` prints it, and otherwise
        /// exit with status 3. This is exact through one agent, but not a lock across members.
        #[arg(long, value_name = "VERSION")]
        if_version: Option<String>,
        /// Write only if the key doesn't exist, and otherwise exit with status 3. This isn't a lock
        /// across members either.
        #[arg(long, conflicts_with = "if_version")]
        if_absent: bool,
        #[command(flatten)]
        args: SharedWriteArgs,
    },
    /// Print the value of a shared key; --json adds its version.
    Get {
        #[arg(value_parser = key)]
        key: String,
        #[command(flatten)]
        args: GetArgs,
    },
    /// Delete a shared key, and wait until the deletion would survive an agent crash.
    Delete {
        #[arg(value_parser = key)]
        key: String,
        /// Delete only if the key has this version, as `shared get --json` prints it, and otherwise
        /// exit with status 3. This is exact through one agent, but not a lock across members.
        #[arg(long, value_name = "VERSION")]
        if_version: Option<String>,
        #[command(flatten)]
        args: SharedWriteArgs,
    },
    /// List the changes to a shared key that the agent has seen, and who made them.
    History {
        #[arg(value_parser = key)]
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List this member's writes that were replaced by a writer that hadn't seen them.
    ///
    /// Each agent only knows its own losses, so after a partition, ask every agent that was used
    /// for writing.
    Lost {
        /// List only the writes to keys that start with this prefix.
        #[arg(value_parser = prefix)]
        prefix: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print a backup of the shared keys, which `shared import` can restore.
    ///
    /// Without a prefix, it also has the records of patterns, but no retirements or drains.
    ///
    /// This fails if the agent knows of peers and can reach none, because its copy may be stale.
    Export {
        /// Export only the keys that start with this prefix.
        #[arg(value_parser = prefix)]
        prefix: Option<String>,
        /// Make a backup even if the agent is cut off, or is the last member left.
        #[arg(long)]
        allow_stale: bool,
        #[command(flatten)]
        agent: ControlArgs,
    },
    /// Restore shared keys from the output of `shared export`, and wait like `shared set`.
    ///
    /// The keys in the file are overwritten, and all other keys stay as they are. If anything is
    /// wrong with the file, nothing is written.
    Import {
        /// The file, or - for standard input.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        args: SharedWriteArgs,
    },
    /// List the shared keys with their values, and who wrote them when.
    List {
        /// List only the keys that start with this prefix.
        #[arg(value_parser = prefix)]
        prefix: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the shared keys, followed by every change to them.
    ///
    /// If the agent restarts, the command waits for it, and reports what has changed in the
    /// meantime. With --exec, it runs a command instead of printing.
    Watch(WatchArgs),
    /// List, keep or drop the saved keys that this agent is withholding.
    ///
    /// After a long absence, an agent withholds the keys in its data directory that the cluster
    /// lacks, because they may have been deleted too long ago to remember.
    Withheld(WithheldArgs),
}

#[derive(Debug, Group)]
#[command(args_conflicts_with_subcommands = true)]
pub struct WithheldArgs {
    #[command(subcommand)]
    pub decision: Option<WithheldCommand>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum WithheldCommand {
    /// Give withheld keys to the whole cluster, even if someone had deleted them.
    Keep(DecisionArgs),
    /// Discard withheld keys for good. To save them first, run `shared withheld --json > FILE`.
    Drop(DecisionArgs),
}

// The withheld keys that a decision is about.
#[derive(Debug, Group)]
pub struct DecisionArgs {
    /// The keys, as `shared withheld` lists them.
    #[arg(value_name = "KEY", required_unless_present = "all", value_parser = key)]
    pub keys: Vec<String>,
    /// Decide about every withheld key.
    #[arg(long, conflicts_with = "keys")]
    pub all: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

// Options for the commands that change a shared key.
#[derive(Debug, Group)]
pub struct SharedWriteArgs {
    /// Say why you are making this change. The note starts with your user name, is up to 128 bytes
    /// long in all, and appears in `shared history`.
    #[arg(long, value_name = "TEXT")]
    pub note: Option<String>,
    /// Don't wait for a copy on another member, or for the agent's disk.
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait for the agent, its join and a copy on another member, up to 1h. An agent
    /// that hangs gets one more second to reply.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "10s")]
    pub timeout: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
}

//! The commands under `grapevine keyring`.

use std::path::PathBuf;

use clap::{Args as Group, Subcommand, ValueHint};

use super::common::ClientArgs;

// Options for a key rotation step.
#[derive(Debug, Group)]
pub struct StepArgs {
    /// Apply the change even if it would cut off live members.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Group)]
#[command(args_conflicts_with_subcommands = true)]
pub struct KeyringArgs {
    #[command(subcommand)]
    pub change: Option<KeyringCommand>,
    /// List the keys without waiting for the agent to join. The counts may be incomplete.
    #[arg(long)]
    pub partial: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum KeyringCommand {
    /// Add the keys from a key file, and start using them for decryption. An agent that had no keys
    /// continues to send and accept unencrypted datagrams.
    Add {
        /// A key file, as written by `keygen --output`, or - for standard input.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Start encrypting with this key. Every member must already have it.
    Use {
        /// The key ID, as listed by `grapevine keyring`.
        #[arg(value_name = "KEY_ID")]
        id: String,
        #[command(flatten)]
        args: StepArgs,
    },
    /// Remove a key that no member encrypts with anymore.
    Remove {
        /// The key ID, as listed by `grapevine keyring`.
        #[arg(value_name = "KEY_ID")]
        id: String,
        #[command(flatten)]
        args: StepArgs,
    },
    /// Set the encryption step: accept (send unencrypted, accept both), send (send encrypted,
    /// accept both) or require (send and accept only encrypted).
    Encryption {
        #[arg(value_parser = ["accept", "send", "require"])]
        step: String,
        #[command(flatten)]
        args: StepArgs,
    },
    /// Remove all encryption keys. Run `encryption accept` on every member first.
    Off(StepArgs),
}

//! The top-level commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as Group, Subcommand, ValueHint};
use clap_complete::Shell;
use grapevine_cluster::settings::{duration, name};

use super::agent::AgentArgs;
use super::common::{ClientArgs, ControlArgs, GetArgs, ValueArgs, WatchArgs};
use super::keyring::KeyringArgs;
use super::parsers::{key, path, prefix, shell_command, without_empty_variable};
use super::shared::SharedCommand;
use crate::protocol::STATES;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Run a node until SIGINT, SIGTERM or `grapevine leave`.
    ///
    /// Before it exits, the agent tells the other members that it is leaving.
    ///
    /// SIGHUP reloads the key file and the configuration file. If the agent was started in a
    /// terminal, SIGHUP means that the terminal was closed, and the agent leaves.
    Agent(Box<AgentArgs>),
    /// List the members of the cluster
    ///
    /// NAME      the member's name (shown if any member has one)
    /// PEER      the member's address; * marks the agent's own node
    /// ZONE      the member's zone (shown if any member has one)
    /// STATE     joining, alive, suspected, duplicate, failed or left
    /// SINCE     how long ago it last changed state or restarted
    /// DRAIN     whether it is drained, for how long and why (shown if any member is)
    ///
    /// With --wide:
    /// RTT       the smoothed round-trip time from the agent to it
    /// MIN_RTT   the shortest recent round-trip time
    /// PATH      ok, congested, indirect if the agent observes it but only hears it through
    ///           others, or unmeasured if the agent hasn't dealt with it lately
    /// MEASURED  when the agent last measured the path
    /// PHI       its suspicion level, if the agent is one of its observers
    /// VERSION   the version of its map, which increases with every change
    /// KEYS      the number of keys in its map
    /// RECEIVED  the UDP payload bytes that the agent received from it
    /// SENT      the UDP payload bytes that the agent sent to it
    /// SOFTWARE  the version of Grapevine that it runs
    #[command(verbatim_doc_comment)]
    Members(MembersArgs),
    /// Print the live members and their entries, followed by the agent's events.
    ///
    /// If the agent restarts, the command prints `missed` and the current state, and carries on.
    Events(ClientArgs),
    /// Join a cluster through these seeds, and wait until its members and their keys have arrived.
    ///
    /// If the agent already has peers, the two clusters merge. To wait until the agent has joined
    /// through its own seeds, use `grapevine wait-joined`.
    Join {
        /// The address of any member, as HOST or HOST:PORT.
        #[arg(value_name = "SEED", required = true, value_delimiter = ',')]
        seeds: Vec<String>,
        /// How long to wait, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
        timeout: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Wait until the agent has joined its cluster and received the members and their keys.
    ///
    /// If the wait times out, the error explains what happened with each seed.
    WaitJoined {
        /// How long to wait, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        #[arg(default_value = "10s")]
        timeout: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the name of the live member that owns a key. This is not a lock.
    ///
    /// Agents that see the same live members pick the same owner. When a member joins or fails,
    /// only its share of the keys moves. But agents can disagree for a few seconds after a change,
    /// and each side of a partition assigns every key, so work that you divide this way can run
    /// twice.
    Owners {
        /// Any text, such as a cache key.
        key: String,
        #[command(flatten)]
        filter: FilterArgs,
        /// Print this many members, starting with the owner.
        #[arg(long, short = 'n', value_name = "N", default_value_t = 1)]
        count: usize,
        /// Pick one member from each zone before using any zone twice. Useful for placing replicas.
        #[arg(long)]
        spread: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Measure the round-trip time from the agent to a member.
    ///
    /// The agent sends a single datagram over the same path as its gossip.
    Ping {
        /// The member's name or ADDRESS:PORT.
        member: String,
        /// How long to wait for a response, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2s")]
        timeout: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the value of a key in the agent's own map, or in a peer's.
    #[command(override_usage = "grapevine get [OPTIONS] [MEMBER] KEY")]
    Get {
        /// The key. To read a peer's map, put its name or ADDRESS:PORT before the key.
        #[arg(value_names = ["MEMBER", "KEY"], num_args = 1..=2, required = true)]
        what: Vec<String>,
        #[command(flatten)]
        args: GetArgs,
    },
    /// Search the maps of all live members, by key prefix or by exact key.
    Find {
        /// The prefix, such as service/ or service/web/ [default: all keys].
        #[arg(value_parser = prefix, conflicts_with = "key")]
        prefix: Option<String>,
        /// List the entries with exactly this key instead.
        #[arg(long)]
        key: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the keys in the agent's own map, or in a peer's.
    Keys {
        /// The member's name or ADDRESS:PORT.
        member: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a key in the agent's own map. All members can read it.
    Set {
        #[arg(value_parser = key)]
        key: String,
        #[command(flatten)]
        value: ValueArgs,
        /// Expire the key after this long, such as 10s or 500ms; 0s removes it immediately
        /// [default: never].
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set and delete several small keys atomically, so that no member sees a partial update.
    ///
    /// The keys and values are limited to about 800 bytes in total.
    Update {
        /// A key and its value, written as for `set`. Use KEY:=JSON to force JSON parsing.
        #[arg(value_name = "KEY=VALUE", required_unless_present = "delete")]
        set: Vec<String>,
        /// A key to delete. Can be repeated.
        #[arg(long, value_name = "KEY", value_parser = key)]
        delete: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a key from the agent's own map.
    Delete {
        #[arg(value_parser = key)]
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Keep a key in the agent's own map for as long as this command runs and its check passes.
    ///
    /// The key disappears when this command exits, even if it is killed. If the agent isn't
    /// running, the command waits for it, and it announces the key again whenever the agent
    /// restarts.
    Announce(AnnounceArgs),
    /// Print the entries of all live members, followed by every change to them.
    ///
    /// If the agent restarts, the command waits for it, and reports what has changed in the
    /// meantime. With --exec, it runs a command instead of printing.
    Watch {
        #[command(flatten)]
        args: WatchArgs,
        /// How long to keep passing a member's entries to the --exec command after that member
        /// leaves, fails or restarts, in case they come back, up to 1h. Keys that were deleted or
        /// withdrawn never linger.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        #[arg(default_value = "5s", requires = "exec")]
        linger: Duration,
    },
    /// Read and write shared keys, which belong to the cluster and outlive their writer.
    ///
    /// Any member can set or delete a shared key, and the latest write wins. This is not consensus,
    /// and the keys are lost if all members stop and none has a --data-dir.
    #[command(subcommand)]
    Shared(SharedCommand),
    /// Publish a message to every current subscriber of a topic.
    Publish {
        /// The topic name, 1 to 128 bytes long, without `*`.
        topic: String,
        #[command(flatten)]
        value: ValueArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the messages that are published to a topic from now on, one per line.
    ///
    /// Missed messages are reported on standard error, or as separate lines with --json. If the
    /// agent stops, the command waits for it to restart.
    Subscribe {
        /// The topic name, 1 to 128 bytes long, without `*`.
        topic: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the members that offer actions, and their patterns.
    ///
    /// A second table shows the calls that the agent has made and received for each pattern.
    Services(ClientArgs),
    /// Call an action on a member that offers it, and print the result as JSON.
    Act(Box<ActArgs>),
    /// Call every handler of an action, and print each response.
    ///
    /// Each line shows a member's name, followed by its result as JSON or by an error. The exit
    /// status is 1 if any handler failed.
    ActAll(Box<CallArgs>),
    /// Send a message to every handler of an action, and print how many accepted it.
    TellAll(Box<CallArgs>),
    /// Explain where `act` would send a message, without making the call.
    ///
    /// This shows the pattern that wins and its providers, what would happen without them, and why
    /// the other matching patterns lose.
    Route {
        /// The message, as for `act`.
        pattern: String,
        /// The message, or additional fields for it, as a JSON object.
        #[arg(value_name = "JSON")]
        data: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Tell every member that a pattern is gone for good.
    ///
    /// The cluster records each pattern that hides another action. While such a pattern has no
    /// provider, its calls fail, unless the next best action is a fallback. Retiring the pattern
    /// lets less specific actions run them, and the command prints which. If they must not, as with
    /// a dry run, stop the callers and leave the pattern absent.
    ///
    /// Current providers keep serving the pattern, but one that starts later undoes the retirement.
    /// So run this after the last provider has stopped and, to avoid failed calls, also before.
    ///
    /// It waits until another member has a copy, if any is alive. The exit status is 1 if that takes
    /// more than 10 seconds, or if the agent has never seen the pattern. You can safely repeat it.
    Retire {
        /// The pattern, as `grapevine services` lists it.
        pattern: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the agent's health, and exit with status 0 if it is ready.
    ///
    /// An agent is ready when its health is joined, alone or isolated. The exit status is 1 if it
    /// is joining, leaving or not running, or is a duplicate because another member has its name.
    Health(ClientArgs),
    /// Print the agent's gossip and service counters.
    Stats(ClientArgs),
    /// Take a member out of service, from any host.
    ///
    /// Its calls go to other providers of the same pattern, and its agent withdraws the announced
    /// keys under service/. The command lists the patterns and keys that still depend on it,
    /// and the other members on its host that offer actions. It doesn't wait for running calls.
    ///
    /// The drain goes by name, so it outlasts a restart. It ends with `undrain`, `forget` or
    /// its --ttl.
    Drain {
        /// The member's name or ADDRESS:PORT.
        member: String,
        /// Say why. The note starts with your user name, is up to 128 bytes long in all, and appears
        /// in `members`.
        #[arg(long, value_name = "TEXT")]
        note: Option<String>,
        /// Put the member back in service after this time.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Put a drained member back in service.
    Undrain {
        /// The member's name or ADDRESS:PORT. It may have been forgotten.
        member: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Make every member forget a failed or departed peer, along with its map.
    ///
    /// This also ends the peer's drain, even if the cluster has already forgotten the peer.
    Forget {
        /// The member's name or ADDRESS:PORT.
        member: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Tell the agent to leave the cluster and exit.
    Leave(ClientArgs),
    /// Generate an encryption key and print it.
    Keygen {
        /// Write the key to a new file that only you can read, instead of printing it.
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        #[arg(value_parser = path())]
        output: Option<PathBuf>,
    },
    /// List or change the agent's encryption keys.
    ///
    /// The list shows how many live members have each key, and how many encrypt with it. Finish
    /// each step on every member before you start the next. The agent refuses a step that would cut
    /// members off.
    ///
    /// To replace a key: `add` the new one, `use` the new one, `remove` the old one.
    ///
    /// To encrypt a running cluster: `add` a key, `encryption send`, `encryption require`.
    ///
    /// To turn encryption off: `encryption send`, `encryption accept`, `off`.
    Keyring(KeyringArgs),
    /// Print a shell completion script.
    Completions { shell: Shell },
    /// Print the version of the CLI.
    Version,
}

#[derive(Debug, Group)]
pub struct AnnounceArgs {
    /// The key, such as service/web/80.
    #[arg(value_parser = key)]
    pub key: String,
    #[command(flatten)]
    pub value: ValueArgs,
    /// A shell command to run repeatedly as a health check. The key is announced once it exits
    /// with status 0, and withdrawn when it fails. The output of a failed check is logged.
    #[arg(long, value_name = "COMMAND", value_parser = shell_command)]
    pub check: Option<String>,
    /// How many checks in a row must fail before the key is withdrawn.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(default_value_t = 1, requires = "check")]
    pub check_failures: u32,
    /// The pause between checks, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "1s", requires = "check")]
    pub check_interval: Duration,
    /// How long a check may run before it is killed and counted as failed, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(default_value = "5s", requires = "check")]
    pub check_timeout: Duration,
    #[command(flatten)]
    pub agent: ControlArgs,
}

// The member filter that `members` and `owners` accept.
#[derive(Debug, Group)]
pub struct FilterArgs {
    /// Select only members that have these entries, such as role=web.
    #[arg(value_name = "KEY[=VALUE]")]
    pub entries: Vec<String>,
    /// Select only members in this zone.
    #[arg(long, value_parser = name)]
    pub zone: Option<String>,
}

#[derive(Debug, Group)]
pub struct MembersArgs {
    #[command(flatten)]
    pub filter: FilterArgs,
    /// List only members in these states.
    #[arg(long, value_delimiter = ',', value_parser = STATES)]
    pub state: Vec<String>,
    /// Show the values of these keys.
    #[arg(long, value_name = "KEY", value_delimiter = ',')]
    pub keys: Vec<String>,
    /// Also show the diagnostic columns: round trip, congestion, suspicion, map, traffic and
    /// software version.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Group)]
pub struct ActArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// Declare that the action is safe to run twice, so that the call can fail over to another
    /// member if a connection breaks or a member fails.
    #[arg(long)]
    pub idempotent: bool,
    /// Send calls with the same key to the same member.
    #[arg(long, value_name = "KEY")]
    pub shard: Option<String>,
    /// Call the action on this member, given by name or as ADDRESS:PORT.
    #[arg(long, value_name = "MEMBER")]
    pub to: Option<String>,
}

// The arguments that `act`, `act-all` and `tell-all` share.
#[derive(Debug, Group)]
#[command(mut_args = without_empty_variable)]
pub struct CallArgs {
    /// The message, such as role:api,cmd:add,left:2. Text like 1.10 or 007 stays a string here; use
    /// the JSON argument to force a number.
    pub pattern: String,
    /// The message, or additional fields for it, as a JSON object.
    #[arg(value_name = "JSON")]
    pub message: Option<String>,
    /// The timeout for the call [default: the agent's --service-timeout].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub timeout: Option<Duration>,
    /// Extra data for the handler and any calls it makes, as a JSON object (custom$ in Seneca).
    #[arg(long, value_name = "JSON")]
    pub custom: Option<String>,
    /// Pass the call on to the next best action. Only available inside a --serve command.
    #[arg(long, requires = "call")]
    pub prior: bool,
    /// Inside a --serve command, don't inherit the deadline of the call being answered.
    #[arg(long)]
    pub detached: bool,
    /// The ID of the call that a --serve command is answering. The agent sets this variable.
    #[arg(long, env = "GRAPEVINE_CALL", value_name = "NUMBER", hide = true)]
    pub call: Option<u64>,
    #[command(flatten)]
    pub client: ClientArgs,
}

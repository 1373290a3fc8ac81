//! The command line: every command and option, with its description and default.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{FalseyValueParser, Resettable};
use clap::{Arg, Args as Group, CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};
use clap_complete::Shell;
use grapevine::Peer;

/// Cluster membership, failure detection and shared state over UDP gossip, and services on top.
///
/// `grapevine agent` runs a node. The other commands talk to the agent on this machine.
#[derive(Debug, Parser)]
#[command(name = "grapevine", version, propagate_version = true, max_term_width = 110)]
#[command(
    after_help = "Exit status: 0 for success, 1 for a failure, 2 for wrong usage. Logs go to \
                  standard error; RUST_LOG=debug logs more."
)]
pub struct Args {
    #[command(subcommand)]
    pub command: Command,
}

impl Args {
    /// Parses the command line and the environment. Exits with status 2 if they are invalid.
    pub fn of_process() -> Args {
        let mut command = without_empty_variables(Args::command());
        let matches = command.try_get_matches_from_mut(std::env::args_os());
        let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
        args.unwrap_or_else(|error| error.format(&mut command).exit())
    }
}

/// Applies [`without_empty_variable`] to a command and its subcommands.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    command.mut_args(without_empty_variable).mut_subcommands(without_empty_variables)
}

/// Treats an empty environment variable as not set. Docker Compose passes variables without a value
/// in this way.
fn without_empty_variable(arg: Arg) -> Arg {
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    if is_empty { arg.env(Resettable::Reset) } else { arg }
}

/// Parses the address of a peer.
fn peer(text: &str) -> Result<Peer, String> {
    text.parse().map_err(|_| "expected ADDRESS:PORT, like 127.0.0.1:9001 or [::1]:9001".to_owned())
}

#[derive(Debug, Group)]
pub struct ActArgs {
    /// The message, such as role:api,cmd:add,left:2. Its values override those of JSON.
    pub pattern: String,
    /// The message or further fields of it, as a JSON object.
    #[arg(value_name = "JSON")]
    pub message: Option<String>,
    /// The time limit of the call [default: 22222ms].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub timeout: Option<Duration>,
    /// The action may run twice. If a connection breaks or a member fails, the call moves to
    /// another member.
    #[arg(long)]
    pub idempotent: bool,
    /// Send calls with the same key to the same member.
    #[arg(long, value_name = "KEY")]
    pub shard: Option<String>,
    /// Call the action on this member, given as ADDRESS:PORT.
    #[arg(long, value_name = "PEER", value_parser = peer, conflicts_with = "all")]
    pub to: Option<Peer>,
    /// Data for the handler and for the calls that it makes, as a JSON object (custom$ in Seneca).
    #[arg(long, value_name = "JSON")]
    pub custom: Option<String>,
    /// Send the message to every member that offers an action for it, and print their number.
    #[arg(long, conflicts_with_all = ["shard", "idempotent"])]
    pub all: bool,
    /// Pass the call on to the next best action. Only for commands of --serve.
    #[arg(long, requires = "call")]
    pub prior: bool,
    /// The number of the call that a command of --serve answers. The agent sets the variable.
    #[arg(long, env = "GRAPEVINE_CALL", value_name = "NUMBER", hide = true)]
    pub call: Option<u64>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node until SIGINT, SIGTERM or `grapevine leave`.
    ///
    /// The node then tells the other members that it leaves.
    ///
    /// SIGHUP reloads the files of --key-file and --settings. If the agent was started in a
    /// terminal, SIGHUP means that the terminal was closed, and the agent leaves.
    Agent(Box<AgentArgs>),
    /// List the members of the cluster
    ///
    /// PEER      the address of the member; * marks the agent's own node
    /// STATE     alive, suspected, failed or left
    /// SINCE     the time since the last change of the state, or since a restart
    /// PHI       the suspicion that the member has failed, if the agent watches it
    /// VERSION   the version of its map, which rises with every change
    /// KEYS      the number of keys in its map
    /// RECEIVED  the UDP payload that the agent received from it
    /// SENT      the UDP payload that the agent sent to it
    /// SOFTWARE  the version of Grapevine that it runs
    #[command(verbatim_doc_comment)]
    Members(ClientArgs),
    /// Print the value of a key in the agent's own map, or in a peer's.
    #[command(override_usage = "grapevine get [OPTIONS] [PEER] KEY")]
    Get {
        /// The key. To read a peer's map, put its ADDRESS:PORT before the key.
        #[arg(value_names = ["PEER", "KEY"], num_args = 1..=2, required = true)]
        what: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the entries of live members whose keys start with a prefix.
    Find {
        /// The prefix, such as service/ or service/web. An empty one selects all keys.
        prefix: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the keys in the agent's own map, or in a peer's.
    Keys {
        /// The peer, as ADDRESS:PORT.
        #[arg(value_parser = peer)]
        peer: Option<Peer>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a key in the agent's own map. All members can read it.
    Set {
        key: String,
        /// The value. It is a string, unless it parses as JSON. Put -- before a value that starts
        /// with a dash.
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// The time after which the key expires, such as 10s or 500ms [default: never].
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a key in the agent's own map.
    Delete {
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print events as they happen.
    Watch {
        /// Of the events about keys, print only those whose key starts with this prefix.
        #[arg(long, value_name = "P")]
        prefix: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the members that offer actions, and their patterns.
    Services(ClientArgs),
    /// Call an action on a member that offers it, and print the result as JSON.
    Act(Box<ActArgs>),
    /// Print the counters of the node and of its services.
    Stats(ClientArgs),
    /// Show the members live, in the whole terminal. Press q to quit.
    Top(TopArgs),
    /// Remove a peer that has failed or left and will not return, with its map.
    Forget {
        /// The peer, as ADDRESS:PORT.
        #[arg(value_parser = peer)]
        peer: Peer,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Make the agent leave the cluster and end.
    Leave(ClientArgs),
    /// Create a pre-shared key, and print it.
    Keygen {
        /// Write the key to this new file instead. Only you can read it.
        #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        output: Option<PathBuf>,
    },
    /// List or change the agent's pre-shared keys.
    ///
    /// Take each step on all nodes of the cluster before the next one.
    ///
    /// To replace a key: `add` the new one, `use` the new one, `remove` the old one.
    ///
    /// To encrypt a running cluster: `add` a key, `encryption send`, `encryption require`.
    ///
    /// To turn encryption off: `encryption send`, `encryption accept`, `off`.
    Keyring(KeyringArgs),
    /// Print completions for a shell.
    Completions { shell: Shell },
}

#[derive(Debug, Group)]
#[command(args_conflicts_with_subcommands = true)]
pub struct KeyringArgs {
    #[command(subcommand)]
    pub change: Option<KeyringCommand>,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum KeyringCommand {
    /// Add the keys in a key file. They decrypt from now on. An agent without keys still sends and
    /// accepts plain datagrams.
    Add {
        /// A key file, as written by `keygen --output`, or - for standard input.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Encrypt with this key. All nodes must have it already.
    Use {
        /// The id of the key.
        #[arg(value_name = "KEY_ID")]
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a key that no node uses any more.
    Remove {
        /// The id of the key.
        #[arg(value_name = "KEY_ID")]
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set the encryption step: accept (send plain, accept both), send (send encrypted, accept
    /// both) or require (send and accept only encrypted).
    Encryption {
        #[arg(value_parser = ["accept", "send", "require"])]
        step: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove all keys, once every node is at `encryption accept`.
    Off(ClientArgs),
}

/// Selects an agent.
#[derive(Debug, Group)]
pub struct ControlArgs {
    /// The control socket of the agent [default: that of port 9000, or of GRAPEVINE_BIND or
    /// GRAPEVINE_LISTEN; if there is none, that of the system's service].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub control: Option<PathBuf>,
}

/// The options of all commands that talk to an agent.
#[derive(Debug, Group)]
pub struct ClientArgs {
    #[command(flatten)]
    pub agent: ControlArgs,
    /// Print the reply as JSON, as in the line protocol.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Group)]
pub struct TopArgs {
    #[command(flatten)]
    pub agent: ControlArgs,
    /// The time between two updates, 100ms to 1h.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "1s"
    )]
    pub every: Duration,
}

#[derive(Debug, Group)]
pub struct AgentArgs {
    /// The UDP address. Port 0 selects a free port [default: 127.0.0.1:9000, or the port above
    /// --listen].
    #[arg(long, env = "GRAPEVINE_BIND", value_name = "ADDR")]
    pub bind: Option<String>,
    /// The address at which others reach this node. Needed behind NAT, in a container, or with a
    /// bind to all addresses.
    #[arg(long, env = "GRAPEVINE_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Any other member. Names are resolved again at each attempt. Can be repeated; the variable
    /// separates values by commas.
    #[arg(long, env = "GRAPEVINE_SEED", value_name = "HOST:PORT", value_delimiter = ',')]
    pub seed: Vec<String>,
    /// The name of the cluster. Nodes of different clusters ignore each other.
    #[arg(long, env = "GRAPEVINE_CLUSTER", value_name = "NAME", default_value = "grapevine")]
    pub cluster: String,
    /// The time between two heartbeats, 10ms to 1h. Use the same on every node.
    #[arg(
        long,
        env = "GRAPEVINE_INTERVAL",
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "1s"
    )]
    pub interval: Duration,
    /// The number of random members that receive a rare change, 1 to 16.
    #[arg(long, env = "GRAPEVINE_FANOUT", value_name = "N", default_value_t = 3)]
    pub fanout: usize,
    /// The suspicion level at which a peer counts as failed, 0.5 to 100.
    #[arg(long, env = "GRAPEVINE_PHI", value_name = "LEVEL", default_value_t = 8.0)]
    pub phi: f64,
    /// The additional silence that is tolerated before a peer counts as failed, in intervals.
    #[arg(long, env = "GRAPEVINE_PAUSE", value_name = "INTERVALS", default_value_t = 1.0)]
    pub pause: f64,
    /// How long an isolated agent keeps its peers alive, in intervals.
    #[arg(long, env = "GRAPEVINE_ISOLATION", value_name = "INTERVALS", default_value_t = 5.0)]
    pub isolation: f64,
    /// How long failed and left peers are remembered, 10 intervals to 30 days.
    #[arg(
        long,
        env = "GRAPEVINE_GRACE",
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "1h"
    )]
    pub grace: Duration,
    /// How long to wait until others confirm that this node leaves, up to 1h [default: one
    /// interval, but 5s to 30s].
    #[arg(
        long,
        env = "GRAPEVINE_LEAVE_TIME",
        value_name = "DURATION",
        value_parser = humantime::parse_duration
    )]
    pub leave_time: Option<Duration>,
    /// A key of the agent's own map. The value is a string, unless it parses as JSON. Can be
    /// repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// A file with settings that SIGHUP reloads. Each line is `set KEY=VALUE` or `log LEVEL`.
    #[arg(long, env = "GRAPEVINE_SETTINGS", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub settings: Option<PathBuf>,
    /// The control socket [default: grapevine-PORT.sock in XDG_RUNTIME_DIR, or in a private folder
    /// in TMPDIR; none with --stdio or port 0].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub control: Option<PathBuf>,
    /// A group, by name or id, whose members may use the control socket. They need access to the
    /// folder of --control.
    #[arg(long, env = "GRAPEVINE_CONTROL_GROUP", value_name = "GROUP", requires = "control")]
    pub control_group: Option<String>,
    /// Print events as JSON, one per line.
    #[arg(long, env = "GRAPEVINE_JSON", value_parser = FalseyValueParser::new())]
    pub json: bool,
    /// Speak the line protocol over standard input and output. The agent leaves when the input
    /// ends.
    #[arg(long)]
    pub stdio: bool,
    /// Keep the last known peers in this file, and contact them when no seed answers.
    #[arg(long, env = "GRAPEVINE_REMEMBER", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub remember: Option<PathBuf>,
    /// A file with the pre-shared keys of the cluster. Only you may have access to it. The agent
    /// applies changes of the file, and saves those of `grapevine keyring` in it. Without keys,
    /// nothing is encrypted.
    #[arg(long, env = "GRAPEVINE_KEY_FILE", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub key_file: Option<PathBuf>,
    /// Serve metrics, health and a page about the cluster over HTTP, for example at 127.0.0.1:9100.
    #[arg(long, env = "GRAPEVINE_HTTP", value_name = "ADDR")]
    pub http: Option<String>,
    /// A file with the token that clients of --http need. Required for addresses that other hosts
    /// can reach.
    #[arg(
        long,
        env = "GRAPEVINE_HTTP_TOKEN_FILE",
        value_name = "FILE",
        value_hint = ValueHint::FilePath
    )]
    pub http_token_file: Option<PathBuf>,
    /// Accept calls from other members at this TCP address. Port 0 selects a free port. Without
    /// --bind, gossip uses the port above.
    #[arg(long, env = "GRAPEVINE_LISTEN", value_name = "ADDR")]
    pub listen: Option<String>,
    /// The address at which others reach --listen, if it differs [default: with a bind to all
    /// addresses, that of --advertise].
    #[arg(long, env = "GRAPEVINE_ADVERTISE_SERVICE", value_name = "ADDR")]
    pub advertise_service: Option<String>,
    /// Accept plain calls at this address, even if there are keys. For programs outside of the
    /// cluster, such as Seneca's. Prefer an address that only this host can reach.
    #[arg(long, env = "GRAPEVINE_LISTEN_PLAIN", value_name = "ADDR")]
    pub listen_plain: Option<String>,
    /// Accept only calls that match this pattern, such as role:api. Can be repeated; the variable
    /// separates values by semicolons.
    #[arg(long, env = "GRAPEVINE_PIN", value_name = "PATTERN", value_delimiter = ';')]
    pub pin: Vec<String>,
    /// Send matching calls to a service outside of the cluster, such as Seneca's. Can be repeated;
    /// the variable separates values by semicolons.
    #[arg(long, env = "GRAPEVINE_CLIENT", value_name = "HOST:PORT=PATTERN", value_delimiter = ';')]
    pub client: Vec<String>,
    /// Answer matching calls with a shell command. It reads the message as JSON from standard
    /// input, and prints the result as a JSON object or array. Can be repeated; the variable holds
    /// one value.
    #[arg(long, env = "GRAPEVINE_SERVE", value_name = "PATTERN=COMMAND")]
    pub serve: Vec<String>,
    /// The number of these commands that run at once, 1 to 64. Other calls wait.
    #[arg(long, env = "GRAPEVINE_SERVE_JOBS", value_name = "N", default_value_t = 4)]
    pub serve_jobs: usize,
    /// The time after which such a command is killed, 1ms to 1h.
    #[arg(
        long,
        env = "GRAPEVINE_SERVE_LIMIT",
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "10s"
    )]
    pub serve_limit: Duration,
    /// A shell command to run for each event. It reads the event as JSON from standard input.
    #[arg(long, env = "GRAPEVINE_ON_EVENT", value_name = "COMMAND")]
    pub on_event: Option<String>,
    /// The events for which the command runs, or `all`. The event `missed` says that others were
    /// dropped, because commands took too long.
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        requires = "on_event",
        default_value = "new_peer,peer_alive,peer_failed,peer_left,peer_forgotten,\
                         address_conflict,wrong_cluster,missed"
    )]
    pub on_event_names: Vec<String>,
    /// The number of these commands that run at once, 1 to 64. With 1, they run in the order of the
    /// events.
    #[arg(long, value_name = "N", requires = "on_event", default_value_t = 4)]
    pub on_event_jobs: usize,
    /// The time after which such a command is killed, 1ms to 1h.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        requires = "on_event",
        default_value = "30s"
    )]
    pub on_event_limit: Duration,
}

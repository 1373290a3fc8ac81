//! The command line: every command and option, with its description and default.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::builder::{FalseyValueParser, Resettable};
use clap::{
    Arg, ArgAction, ArgMatches, Args as Group, CommandFactory, FromArgMatches, Parser, Subcommand,
    ValueHint,
};
use clap_complete::Shell;
use grapevine_embed::settings::{Setting, Settings};
use log::LevelFilter;

use crate::help;
use crate::place;
use crate::protocol::STATES;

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

/// The command line. Under Python it differs from that of the process.
pub static WORDS: OnceLock<Vec<OsString>> = OnceLock::new();

impl Args {
    pub fn words() -> Vec<OsString> {
        WORDS.get().cloned().unwrap_or_default()
    }

    /// All commands and options.
    pub fn definition() -> clap::Command {
        let command = Args::command().mut_subcommands(|command| {
            if command.get_name() == "agent" { help::arrange(command) } else { command }
        });
        without_empty_variables(command)
    }

    /// Parses the command line and the environment. Exits with status 2 if they are invalid.
    pub fn of_process() -> Args {
        let mut command = Args::definition();
        let matches = command.try_get_matches_from_mut(Args::words());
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

fn level(text: &str) -> Result<LevelFilter, &'static str> {
    text.parse().map_err(|_| "the levels are off, error, warn, info, debug and trace")
}

/// The values of the library's settings. Each of them is an option, and a variable.
#[derive(Debug)]
pub struct SettingArgs(Vec<(&'static str, String)>);

impl SettingArgs {
    /// The settings of an agent without any option.
    fn defaults() -> Settings {
        let mut settings = Settings::default();
        settings.node.bind = place::default_bind();
        // Each client has its own queues. An event of a service may have 64 KiB of patterns.
        (settings.node.limits.events, settings.service.events) = (512, 64);
        // Each call that a command or a program answers takes a thread.
        settings.service.workers = 256;
        settings
    }

    pub fn settings(&self) -> Result<Settings, grapevine::Error> {
        let mut settings = SettingArgs::defaults();
        self.0.iter().try_for_each(|(name, text)| settings.set(name, text))?;
        settings.complete()
    }
}

impl Group for SettingArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let defaults = SettingArgs::defaults();
        command.args(Setting::ALL.iter().map(|setting| {
            let id = setting.name.replace('.', "_");
            let separator = match setting.form {
                "HOST:PORT" => Some(','),
                form => form.ends_with("PATTERN").then_some(';'),
            };
            let more = match (setting.value(&defaults), separator) {
                (Some(default), _) => format!(" [default: {default}]"),
                (None, Some(sign)) => format!(" Can be repeated, or separated by `{sign}`."),
                (None, None) if setting.is_list => " Can be repeated.".to_owned(),
                (None, None) => String::new(),
            };
            Arg::new(&id)
                .long(id.replace('_', "-"))
                .env(format!("GRAPEVINE_{}", id.to_uppercase()))
                .value_name(setting.form)
                .value_delimiter(separator)
                .action(if setting.is_list { ArgAction::Append } else { ArgAction::Set })
                .help(format!("{}{more}", setting.help))
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        SettingArgs::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = Setting::ALL.iter().flat_map(|setting| {
            let texts = matches.get_many::<String>(&setting.name.replace('.', "_"));
            texts.into_iter().flatten().map(|text| (setting.name, text.clone()))
        });
        Ok(SettingArgs(values.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        SettingArgs::from_arg_matches(matches).map(|new| *self = new)
    }
}

#[derive(Debug, Group)]
pub struct ActArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// The action may run twice. If a connection breaks or a member fails, the call fails over to
    /// another member.
    #[arg(long)]
    pub idempotent: bool,
    /// Send calls with the same key to the same member.
    #[arg(long, value_name = "KEY")]
    pub shard: Option<String>,
    /// Call the action on this member, given by its name or as ADDRESS:PORT.
    #[arg(long, value_name = "MEMBER")]
    pub to: Option<String>,
}

/// The arguments that `act`, `act-all` and `tell-all` share.
#[derive(Debug, Group)]
pub struct CallArgs {
    /// The message, such as role:api,cmd:add,left:2. Its values override those of JSON. Text
    /// like 1.10 or 007 stays a string; in JSON, every number is a number.
    pub pattern: String,
    /// The message or further fields of it, as a JSON object.
    #[arg(value_name = "JSON")]
    pub message: Option<String>,
    /// The time limit of the call [default: 22222ms].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub timeout: Option<Duration>,
    /// Data for the handler and for the calls that it makes, as a JSON object (custom$ in Seneca).
    #[arg(long, value_name = "JSON")]
    pub custom: Option<String>,
    /// Pass the call on to the next best action. Only for commands of --serve.
    #[arg(long, requires = "call")]
    pub prior: bool,
    /// Don't limit the call to the time that a command of --serve has left.
    #[arg(long)]
    pub detached: bool,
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
    /// SIGHUP reloads the files of --key-file and --config. If the agent was started in a
    /// terminal, SIGHUP means that the terminal was closed, and the agent leaves.
    Agent(Box<AgentArgs>),
    /// List the members of the cluster
    ///
    /// NAME      the name of the member, if any member has one
    /// PEER      the address of the member; * marks the agent's own node
    /// ZONE      the zone of the member, if any member has one
    /// STATE     joining, alive, suspected, duplicate, failed or left
    /// SINCE     the time since the last change of the state, or since a restart
    ///
    /// With --wide:
    /// PHI       the suspicion that the member has failed, if the agent observes it
    /// VERSION   the version of its map, which rises with every change
    /// KEYS      the number of keys in its map
    /// RECEIVED  the UDP payload that the agent received from it
    /// SENT      the UDP payload that the agent sent to it
    /// SOFTWARE  the version of Grapevine that it runs
    #[command(verbatim_doc_comment)]
    Members(MembersArgs),
    /// Join the cluster of these seeds, and wait until the agent has its members and their keys.
    ///
    /// If the agent has peers already, the two clusters merge. To wait until the agent has joined
    /// through its own seeds, use `grapevine wait-joined`.
    Join {
        /// Any member, as HOST or HOST:PORT.
        #[arg(value_name = "SEED", required = true)]
        seeds: Vec<String>,
        /// How long to wait, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, default_value = "10s")]
        timeout: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Wait until the agent has joined its cluster, and has the members and their keys.
    ///
    /// If it hasn't joined in time, the error says what happened at each seed.
    WaitJoined {
        /// How long to wait, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        #[arg(default_value = "10s")]
        timeout: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the live member that owns a key, which is the same on all members.
    ///
    /// When a member joins or fails, only its share of the keys moves.
    Owners {
        /// Any text, such as the name of a job.
        key: String,
        #[command(flatten)]
        filter: FilterArgs,
        /// Print this many members, the owner first.
        #[arg(long, short = 'n', value_name = "N", default_value_t = 1)]
        count: usize,
        /// Take one member of each zone before a second one of any, as replicas need.
        #[arg(long)]
        spread: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Measure the round trip from the agent to a member.
    ///
    /// The agent sends a single datagram, on the path that gossip takes.
    Ping {
        /// The member, by its name or as ADDRESS:PORT.
        member: String,
        /// How long to wait for the answer, up to 1h.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, default_value = "2s")]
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
        client: ClientArgs,
    },
    /// List the entries of live members whose keys start with a prefix, or that have one key.
    Find {
        /// The prefix, such as service/ or service/web/. An empty one selects all keys.
        #[arg(required_unless_present = "key", conflicts_with = "key")]
        prefix: Option<String>,
        /// List the entries with exactly this key instead.
        #[arg(long)]
        key: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the keys in the agent's own map, or in a peer's.
    Keys {
        /// The member, by its name or as ADDRESS:PORT.
        member: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a key in the agent's own map. All members can read it.
    Set {
        key: String,
        /// The value. It is a string, unless it parses as JSON; text like 1.10 or 1234e56 stays a
        /// string. - reads it from standard input. Put -- before a value that starts with a dash.
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// The time after which the key expires, such as 10s or 500ms; 0s removes it at once
        /// [default: never].
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set and delete several small keys at once. No member sees only some of the changes.
    ///
    /// Keys and values may have about 800 bytes together.
    Update {
        /// A key with its value, as for `set`. KEY:=JSON always reads JSON.
        #[arg(value_name = "KEY=VALUE", required_unless_present = "delete")]
        set: Vec<String>,
        /// A key to delete. Can be repeated.
        #[arg(long, value_name = "KEY")]
        delete: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a key in the agent's own map.
    Delete {
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Hold a key in the agent's own map for as long as this command runs and its check passes.
    ///
    /// The key disappears when the command ends, even if it is killed. The command waits for an
    /// agent that isn't running, and announces the key again after the agent has restarted.
    Announce(AnnounceArgs),
    /// Follow the entries under a prefix, or all events of the agent.
    ///
    /// With a prefix, this prints the entries of live members, and then each one that is added,
    /// updated or removed. Without one, it prints the current state, and then events as they
    /// happen. When the agent ends or restarts, the command fails with status 1.
    ///
    /// With --exec it runs a command instead of printing, and outlives the agent.
    Watch(WatchArgs),
    /// Read and write shared keys, which belong to the cluster and outlive their writer.
    ///
    /// Any member can set or delete a shared key, and the latest write wins. This is not consensus,
    /// and the keys are lost if all members stop.
    #[command(subcommand)]
    Shared(SharedCommand),
    /// Publish a message to every running subscriber of a topic.
    Publish {
        /// Any name of 1 to 128 bytes.
        topic: String,
        /// The message, written like the value of `grapevine set`. - reads it from standard input.
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the messages that are published to a topic from now on, one per line.
    ///
    /// Missed messages are reported on standard error, or as lines of their own with --json. If the
    /// agent ends, the command waits for it to restart.
    Subscribe {
        /// Any name of 1 to 128 bytes.
        topic: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the members that offer actions, and their patterns.
    Services(ClientArgs),
    /// Call an action on a member that offers it, and print the result as JSON.
    Act(Box<ActArgs>),
    /// Call every handler of an action, and print the answer of each.
    ///
    /// Each line has the name of a member, and a result as JSON or an error. The exit status is 1 if
    /// any handler has failed.
    ActAll(Box<CallArgs>),
    /// Send a message to every handler of an action, and print their number.
    TellAll(Box<CallArgs>),
    /// Print the health of the agent, and exit with status 0 if it is ready.
    ///
    /// An agent is ready when it is joined, alone or isolated. The status is 1 while it is joining
    /// or leaving, and if it isn't running.
    Health(ClientArgs),
    /// Print the counters of the node and of its services.
    Stats(ClientArgs),
    /// Remove a peer that has failed or left and will not return, with its map.
    Forget {
        /// The member, by its name or as ADDRESS:PORT.
        member: String,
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
    /// The list shows how many live members have each key, and how many encrypt with it. Take each
    /// step on all of them before the next one. A step that would cut members off is refused.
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
pub struct AnnounceArgs {
    /// The key, such as service/web/80.
    pub key: String,
    /// The value, such as 10.0.0.7:80, written as for `grapevine set`.
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// A shell command that is run again and again. The key is announced only while its latest run
    /// has ended with status 0.
    #[arg(long, value_name = "COMMAND")]
    pub check: Option<String>,
    /// The pause between two checks, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(default_value = "1s", requires = "check")]
    pub check_interval: Duration,
    /// The time after which a check is killed and counts as failed, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(default_value = "5s", requires = "check")]
    pub check_limit: Duration,
    #[command(flatten)]
    pub agent: ControlArgs,
}

#[derive(Debug, Group)]
pub struct WatchArgs {
    /// The prefix, such as service/web/. Without the last slash, it would also match
    /// service/webhooks. An empty one selects all keys.
    pub prefix: Option<String>,
    /// A shell command to run once the agent has joined, and again after each change. It reads all
    /// entries from standard input, as a JSON array of objects with name, peer, key and value. Runs
    /// never overlap, and a failed one is retried.
    #[arg(long, value_name = "COMMAND", requires = "prefix", conflicts_with = "json")]
    pub exec: Option<String>,
    /// The time after which that command is killed and counts as failed, 1ms to 1h.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(default_value = "30s", requires = "exec")]
    pub exec_limit: Duration,
    /// How long the command still gets the entries of an agent that has left, failed or restarted,
    /// in case they return, up to 1h. Keys that were deleted or withdrawn never linger.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(default_value = "5s", requires = "exec")]
    pub linger: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum SharedCommand {
    /// Set a shared key, and wait until the value would survive a crash of the agent.
    Set {
        #[arg(value_parser = shared_key)]
        key: String,
        /// The value, as for `grapevine set`. - reads it from standard input.
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// The time after which the key expires, such as 10s or 500ms; 0s removes it at once
        /// [default: never].
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        args: SharedWriteArgs,
    },
    /// Print the value of a shared key.
    Get {
        #[arg(value_parser = shared_key)]
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a shared key, and wait until the deletion would survive a crash of the agent.
    Delete {
        #[arg(value_parser = shared_key)]
        key: String,
        #[command(flatten)]
        args: SharedWriteArgs,
    },
    /// List the shared keys with their values.
    List {
        /// List only the keys that start with this prefix.
        prefix: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the shared keys, and then every change of them.
    ///
    /// When the agent ends or restarts, the command fails with status 1.
    Watch {
        /// Print only the keys that start with this prefix.
        prefix: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Refuses an empty key, which usually comes from a mistake in a script.
fn shared_key(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("the key is empty; check for an unset shell variable");
    }
    Ok(text.to_owned())
}

/// The options of the commands that change a shared key.
#[derive(Debug, Group)]
pub struct SharedWriteArgs {
    /// Don't wait until another member has a copy.
    #[arg(long)]
    pub no_wait: bool,
    /// How long to wait for the agent to join and for the copy, up to 1h.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(default_value = "10s")]
    pub timeout: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The arguments with which `members` and `owners` select members.
#[derive(Debug, Group)]
pub struct FilterArgs {
    /// Select only members that have these entries, such as role=web.
    #[arg(value_name = "KEY[=VALUE]")]
    pub entries: Vec<String>,
    /// Select only members in this zone.
    #[arg(long)]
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
    /// Also show the diagnostic columns: suspicion, map, traffic and software version.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The options of a step that changes keys.
#[derive(Debug, Group)]
pub struct StepArgs {
    /// Take the step even if it cuts live members off.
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
    /// List the keys without waiting for the agent to join. The counts may then miss members.
    #[arg(long)]
    pub partial: bool,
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
        args: StepArgs,
    },
    /// Remove a key that no node uses any more.
    Remove {
        /// The id of the key.
        #[arg(value_name = "KEY_ID")]
        id: String,
        #[command(flatten)]
        args: StepArgs,
    },
    /// Set the encryption step: accept (send plain, accept both), send (send encrypted, accept
    /// both) or require (send and accept only encrypted).
    Encryption {
        #[arg(value_parser = ["accept", "send", "require"])]
        step: String,
        #[command(flatten)]
        args: StepArgs,
    },
    /// Remove all keys, once every node is at `encryption accept`.
    Off(StepArgs),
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
pub struct AgentArgs {
    /// A TOML file with any of these settings. Options override the environment, which overrides
    /// the file. SIGHUP reloads `set` and `log`.
    #[arg(long, env = "GRAPEVINE_CONFIG", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub settings: SettingArgs,
    /// The level of the log: off, error, warn, info, debug or trace [default: RUST_LOG, or info].
    #[arg(long, env = "GRAPEVINE_LOG", value_name = "LEVEL", value_parser = level)]
    pub log: Option<LevelFilter>,
    /// How long to wait until others confirm that this node leaves, up to 1h [default: one
    /// interval, but 5s to 30s]. Before that, calls under way have as long to finish, or 3s.
    #[arg(
        long,
        env = "GRAPEVINE_LEAVE_TIME",
        value_name = "DURATION",
        value_parser = humantime::parse_duration
    )]
    pub leave_time: Option<Duration>,
    /// The control socket [default: grapevine-PORT.sock in XDG_RUNTIME_DIR, or in a private folder
    /// in TMPDIR; none with --stdio or port 0].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    pub control: Option<PathBuf>,
    /// A group, by name or id, whose members may use the control socket. They need access to the
    /// folder of --control.
    #[arg(long, env = "GRAPEVINE_CONTROL_GROUP", value_name = "GROUP")]
    pub control_group: Option<String>,
    /// Print events as JSON, one per line.
    #[arg(long, env = "GRAPEVINE_JSON", value_parser = FalseyValueParser::new())]
    pub json: bool,
    /// Speak the line protocol over standard input and output. The agent leaves when the input
    /// ends.
    #[arg(long)]
    pub stdio: bool,
    /// With --stdio, don't leave on SIGTERM, SIGINT or SIGHUP, but when the parent process does.
    #[arg(long, requires = "stdio")]
    pub follow_parent: bool,
    /// Serve metrics, health and a page about the cluster over HTTP, for example at 127.0.0.1:9100.
    #[arg(long, env = "GRAPEVINE_HTTP", value_name = "ADDR")]
    pub http: Option<String>,
    /// A file with the token that clients of --http need. Required for addresses that other hosts
    /// can reach. /health needs none.
    #[arg(
        long,
        env = "GRAPEVINE_HTTP_TOKEN_FILE",
        value_name = "FILE",
        value_hint = ValueHint::FilePath
    )]
    pub http_token_file: Option<PathBuf>,
    /// Answer matching calls with a shell command. It reads the message as JSON from standard
    /// input, and prints the result as a JSON object or array. Can be repeated; the variable holds
    /// one value.
    #[arg(long, env = "GRAPEVINE_SERVE", value_name = "PATTERN=COMMAND")]
    pub serve: Vec<String>,
    /// The number of commands that run at once for each pattern, 1 to 64. Other calls wait.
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
        default_value = "new_peer,peer_alive,peer_failed,peer_left,peer_forgotten,\
                         address_conflict,name_conflict,wrong_cluster,missed"
    )]
    pub on_event_names: Vec<String>,
    /// The number of these commands that run at once, 1 to 64. With 1, they run in the order of the
    /// events.
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub on_event_jobs: usize,
    /// The time after which such a command is killed, 1ms to 1h.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        default_value = "30s"
    )]
    pub on_event_limit: Duration,
}

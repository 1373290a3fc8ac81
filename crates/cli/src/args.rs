//! The command line: every command and option, with its description and default.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::builder::{PathBufValueParser, Resettable, StringValueParser, TypedValueParser};
use clap::{
    Arg, ArgAction, ArgMatches, Args as Group, CommandFactory, FromArgMatches, Parser, Subcommand,
    ValueHint,
};
use clap_complete::Shell;
use grapevine_cluster::settings::{self, BOOLEAN, duration, name, switch};
use grapevine_embed::settings::Settings;
use log::LevelFilter;

use crate::help;
use crate::place;
use crate::protocol::STATES;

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
}

/// The command-line arguments. Under Python, these differ from the process's own arguments.
static WORDS: OnceLock<Vec<OsString>> = OnceLock::new();

impl Args {
    pub fn words() -> Vec<OsString> {
        WORDS.get().cloned().unwrap_or_default()
    }

    /// All commands and options.
    pub fn definition() -> clap::Command {
        let command = Args::command().mut_subcommands(|command| {
            if command.get_name() == "agent" { help::arrange(command) } else { command }
        });
        without_empty_variables(help::group_commands(command))
    }

    /// Parses the command line and the environment. Exits with status 2 if they are invalid.
    pub fn of_process(words: Vec<OsString>) -> Args {
        // Defining the commands takes most of a short command's time, so it only happens once.
        let mut command = Args::definition();
        WORDS.get_or_init(|| move_options_after_command(&command, words));
        let matches = command.try_get_matches_from_mut(Args::words());
        let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
        args.unwrap_or_else(|error| exit_with(&error.format(&mut command)))
    }
}

/// Lets `--control` and `--json` come before the command. They can't be global options, because
/// they mean something else to `agent`, which also reads them from its configuration file.
fn move_options_after_command(mut command: &clap::Command, words: Vec<OsString>) -> Vec<OsString> {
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
            command = subcommand;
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

/// Applies [`without_empty_variable`] to a command and its subcommands.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    command.mut_args(without_empty_variable).mut_subcommands(without_empty_variables)
}

/// Treats an empty environment variable as unset, because that is how Docker Compose passes
/// variables that have no value.
fn without_empty_variable(arg: Arg) -> Arg {
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    if is_empty { arg.env(Resettable::Reset) } else { arg }
}

/// Checks a path like the library's settings, but also accepts one that isn't UTF-8.
fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| settings::path(&path.to_string_lossy()).map(|_| path))
}

/// Drops the carriage returns of Windows lines, which the shell would take as part of a word.
fn unix_lines(command: &str) -> String {
    command.replace("\r\n", "\n").trim_end_matches('\r').to_owned()
}

fn not_blank(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("it is blank; give a command, or leave the setting out");
    }
    Ok(unix_lines(text))
}

/// Checks what `env_logger` would ignore, or mistake for a target.
fn log_filter(text: &str) -> Result<String, String> {
    let subjects = grapevine_cluster::support::log_targets();
    for directive in text.split(',').map(str::trim) {
        let (target, level) = directive.split_once('=').unwrap_or(("grapevine", directive));
        if level.parse::<LevelFilter>().is_err() {
            return Err("the levels are off, error, warn, info, debug and trace".to_owned());
        }
        let is_crate = ["grapevine", "grapevine_cli", "grapevine_service"].contains(&target);
        if !is_crate && !subjects.contains(&target) {
            return Err(format!("the subjects are {}", subjects.join(", ")));
        }
    }
    Ok(text.to_owned())
}

/// The values given for the library's settings. Each setting has an option and an environment
/// variable.
#[derive(Debug)]
pub struct SettingArgs(Vec<(&'static str, String)>);

impl SettingArgs {
    /// The settings that an agent uses when no options are given.
    fn defaults() -> Settings {
        let mut settings = Settings::default();
        settings.node.bind = place::default_bind();
        // Each client gets its own queues, and a service event can carry 64 KiB of patterns.
        (settings.node.limits.events, settings.service.events) = (512, 64);
        // Each call occupies a thread while a command or a client answers it.
        settings.service.workers = 256;
        settings
    }

    pub fn settings(&self) -> Result<Settings, grapevine_cluster::Error> {
        let mut settings = SettingArgs::defaults();
        self.0.iter().try_for_each(|(name, text)| settings.set(name, text))?;
        settings.complete()
    }
}

impl Group for SettingArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let defaults = SettingArgs::defaults();
        command.args(Settings::all().map(|setting| {
            let id = setting.name.replace('.', "_");
            let separator = setting.separator();
            let more = match (defaults.value(setting.name), separator) {
                (Some(default), _) => format!(" [default: {default}]"),
                (None, Some(sign)) => format!(" Can be repeated, or separated by `{sign}`."),
                (None, None) if setting.is_list() => " Can be repeated.".to_owned(),
                (None, None) => String::new(),
            };
            let mut option = Arg::new(&id);
            if setting.form == BOOLEAN.form {
                option = option.num_args(0..=1).default_missing_value("true");
            }
            option
                .long(id.replace('_', "-"))
                .env(setting.variable())
                .value_name(setting.form)
                .value_delimiter(separator)
                .action(if setting.is_list() { ArgAction::Append } else { ArgAction::Set })
                .help(format!("{}{more}", setting.help))
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        SettingArgs::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = Settings::all().flat_map(|setting| {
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

/// The arguments that `act`, `act-all` and `tell-all` share.
#[derive(Debug, Group)]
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

#[derive(Debug, Subcommand)]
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
    /// lets less specific actions take them.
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
    /// is joining, leaving or not running.
    Health(ClientArgs),
    /// Print the agent's gossip and service counters.
    Stats(ClientArgs),
    /// Take a member out of service, from any host.
    ///
    /// Its calls go to other providers of the same pattern, and its agent withdraws the announced
    /// keys under service/. The command lists the patterns and keys that still depend on it.
    ///
    /// The drain goes by name, so it outlasts a restart. It ends with `undrain` or its --ttl.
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

/// The arguments that `watch` and `shared watch` share.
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

#[derive(Debug, Subcommand)]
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
    /// List, keep or drop the saved keys that stop this agent from becoming ready.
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

/// The withheld keys that a decision is about.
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

/// Refuses a glob. A `*` elsewhere may be part of a key, as in `dns/*.example.org`.
fn prefix(text: &str) -> Result<String, String> {
    if !text.split('/').any(|part| part.ends_with('*')) {
        return Ok(text.to_owned());
    }
    let start = text.split('*').next().unwrap_or_default();
    Err(format!("wildcards aren't supported; use the prefix '{}'", start.escape_debug()))
}

/// Refuses an empty command, which would always succeed.
fn shell_command(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("the command is empty; check for an unset shell variable");
    }
    Ok(unix_lines(text))
}

/// Refuses an empty key, which usually comes from a mistake in a script.
pub fn key(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("the key is empty; check for an unset shell variable");
    }
    Ok(text.to_owned())
}

/// The value that a command stores or sends.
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

/// Options for the commands that print one value.
#[derive(Debug, Group)]
pub struct GetArgs {
    /// Print a string or bytes exactly, without escapes or an added newline.
    #[arg(long, conflicts_with = "json")]
    pub raw: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options for the commands that change a shared key.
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

/// The member filter that `members` and `owners` accept.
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

/// Options for a key rotation step.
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

/// Selects an agent.
#[derive(Debug, Group)]
pub struct ControlArgs {
    /// The agent's control socket [default: your agent on the port implied by GRAPEVINE_BIND or
    /// GRAPEVINE_LISTEN; without those, your agent on port 9000, or else the system service].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    #[arg(value_parser = path())]
    pub control: Option<PathBuf>,
}

/// Options for every command that talks to an agent.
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
    /// Read settings from this TOML file. Options override the environment, which overrides the
    /// file. SIGHUP reloads `set` and `log`.
    #[arg(long, env = "GRAPEVINE_CONFIG", value_name = "FILE", value_hint = ValueHint::FilePath)]
    #[arg(value_parser = path())]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub settings: SettingArgs,
    /// The key file to use if no option, variable or configuration file sets --key-file. This is
    /// for packages and images that come with a key.
    #[arg(long, env = "GRAPEVINE_DEFAULT_KEY_FILE", value_name = "FILE", value_parser = path())]
    #[arg(value_hint = ValueHint::FilePath)]
    pub default_key_file: Option<PathBuf>,
    /// A shell command that prints seeds, each as an IP address or HOST:PORT. It runs 15 to 20
    /// times a minute until the agent has joined, and about once a minute after that. Use the same
    /// command on every member.
    #[arg(
        long,
        env = "GRAPEVINE_SEED_COMMAND",
        hide_env_values = true,
        value_name = "COMMAND",
        value_parser = not_blank
    )]
    pub seed_command: Option<String>,
    /// The log level: off, error, warn, info, debug or trace. A subject can have its own, as in
    /// `warn,grapevine::detector=debug` [default: RUST_LOG, or info].
    #[arg(long, env = "GRAPEVINE_LOG", value_name = "LEVEL", value_parser = log_filter)]
    pub log: Option<String>,
    /// Log which shared keys this agent's clients change or delete, with notes but without values,
    /// at the level `info`. After a burst of 100, the limit for each kind of write is one a second.
    /// Keys with a TTL are counted separately.
    #[arg(long, env = "GRAPEVINE_LOG_SHARED_WRITES", value_parser = switch)]
    pub log_shared_writes: bool,
    /// The time limit for calls in progress to finish, and then again for leaving the cluster, up
    /// to 1h [default: 25s for calls; for leaving, one interval, clamped to between 5s and 30s, and
    /// longer while peers are still fetching the agent's data].
    #[arg(
        long,
        env = "GRAPEVINE_LEAVE_TIMEOUT",
        value_name = "DURATION",
        value_parser = duration
    )]
    pub leave_timeout: Option<Duration>,
    /// Where to create the control socket [default: grapevine-PORT.sock in XDG_RUNTIME_DIR, or in a
    /// private directory under TMPDIR; none with --stdio or port 0].
    #[arg(long, env = "GRAPEVINE_CONTROL", value_name = "PATH", value_hint = ValueHint::FilePath)]
    #[arg(value_parser = path())]
    pub control: Option<PathBuf>,
    /// Let this Unix group, given by name or ID, use the control socket. The group also needs
    /// access to the directory that contains the --control path.
    #[arg(long, env = "GRAPEVINE_CONTROL_GROUP", value_name = "GROUP", value_parser = name)]
    pub control_group: Option<String>,
    /// Print events as JSON, one per line. Without this, key events go only to a terminal.
    #[arg(long, env = "GRAPEVINE_JSON", value_parser = switch)]
    pub json: bool,
    /// Speak the line protocol over standard input and output. The agent leaves when its input is
    /// closed.
    #[arg(long)]
    pub stdio: bool,
    /// With --stdio, keep running on SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2, and
    /// stop only when the parent process does.
    #[arg(long, requires = "stdio")]
    pub follow_parent: bool,
    /// Check everything that a start would, except whether its ports and locks are available, and
    /// exit. It contacts no member, runs no command and changes no file.
    #[arg(long)]
    pub check: bool,
    /// Serve metrics, a health check and a status web page at this address, such as 127.0.0.1:9100.
    #[arg(long, env = "GRAPEVINE_HTTP", value_name = "ADDR", value_parser = name)]
    pub http: Option<String>,
    /// A file containing the token that HTTP clients must send, except to /health. Required unless
    /// the --http address is a loopback address. In an encrypted cluster, the web page always needs
    /// it.
    #[arg(
        long,
        env = "GRAPEVINE_HTTP_TOKEN_FILE",
        value_name = "FILE",
        value_hint = ValueHint::FilePath
    )]
    pub http_token_file: Option<PathBuf>,
    /// Answer matching calls with a shell command. It reads the message as JSON from standard
    /// input, and prints the result as a JSON object or array. Can be repeated; the environment
    /// variable holds a single value.
    #[arg(long, env = "GRAPEVINE_SERVE", value_name = "PATTERN=COMMAND")]
    #[arg(value_parser = StringValueParser::new().map(|text| unix_lines(&text)))]
    pub serve: Vec<String>,
    /// How many --serve commands may run concurrently for each pattern, 1 to 64. Additional calls
    /// wait their turn.
    #[arg(long, env = "GRAPEVINE_SERVE_JOBS", value_name = "N", default_value_t = 4)]
    pub serve_jobs: usize,
    /// How long a --serve command may run before it is killed, 1ms to 1h.
    #[arg(
        long,
        env = "GRAPEVINE_SERVE_TIMEOUT",
        value_name = "DURATION",
        value_parser = duration,
        default_value = "10s"
    )]
    pub serve_timeout: Duration,
    /// A shell command to run for each membership event. It reads the event as JSON from standard
    /// input. To follow keys, use `grapevine watch --exec`.
    #[arg(long, env = "GRAPEVINE_ON_EVENT", value_name = "COMMAND")]
    #[arg(value_parser = StringValueParser::new().map(|text| unix_lines(&text)))]
    pub on_event: Option<String>,
    /// The events that trigger the --on-event command, or `all`. A `missed` event means that other
    /// events were dropped because the commands couldn't keep up.
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        default_value = "new_peer,peer_alive,peer_failed,peer_left,peer_forgotten,\
                         reported_failed,isolated,reconnected,address_conflict,name_conflict,\
                         wrong_cluster,missed"
    )]
    pub on_event_names: Vec<String>,
    /// How many --on-event commands may run concurrently, 1 to 64. One member's events are always
    /// handled in order.
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub on_event_jobs: usize,
    /// How long an --on-event command may run before it is killed, 1ms to 1h.
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration,
        default_value = "30s"
    )]
    pub on_event_timeout: Duration,
}

//! The options of `grapevine agent`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args as Group, FromArgMatches, ValueHint};
use grapevine_cluster::settings::{BOOLEAN, duration, name, switch};
use grapevine_embed::settings::Settings;

use super::parsers::{log_filter, not_blank, path, unix_lines, without_empty_variable};
use crate::help;
use crate::place;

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
    /// With --stdio, read the encryption key from a line of standard input, so that it needs no
    /// file. Changes to the keys then last only until the agent stops.
    #[arg(long, requires = "stdio", conflicts_with = "key_file")]
    pub key_from_stdin: bool,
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
    /// variable holds a single value. Without an encryption key, every user of this host can join
    /// the cluster and call the command, even on loopback.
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

impl AgentArgs {
    /// All options of the agent, including those whose variables are empty.
    pub fn definition() -> clap::Command {
        AgentArgs::augment_args(clap::Command::new("agent"))
    }

    /// Adds the options to the command, ready for parsing and for the help.
    pub(super) fn define(agent: clap::Command) -> clap::Command {
        help::arrange(AgentArgs::augment_args(agent)).mut_args(without_empty_variable)
    }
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
        settings.node.limits.events = 512;
        settings.service.events = 64;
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

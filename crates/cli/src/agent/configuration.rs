//! `--config`: a TOML file with the agent's options.
//!
//! Each setting in the file is turned into an option, unless the command line or the environment
//! already sets it. That way, the file shares their names, syntax and error messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;

use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use grapevine_cluster::Value;
use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::settings::{has_content, read_variable, switch};
use grapevine_embed::entry_from_text;
use grapevine_embed::settings::Settings;
use grapevine_service::Pattern;
use grapevine_service::json::parse_typed;
use toml::de::{DeTable, DeValue};

use crate::agent::appended;
use crate::agent::serve;
use crate::agent::state::own_keys::OwnKeys;
use crate::args::{AgentArgs, Args};
use crate::failure::Failure;
use crate::input;
use crate::logging;

/// Twice the default limit on a member's map.
const MAX_FILE_MIB: u64 = 128;
/// The parser's memory depends on the number of tokens more than on the size. A line like
/// `key = 1` has six.
const MAX_FILE_TOKENS: usize = 1 << 22;
/// The lists whose entries are independent of each other, so that all sources add to them.
const MERGED: [&str; 3] = ["set", "serve", "client"];
/// Settings that are common names for keys, and that leave nothing unprotected if they are missed.
const COMMON_KEYS: [&str; 3] = ["name", "zone", "fallback"];
/// With an empty list or table, these would leave the agent open, or in another cluster.
const NEVER_EMPTY: [&str; 4] = ["pin", "http_token_file", "cluster", "control"];
/// The options that the file can't contain.
const NOT_IN_FILE: [&str; 5] = ["config", "check", "stdio", "follow_parent", "key_from_stdin"];
/// The options that can change while the agent runs.
const RELOADED: [&str; 2] = ["set", "log"];
/// The agent's own options that are logged at startup. The node and the service log theirs.
const LOGGED: [&str; 13] = [
    "log",
    "log_shared_writes",
    "leave_timeout",
    "control",
    "control_group",
    "json",
    "http",
    "http_token_file",
    "serve_jobs",
    "serve_timeout",
    "on_event_names",
    "on_event_jobs",
    "on_event_timeout",
];
/// These are logged without their values, because a command may contain a secret.
const COMMANDS: [&str; 3] = ["seed_command", "serve", "on_event"];
/// Options that only take effect together with another option.
const REQUIRES: [(&str, &str); 4] = [
    ("control_group", "control"),
    ("on_event_names", "on_event"),
    ("on_event_jobs", "on_event"),
    ("on_event_timeout", "on_event"),
];

/// The agent's settings, merged from all sources.
pub struct Configuration {
    pub args: AgentArgs,
    pub settings: Settings,
    file: File,
    /// The values of each option at startup.
    values: BTreeMap<String, Vec<OsString>>,
    /// The keys whose edits the last reload has skipped, because a client announced them.
    skipped: BTreeSet<String>,
}

/// The settings from the file that are in effect.
#[derive(Default)]
struct File {
    path: String,
    entries: Vec<Entry>,
}

/// One value in the file.
struct Entry {
    /// The ID of the option, like `limits_keys`.
    id: String,
    text: String,
    line: usize,
}

impl Configuration {
    /// Reads the command line, the environment and the file.
    pub fn load() -> Result<Configuration, Failure> {
        let given = parse([]).map_err(Failure::failed)?;
        let is_given = |matches: &ArgMatches, id: &str| {
            matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue)
        };
        let path = given.get_one::<std::path::PathBuf>("config");
        let mut file = path.map(|path| File::read(path)).transpose()?.unwrap_or_default();
        file.entries.retain(|entry| MERGED.contains(&&*entry.id) || !is_given(&given, &entry.id));
        let mut variables = Vec::new();
        for id in MERGED {
            variables.extend(merge(id, &given, &mut file)?);
        }
        let options_of_file = file.entries.iter().filter_map(Entry::option).chain(variables);
        let matches = parse(options_of_file).map_err(|error| {
            let option = error.get(ContextKind::InvalidArg).map(ToString::to_string);
            let option = option.unwrap_or_default();
            let problem = error.render().to_string();
            let problem = problem.lines().next().unwrap_or_default().trim_start_matches("error: ");
            let option = option.split(' ').next().unwrap_or_default();
            file.locate(Failure::Usage(format!("{option}: {problem}")))
        })?;
        for (id, other) in REQUIRES {
            if is_given(&matches, id) && !is_given(&matches, other) {
                let text = format!("--{id}: this option requires --{other}").replace('_', "-");
                return Err(file.locate(Failure::Usage(text)));
            }
        }
        // An empty variable counts as not set. An empty option is probably a mistake in a script.
        for id in Settings::all().map(|setting| setting.name.replace('.', "_")) {
            let is_empty = given.get_raw(&id).into_iter().flatten().any(|text| text.is_empty());
            if is_empty && given.value_source(&id) == Some(ValueSource::CommandLine) {
                let option = id.replace('_', "-");
                return Err(Failure::Usage(format!("--{option}: it is empty; give it a value")));
            }
        }
        for id in ["seed", "seed_command"] {
            let has_entries = read_variable(id)?.is_some_and(|text| has_content(text.as_ref()));
            if has_entries && !is_given(&matches, id) {
                return Err(Failure::Usage(format!(
                    "GRAPEVINE_{}: every entry is blank; give it a value, or unset it",
                    id.to_uppercase()
                )));
            }
        }
        let args = AgentArgs::from_arg_matches(&matches).map_err(Failure::failed)?;
        let mut settings = args.settings.settings().map_err(|error| file.locate(error.into()))?;
        if settings.key_file.is_none() && !args.key_from_stdin {
            settings.key_file = args.default_key_file.as_ref().map(KeyFile::new);
        }
        let raw = |id: &str| matches.get_raw(id).into_iter().flatten().map(Into::into).collect();
        let values = options().into_iter().map(|id| (id.clone(), raw(&id))).collect();
        Ok(Configuration { args, settings, file, values, skipped: BTreeSet::new() })
    }

    /// Logs which of the agent's own options differ from the defaults.
    pub fn log_differences(&self) {
        if !log::log_enabled!(log::Level::Info) {
            return;
        }
        let mut found = Vec::from_iter(self.args.config.iter().map(|it| format!("config={it:?}")));
        for option in AgentArgs::definition().get_arguments() {
            let id = option.get_id().as_str();
            let Some(values) = self.values.get(id) else { continue };
            let value = values.join(OsStr::new(","));
            let is_unset = value.is_empty() || value == "false";
            if is_unset || option.get_default_values().iter().any(|it| it.as_os_str() == value) {
                continue;
            }
            if LOGGED.contains(&id) {
                found.push(format!("{id}={value:?}"));
            } else if COMMANDS.contains(&id) {
                found.push(format!("{id}=(not shown)"));
            }
        }
        if !found.is_empty() {
            log::info!("agent settings that differ from the defaults: {}", found.join(", "));
        }
    }

    /// Adds the file and the line to an error about one of its settings.
    pub fn locate(&self, failure: Failure) -> Failure {
        self.file.locate(failure)
    }

    /// Reads the file again: applies the changes to its keys, and sets the log level. Announced
    /// keys are left alone. On error, nothing changes.
    pub fn reload(&mut self, own_keys: &mut OwnKeys) -> Result<(), Failure> {
        let new = Configuration::load()?;
        let old_keys = self.keys();
        let keys = new.keys();
        // An application may have replaced a configured value, which must not come back.
        let is_changed = |key: &&str| old_keys.get(key) != keys.get(key);
        let changed = self.file.keys().chain(new.file.keys()).filter(is_changed);
        // Nor may a skipped edit replace a value that was set after it.
        let overdue = self.skipped.iter().filter(|key| !own_keys.has_ordinary_value(key));
        let edited: BTreeSet<&str> = changed.chain(overdue.map(String::as_str)).collect();
        let (skipped, applied): (Vec<&str>, _) =
            edited.iter().partition(|key| own_keys.is_announced(key));
        let changes = applied.into_iter().map(|key| (key, keys.get(key).copied().cloned()));
        own_keys.configure(changes.collect())?;
        self.skipped = skipped.into_iter().map(str::to_owned).collect();
        for key in new.file.keys().filter(|key| own_keys.is_announced(key)) {
            log::warn!("ignoring `{key}` in {}, because a client announces it", new.file.path);
        }
        logging::set_filter(new.args.log.as_deref());
        let differs =
            |id: &&str| !RELOADED.contains(id) && self.values.get(*id) != new.values.get(*id);
        let waiting: Vec<&str> = new.values.keys().map(String::as_str).filter(differs).collect();
        log::info!("reloaded {}", new.file.path);
        if !waiting.is_empty() {
            log::warn!("these changed settings need a restart: {}", waiting.join(", "));
        }
        self.file = new.file;
        self.settings.node.initial = new.settings.node.initial;
        Ok(())
    }

    fn keys(&self) -> BTreeMap<&str, &Value> {
        self.settings.node.initial.iter().map(|(key, value)| (&**key, value)).collect()
    }
}

/// Merges the sources of a list. It removes the file's entries that are overridden, and returns the
/// variable's as options, because clap ignores the variable once the option is present.
fn merge(id: &'static str, given: &ArgMatches, file: &mut File) -> Result<Vec<OsString>, Failure> {
    let is_option = given.value_source(id) == Some(ValueSource::CommandLine);
    let options = given.get_many::<String>(id).into_iter().flatten().filter(|_| is_option);
    let mut taken: BTreeSet<Pattern> = options.filter_map(|text| pattern_of(id, text)).collect();
    let is_free = |taken: &BTreeSet<Pattern>, text: &str| {
        pattern_of(id, text).is_none_or(|it| !taken.contains(&it))
    };

    let variable = read_variable(id)?.unwrap_or_default();
    let separator = Settings::all().find(|it| it.name == id).and_then(|it| it.separator());
    let values = variable.split(|sign| Some(sign) == separator);
    let values: Vec<&str> =
        values.filter(|it| !it.trim().is_empty() && is_free(&taken, it)).collect();
    taken.extend(values.iter().filter_map(|text| pattern_of(id, text)));

    file.entries.retain(|entry| entry.id != id || is_free(&taken, &entry.text));
    Ok(values.iter().map(|text| format!("--{id}={text}").into()).collect())
}

/// The pattern that an entry is for. Initial keys need none, because the later value wins.
fn pattern_of(id: &str, text: &str) -> Option<Pattern> {
    match id {
        "serve" => Some(serve::split(text).ok()?.0),
        "client" => text.split_once('=')?.1.trim().parse().ok(),
        _ => None,
    }
}

/// The IDs of the options that are allowed in the file.
fn options() -> Vec<String> {
    let command = AgentArgs::definition();
    let ids = command.get_arguments().map(|option| option.get_id().to_string());
    ids.filter(|id| !NOT_IN_FILE.contains(&&**id)).collect()
}

impl Entry {
    fn option(&self) -> Option<OsString> {
        let option = format!("--{}", self.id.replace('_', "-"));
        let is_flag = ["json", "log_shared_writes"].contains(&&*self.id);
        match switch(&self.text) {
            Ok(is_on) if is_flag => is_on.then(|| option.into()),
            _ => Some(format!("{option}={}", self.text).into()),
        }
    }
}

/// Parses the command line with these options prepended.
fn parse(options: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let mut words = Args::words();
    words.splice(2..2, options);
    let mut matches = Args::definition().try_get_matches_from(words)?;
    Ok(matches.remove_subcommand().map(|(_, agent)| agent).unwrap_or_default())
}

impl File {
    fn read(path: &Path) -> Result<File, Failure> {
        let mut file = File { path: path.display().to_string(), entries: Vec::new() };
        let text = fs::File::open(path).and_then(|file| input::text(file, MAX_FILE_MIB));
        let text = text.map_err(|error| {
            Failure::Usage(format!("--config: cannot read {}: {error}", file.path))
        })?;
        if toml_parser::Source::new(&text).lex().nth(MAX_FILE_TOKENS).is_some() {
            return Err(Failure::Usage(format!(
                "--config: {} has over {MAX_FILE_TOKENS} tokens; set some keys after the start",
                file.path
            )));
        }
        let line_ends = Vec::from_iter(memchr::memchr_iter(b'\n', text.as_bytes()));
        let line = |at: usize| line_ends.partition_point(|end| *end < at) + 1;
        let table = DeTable::parse(&text).map_err(|error| {
            file.at(line(error.span().map_or(0, |span| span.start)), error.message())
        })?;
        let known = options();
        for setting in appended::find(table.get_ref(), &text, &known) {
            let line = line(setting.offset);
            let advice = setting.advice();
            if !COMMON_KEYS.contains(&setting.name) {
                return Err(file.at(line, &advice));
            }
            log::warn!("{}, line {line}: publishing `{}`; {advice}", file.path, setting.name);
        }
        file.add("", table.get_ref(), &line, &known)?;
        Ok(file)
    }

    fn add(
        &mut self,
        prefix: &str,
        table: &DeTable<'_>,
        line_of: &dyn Fn(usize) -> usize,
        known: &[String],
    ) -> Result<(), Failure> {
        for (key, value) in table {
            let (name, line) = (format!("{prefix}{}", key.get_ref()), line_of(key.span().start));
            let id = name.replace(['.', '-'], "_");
            let mut push = |id: &str, text| self.entries.push(Entry { id: id.into(), text, line });
            match value.get_ref() {
                _ if prefix == "set." && name.contains('=') => {
                    return Err(
                        self.at(line, "an initial key cannot contain `=`; use another name")
                    );
                }
                value if prefix == "set." => {
                    push("set", format!("{}:={}", key.get_ref(), initial_value(value)))
                }
                value
                    if id == "key_file" && (name != id || !matches!(value, DeValue::String(_))) =>
                {
                    return Err(self.at(line, "write this setting as `key_file = \"PATH\"`"));
                }
                value if NEVER_EMPTY.contains(&&*id) && is_empty(value) => {
                    return Err(self.at(line, &format!("`{id}` is empty; set it, or remove it")));
                }
                DeValue::Table(table) => self.add(&format!("{name}."), table, line_of, known)?,
                _ if !known.contains(&id) => {
                    let text =
                        format!("unknown setting `{name}`; `grapevine agent --help` lists them");
                    return Err(self.at(line, &text));
                }
                DeValue::Array(items) => items.iter().for_each(|it| push(&id, text(it.get_ref()))),
                value => push(&id, text(value)),
            }
        }
        Ok(())
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        let entries = self.entries.iter().filter(|entry| entry.id == "set");
        entries.filter_map(|entry| Some(entry_from_text(&entry.text).ok()?.0))
    }

    fn at(&self, line: usize, problem: &str) -> Failure {
        Failure::Usage(format!("{}, line {line}: {problem}", self.path))
    }

    /// Errors about an option begin with its name.
    fn locate(&self, failure: Failure) -> Failure {
        let Failure::Usage(text) = &failure else { return failure };
        let Some(problem) = text.strip_prefix("--") else { return failure };
        let (option, rest) = problem.split_once([':', ' ']).unwrap_or((problem, ""));
        let mut entries = self.entries.iter().filter(|entry| entry.id == option.replace('-', "_"));
        // In a list, the error quotes the value or its key.
        let is_quoted = |entry: &&Entry| {
            let key = entry.text.split('=').next().unwrap_or_default();
            rest.contains(key.trim_end_matches(':'))
        };
        let quoted = entries.clone().filter(is_quoted).max_by_key(|entry| entry.text.find('='));
        match quoted.or(entries.next().filter(|entry| entry.id != "set")) {
            Some(entry) => self.at(entry.line, problem),
            None => failure,
        }
    }
}

fn is_empty(value: &DeValue<'_>) -> bool {
    match value {
        DeValue::Array(items) => items.is_empty(),
        DeValue::Table(table) => table.is_empty(),
        _ => false,
    }
}

/// A value as it would be written in an option.
fn text(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Float(number) => number.as_str().to_owned(),
        other => json(other),
    }
}

/// Converts a value in `[set]`. As on the command line, `version = 1.10` stays text.
fn initial_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Float(number) => parse_typed(number.as_str()).to_string(),
        other => json(other),
    }
}

/// Numbers keep all their digits, so that one that doesn't fit is refused rather than rounded.
fn json(value: &DeValue<'_>) -> String {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    match value {
        DeValue::String(text) => quoted(text),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| number.to_string(), |number| number.to_string()),
        DeValue::Float(number) => number.as_str().trim_start_matches('+').to_owned(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(time) => quoted(&time.to_string()),
        DeValue::Array(items) => {
            let items = Vec::from_iter(items.iter().map(|item| json(item.get_ref())));
            format!("[{}]", items.join(","))
        }
        DeValue::Table(table) => {
            let mut pairs = Vec::new();
            for (key, value) in table {
                pairs.push(format!("{}:{}", quoted(key.get_ref()), json(value.get_ref())));
            }
            format!("{{{}}}", pairs.join(","))
        }
    }
}

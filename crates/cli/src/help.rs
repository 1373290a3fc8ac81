//! Organizes the commands and the agent's many options in the help output.

use clap::Command;

/// The commands in display order, under the same headings as in the CLI reference.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Membership",
        &["agent", "members", "events", "wait-joined", "join", "owners", "ping", "forget", "leave"],
    ),
    ("Members' keys", &["set", "update", "delete", "announce", "get", "keys", "find", "watch"]),
    ("Shared keys and topics", &["shared", "publish", "subscribe"]),
    ("Services", &["services", "act", "act-all", "tell-all", "route", "retire"]),
    (
        "Operations",
        &["health", "stats", "drain", "undrain", "keygen", "keyring", "completions", "version"],
    ),
];

/// The help topics in display order, each with its option IDs. A trailing `*` matches any suffix,
/// and an option belongs to the first topic that matches it.
const TOPICS: [(&str, &[&str]); 9] = [
    ("Node", &["name", "zone", "set", "config", "check", "log*", "json"]),
    (
        "Network and cluster",
        &[
            "bind",
            "advertise",
            "interface",
            "seed*",
            "data_dir",
            "cluster",
            "key_file",
            "default_key_file",
            "key_from_stdin",
            "allow_*",
        ],
    ),
    ("Control and monitoring", &["control*", "http*", "stdio", "follow_parent"]),
    (
        "Services",
        &[
            "listen*",
            "serve",
            "serve_*",
            "pin",
            "fallback",
            "client",
            "service_advertise",
            "service_timeout",
            "service_prefer_zone",
        ],
    ),
    ("Event commands", &["on_event*"]),
    (
        "Gossip tuning",
        &[
            "interval",
            "batch_period",
            "fanout",
            "grace",
            "leave_timeout",
            "max_datagram",
            "send_budget",
        ],
    ),
    ("Failure detector tuning", &["detector_*"]),
    ("Service tuning", &["service_*"]),
    ("Limits", &["limits_*"]),
];

/// The options that `-h` shows. `--help` shows all of them.
const COMMON: [&str; 20] = [
    "name",
    "zone",
    "set",
    "config",
    "log",
    "json",
    "bind",
    "advertise",
    "interface",
    "seed",
    "data_dir",
    "cluster",
    "key_file",
    "control",
    "http",
    "http_token_file",
    "listen",
    "pin",
    "serve",
    "on_event",
];

/// Lists the commands in groups. This takes a template, because clap has only one heading for them.
pub fn group_commands(cli: Command) -> Command {
    let header = cli.get_styles().get_header();
    let literal = cli.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = cli.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:<11}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    cli.help_template(template)
}

/// Groups the options of `agent` by topic, and leaves all but the common ones out of `-h`.
pub fn arrange(mut agent: Command) -> Command {
    let mut options = Vec::new();
    for option in agent.get_arguments() {
        let id = option.get_id().to_string();
        let topic = TOPICS.iter().enumerate().find(|(_, (_, ids))| contains(ids, &id));
        if let Some((position, (heading, _))) = topic {
            options.push((position, *heading, id));
        }
    }
    // clap shows the headings in the order of their options, and `mut_arg` moves one to the end.
    options.sort();
    for (_, heading, id) in options {
        let is_common = COMMON.contains(&id.as_str());
        agent = agent.mut_arg(id, |arg| arg.help_heading(heading).hide_short_help(!is_common));
    }
    agent
        .after_help("`grapevine agent --help` also lists advanced options, tuning and limits.")
        .after_long_help("")
}

fn contains(ids: &[&str], id: &str) -> bool {
    ids.iter().any(|listed| match listed.strip_suffix('*') {
        Some(prefix) => id.starts_with(prefix),
        None => id == *listed,
    })
}

//! Organizes the agent's many options in its help output.

use clap::Command;

/// The help topics in display order, each with its option IDs. A trailing `*` matches any suffix,
/// and an option belongs to the first topic that matches it.
const TOPICS: [(&str, &[&str]); 9] = [
    ("Node", &["name", "zone", "set", "config", "log", "json"]),
    (
        "Network and cluster",
        &["bind", "advertise", "interface", "seed", "data_dir", "cluster", "key_file"],
    ),
    ("Control and monitoring", &["control*", "http*", "stdio", "follow_parent"]),
    (
        "Services",
        &[
            "listen*",
            "serve",
            "serve_*",
            "pin",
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

//! Settings as text, for the builders, the agent and the bindings. This is not public API.
//!
//! [`NODE`] and its counterpart in `grapevine-service` define every setting's name, syntax and help
//! text. A test checks docs/reference/SETTINGS.md against them.

mod variables;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::config::{Config, DEFAULT_PORT, check_host, resolve, with_port};
use crate::error::Error;
use crate::leftovers::{leftover, leftover_in_path};
use crate::redact::hide_keys;
use variables::variable_of;
pub use variables::{
    Misspelling, PREFIX, check_other_variables, check_spelling, has_content, is_empty_variable,
    is_unused, read_variable,
};

/// The description of a setting.
#[derive(Debug)]
pub struct Setting {
    /// The name, such as `limits.peers`. Lookups also accept `_` in place of the dot.
    pub name: &'static str,
    /// A placeholder for the value, such as `DURATION`.
    pub form: &'static str,
    /// What the setting does, and its range.
    pub help: &'static str,
}

/// A setting, and its place in the configuration `C`.
pub struct Field<C> {
    pub setting: Setting,
    pub parse: fn(&mut C, &str) -> Result<(), String>,
    /// Returns the value, or `None` if it is unset or a list.
    pub show: fn(&C) -> Option<String>,
}

/// How a value of type `T` is written.
pub struct Syntax<T> {
    pub form: &'static str,
    /// Replaces the value, or appends to it if it is a list.
    pub parse: fn(&mut T, &str) -> Result<(), String>,
    pub show: fn(&T) -> Option<String>,
}

/// Defines a table of fields, each as `name, syntax => field, help;`.
#[doc(hidden)]
#[macro_export]
macro_rules! setting_fields {
    ($($name:literal, $syntax:ident $(=> $($field:ident).+)?, $help:literal;)*) => {
        &[$($crate::settings::Field {
            setting: $crate::settings::Setting { name: $name, form: $syntax.form, help: $help },
            parse: |config, text| ($syntax.parse)(&mut (*config)$($(.$field)+)?, text),
            show: |config| ($syntax.show)(&(*config)$($(.$field)+)?),
        }),*]
    };
}

/// A node's settings.
pub const NODE: &[Field<Config>] = setting_fields! {
    "name", OPTIONAL_NAME => name,
        "A unique name for this node, such as its hostname or pod name. A node without a name \
         is known by its address.";
    "zone", OPTIONAL_NAME => zone,
        "The availability zone or region that this node runs in, such as eu-west-1a, up to 32 \
         characters. Setting it keeps most traffic within each zone.";
    "bind", BIND_ADDRESS => bind,
        "The UDP address for gossip. Use 0.0.0.0 or [::] for all interfaces. An address \
         without a port uses port 9000, and port 0 picks a free one. If you set `listen` but \
         not `bind`, gossip uses the next port up.";
    "advertise", ADVERTISED_ADDRESS => advertise,
        "The address that peers use to reach this node. Set it behind NAT. When bound to all \
         interfaces, the node defaults to the local address that routes to its seeds, which \
         can change until it has met a peer.";
    "interface", OPTIONAL_NAME => interface,
        "When bound to all interfaces, advertise the address on this interface or subnet, such \
         as eth0 or 10.0.0.0/8.";
    "seed", SEEDS => seeds,
        "The address of a member to join through, or a hostname that resolves to several. The \
         default port is 9000.";
    "data_dir", DIRECTORY => data_dir,
        "A directory where the node saves the shared keys and its peers, so that they survive \
         a restart of the whole cluster. Except on loopback, this needs a cluster name of your \
         own.";
    "cluster", NAME => cluster,
        "The cluster name, 1 to 64 bytes long. Nodes in different clusters ignore each other.";
    "key_file", KEY_FILE,
        "A file containing the cluster's encryption keys. It must be private to you, and it is \
         reloaded when it changes. Except on loopback, a node needs this or `allow_plaintext`.";
    "allow_plaintext", BOOLEAN => allow_plaintext,
        "Lets a node without encryption keys accept other hosts. All traffic is then sent in \
         the clear, and anyone who can reach the node can join the cluster and run its actions.";
    "set", ENTRIES,
        "A key to set at startup. The value is parsed as JSON if possible and stored as a \
         string otherwise. Text like 1.10 stays a string; use KEY:=JSON to force JSON parsing.";
    "interval", DURATION => interval,
        "The time between heartbeats, 10ms to 1h. Use the same value on every node.";
    "batch_period", OPTIONAL_DURATION => batch_period,
        "How often routine changes are sent, 1ms to 1s. Rewriting a node's own key, or a \
         shared key with a TTL, within 10s is routine. A longer period saves CPU time but \
         delays those changes. The default is 100ms, or a quarter of `interval` if that is \
         shorter.";
    "fanout", COUNT => fanout,
        "How many random members a node forwards an infrequent change to, 1 to 16.";
    "grace", DURATION => grace,
        "How long to remember peers that have failed or left, 10 intervals to 30 days.";
    "max_datagram", COUNT => max_datagram,
        "The maximum size of an outgoing datagram in bytes, 576 to 65507.";
    "send_budget", COUNT => send_budget,
        "How many bytes a node may send to spread changes each second (or each interval, if \
         that is shorter), `max_datagram` to 1 GiB.";
    "detector.threshold", NUMBER => detector.threshold,
        "The suspicion level at which a peer is declared failed, 0.5 to 100.";
    "detector.tolerance", NUMBER => detector.tolerance,
        "How much extra silence to tolerate from a peer, 0 to 1000 intervals.";
    "detector.isolation", NUMBER => detector.isolation,
        "How long an isolated node keeps treating its peers as alive, 0 to 1000 intervals.";
    "limits.peers", COUNT => limits.peers,
        "The maximum number of peers, 1 to 65536.";
    "limits.keys", COUNT => limits.keys,
        "The maximum number of keys per member, 1 to 1048576.";
    "limits.value_bytes", COUNT => limits.value_bytes,
        "The maximum encoded size of a value, 1 byte to 16 MiB. For a shared key, only the \
         writer's applies.";
    "limits.map_bytes", COUNT => limits.map_bytes,
        "The memory limit for one member's map in bytes, 1 KiB to 4 GiB.";
    "limits.total_bytes", COUNT => limits.total_bytes,
        "The memory limit for all peers' maps combined in bytes, 1 KiB to 1 TiB.";
    "limits.transfer_datagrams", COUNT => limits.transfer_datagrams,
        "The maximum number of datagrams in flight while fetching maps and large values, 8 to \
         1024.";
    "limits.events", COUNT => limits.events,
        "The maximum number of events queued for a slow reader, 1 to 1048576.";
};

impl Setting {
    /// The name of the environment variable, such as `GRAPEVINE_LIMITS_PEERS`.
    pub fn variable(&self) -> String {
        variable_of(self.name)
    }

    /// Whether the setting can have several values.
    pub fn is_list(&self) -> bool {
        self.separator().is_some() || self.form == ENTRIES.form
    }

    /// What separates several values in an option or a variable.
    pub fn separator(&self) -> Option<char> {
        if self.form == SEEDS.form {
            return Some(',');
        }
        self.form.ends_with("PATTERN").then_some(';')
    }

    /// Splits an option or a variable into its values, and leaves out the blank ones.
    pub fn values<'a>(&self, text: &'a str) -> Result<Vec<&'a str>, Error> {
        let mut values = Vec::new();
        for value in text.split(|sign| Some(sign) == self.separator()) {
            if !self.is_blank(value)? {
                values.push(value);
            }
        }
        Ok(values)
    }

    /// Whether to ignore a value, because variables are often set without one. That is an error if
    /// it would turn a protection off, or select another cluster.
    pub fn is_blank(&self, text: &str) -> Result<bool, Error> {
        let is_empty_list = self.name == "pin" && text.trim() == "[]";
        if !text.trim().is_empty() && !is_empty_list {
            return Ok(false);
        }
        let problem = match self.name {
            "key_file" => "it is empty; give a path, or leave it out to run without encryption",
            "pin" => "it is empty; give a pattern, or leave it out to allow every action",
            "data_dir" => "it is empty; give a directory, or leave it out to save nothing",
            "cluster" => "it is empty; give a name, or leave it out to use the default name",
            _ => return Ok(true),
        };
        Err(self.invalid(problem))
    }

    /// Whether this value of the setting's variable is the same as having no variable.
    pub fn counts_as_unset(&self, text: &str) -> bool {
        match self.name {
            "key_file" | "pin" => false,
            // The first node of a cluster may be given an empty list.
            "seed" => !has_content(text.as_ref()),
            _ => is_empty_variable(text.as_ref()),
        }
    }

    /// The error for a bad value, which may be an encryption key in the wrong place.
    pub fn invalid(&self, problem: &str) -> Error {
        Error::Config { setting: self.name, problem: hide_keys(problem) }
    }
}

impl<C> Field<C> {
    /// Finds a setting in a table.
    pub fn named<'a>(table: &'a [Field<C>], name: &str) -> Result<&'a Field<C>, Error> {
        let matches = |known: &str| known == name || known.replace('.', "_") == name;
        let found = table.iter().find(|field| matches(field.setting.name));
        found.ok_or_else(|| Error::UnknownSetting { name: hide_keys(name) })
    }

    /// Changes the setting, or appends to it if it is a list.
    pub fn set(&self, config: &mut C, text: &str) -> Result<(), Error> {
        (self.parse)(config, text).map_err(|problem| self.setting.invalid(&problem))
    }
}

/// The error for seeds that are all blank, with which a node would start a cluster of its own.
pub fn blank_seeds() -> Error {
    let problem = "every entry is blank; give the address of a member, or leave the setting out \
                   to start a new cluster";
    Error::Config { setting: "seed", problem: problem.to_owned() }
}

/// Defines the syntax of a single value.
macro_rules! single {
    ($form:literal, |$text:ident| $parsed:expr, $show:expr) => {
        Syntax {
            form: $form,
            parse: |value, $text| {
                *value = $parsed;
                Ok(())
            },
            show: $show,
        }
    };
}

pub const COUNT: Syntax<usize> = single!("N", |text| parsed(text, "a whole number")?, shown);
pub const BOOLEAN: Syntax<bool> = single!("BOOL", |text| switch(text)?, shown);
pub const ADDRESS: Syntax<Option<SocketAddr>> =
    single!("ADDR", |text| Some(address(text)?), |addr| shown(addr.as_ref()?));
pub const DURATION: Syntax<Duration> =
    single!("DURATION", |text| duration(text)?, |time| shown(&humantime::format_duration(*time)));
const OPTIONAL_DURATION: Syntax<Option<Duration>> =
    single!("DURATION", |text| Some(duration(text)?), |time| (DURATION.show)(time.as_ref()?));
const NUMBER: Syntax<f64> = single!("X", |text| parsed(text, "a number")?, shown);
const NAME: Syntax<String> = single!("NAME", |text| name(text)?, shown);
const OPTIONAL_NAME: Syntax<Option<String>> =
    single!("NAME", |text| Some(name(text)?), Clone::clone);
const BIND_ADDRESS: Syntax<SocketAddr> =
    single!("ADDR", |text| address(&with_port(text.trim(), DEFAULT_PORT))?, shown);
const ADVERTISED_ADDRESS: Syntax<Option<SocketAddr>> =
    single!("ADDR", |text| Some(address(&with_port(text.trim(), 0))?), ADDRESS.show);
const DIRECTORY: Syntax<Option<PathBuf>> =
    single!("DIR", |text| Some(path(text)?), |path| shown(&path.as_ref()?.display()));
const SEEDS: Syntax<Vec<String>> = Syntax {
    form: "HOST:PORT",
    parse: |seeds, text| {
        seeds.push(text.trim().to_owned());
        Ok(())
    },
    show: |_| None,
};
// These two need more than a `Config`, so whoever can honor them handles them by name.
const KEY_FILE: Syntax<Config> = Syntax {
    form: "FILE",
    parse: |_, _| Err("this program can't encrypt; build it with the `encryption` feature".into()),
    show: |_| None,
};
const ENTRIES: Syntax<Config> = Syntax {
    form: "KEY=VALUE",
    parse: |_, _| Err("the Rust library doesn't parse JSON; call `initial` instead".into()),
    show: |_| None,
};

fn shown(value: &impl fmt::Display) -> Option<String> {
    Some(value.to_string())
}

fn parsed<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is not {expected}"))
}

/// Parses a switch.
pub fn switch(text: &str) -> Result<bool, String> {
    match text.trim().to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(format!("{text:?} is not true or false")),
    }
}

fn address(text: &str) -> Result<SocketAddr, String> {
    let text = &name(text.trim())?;
    check_host(text)?;
    resolve(text.as_str())
}

/// Parses a name, which is taken as it is unless an environment file has left something in it.
pub fn name(text: &str) -> Result<String, String> {
    leftover(text).map_or_else(|| Ok(text.to_owned()), |problem| Err(format!("{text:?} {problem}")))
}

/// Parses a path, like a [`name`].
pub fn path(text: &str) -> Result<PathBuf, String> {
    if text.trim().is_empty() {
        return Err("it is empty; give a path, or leave it out".to_owned());
    }
    leftover_in_path(text)
        .map_or_else(|| Ok(text.into()), |problem| Err(format!("{text:?} {problem}")))
}

/// Parses a duration, such as `500ms` or `1h 30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    // To humantime, this unit means months.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        let minutes = text.trim().replace('M', "m");
        let months = text.trim().replace('M', "months");
        return Err(format!("{text:?} is ambiguous; write {minutes} for minutes, or {months}"));
    }
    let advice = |error| format!("{text:?}: {error}; write a duration like 500ms or 10s");
    humantime::parse_duration(text).map_err(advice)
}

//! Access to every setting by name, for command lines, configuration files and other languages.
//!
//! [`Setting::ALL`] is the authoritative list. The CLI, the C library and the Python module all get
//! their setting names, parsing and error messages from it, and a test checks
//! docs/reference/SETTINGS.md against it.
//!
//! ```
//! use grapevine_embed::settings::Settings;
//!
//! let mut settings = Settings::default();
//! settings.set("interval", "500ms")?;
//! settings.set("limits.keys", "1000")?;
//! settings.set("set", "port=80")?;
//! let service = settings.start()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use grapevine_cluster::keyring::KeyFile;
use grapevine_cluster::support::{check_host, hide_keys, resolve, with_port};
use grapevine_cluster::{Builder, Config, DEFAULT_PORT, Error, Value};
use grapevine_service::{Pattern, Service, ServiceBuilder, ServiceConfig, port_above};

use crate::json::entry_from_text;

/// The settings of a node and its service.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Settings {
    /// The node's settings.
    pub node: Config,
    /// The service's settings.
    pub service: ServiceConfig,
    /// The file containing the cluster's encryption keys.
    pub key_file: Option<KeyFile>,
    has_bind: bool,
    has_blank_seed: bool,
    needs_keys: bool,
}

/// The definition of one setting.
#[non_exhaustive]
pub struct Setting {
    /// The name, such as `limits.peers`. Lookups also accept `_` in place of the dot.
    pub name: &'static str,
    /// A placeholder for the value, such as `DURATION`.
    pub form: &'static str,
    /// The help text, which explains what the setting does and gives its range.
    pub help: &'static str,
    /// Whether the setting can be repeated, with each value appended to a list.
    pub is_list: bool,
    set: fn(&mut Settings, &str) -> Result<(), String>,
    show: fn(&Settings) -> Option<String>,
}

/// Defines settings as `name, field, help`. The type of the field decides how it is parsed.
macro_rules! settings {
    ($($name:literal, $($field:ident).+: $type:ty, $help:literal;)*) => {
        &[$(Setting {
            name: $name,
            form: <$type>::FORM,
            help: $help,
            is_list: <$type>::IS_LIST,
            set: |settings, text| <$type as Field>::set(&mut settings.$($field).+, text),
            show: |settings| <$type as Field>::show(&settings.$($field).+),
        }),*]
    };
}

impl Setting {
    /// All settings.
    pub const ALL: &[Setting] = settings! {
        "name", node.name: Option<String>,
            "A unique name for this node, such as its hostname or pod name. A node without a name \
             is known by its address.";
        "zone", node.zone: Option<String>,
            "The availability zone or region that this node runs in, such as eu-west-1a, up to 32 \
             characters. Setting it keeps most traffic within each zone.";
        "bind", node.bind: SocketAddr,
            "The UDP address for gossip. Use 0.0.0.0 or [::] for all interfaces. An address \
             without a port uses port 9000, and port 0 picks a free one. If you set `listen` but \
             not `bind`, gossip uses the next port up.";
        "advertise", node.advertise: Option<SocketAddr>,
            "The address that peers use to reach this node. Set it behind NAT. When bound to all \
             interfaces, the node defaults to the local address that routes to its seeds, which \
             can change until it has met a peer.";
        "interface", node.interface: Option<String>,
            "When bound to all interfaces, advertise the address on this interface or subnet, such \
             as eth0 or 10.0.0.0/8.";
        "seed", node.seeds: Vec<String>,
            "The address of a member to join through, or a hostname that resolves to several. The \
             default port is 9000.";
        "data_dir", node.data_dir: Option<PathBuf>,
            "A directory where the node saves the shared keys and its peers, so that they survive \
             a restart of the whole cluster. Except on loopback, this needs a cluster name of your \
             own.";
        "cluster", node.cluster: String,
            "The cluster name, 1 to 64 bytes long. Nodes in different clusters ignore each other.";
        "key_file", key_file: Option<KeyFile>,
            "A file containing the cluster's encryption keys. It must be private to you, and it is \
             reloaded when it changes. Without encryption keys, all traffic is sent in the clear.";
        "set", node.initial: Vec<(String, Value)>,
            "A key to set at startup. The value is parsed as JSON if possible and stored as a \
             string otherwise. Text like 1.10 stays a string; use KEY:=JSON to force JSON parsing.";
        "interval", node.interval: Duration,
            "The time between heartbeats, 10ms to 1h. Use the same value on every node.";
        "batch_period", node.batch_period: Option<Duration>,
            "How often routine changes are sent, 1ms to 1s. Rewriting a node's own key, or a \
             shared key with a TTL, within 10s is routine. A longer period saves CPU time but \
             delays those changes. The default is 100ms, or a quarter of `interval` if that is \
             shorter.";
        "fanout", node.fanout: usize,
            "How many random members a node forwards an infrequent change to, 1 to 16.";
        "grace", node.grace: Duration,
            "How long to remember peers that have failed or left, 10 intervals to 30 days.";
        "max_datagram", node.max_datagram: usize,
            "The maximum size of an outgoing datagram in bytes, 576 to 65507.";
        "send_budget", node.send_budget: usize,
            "How many bytes a node may send to spread changes each second (or each interval, if \
             that is shorter), `max_datagram` to 1 GiB.";
        "detector.threshold", node.detector.threshold: f64,
            "The suspicion level at which a peer is declared failed, 0.5 to 100.";
        "detector.tolerance", node.detector.tolerance: f64,
            "How much extra silence to tolerate from a peer, 0 to 1000 intervals.";
        "detector.isolation", node.detector.isolation: f64,
            "How long an isolated node keeps treating its peers as alive, 0 to 1000 intervals.";
        "limits.peers", node.limits.peers: usize,
            "The maximum number of peers, 1 to 65536.";
        "limits.keys", node.limits.keys: usize,
            "The maximum number of keys per member, 1 to 1048576.";
        "limits.value_bytes", node.limits.value_bytes: usize,
            "The maximum encoded size of a value, 1 byte to 16 MiB.";
        "limits.map_bytes", node.limits.map_bytes: usize,
            "The memory limit for one member's map in bytes, 1 KiB to 4 GiB.";
        "limits.total_bytes", node.limits.total_bytes: usize,
            "The memory limit for all peers' maps combined in bytes, 1 KiB to 1 TiB.";
        "limits.transfer_datagrams", node.limits.transfer_datagrams: usize,
            "The maximum number of datagrams in flight while fetching maps and large values, 8 to \
             1024.";
        "limits.events", node.limits.events: usize,
            "The maximum number of events queued for a slow reader, 1 to 1048576.";
        "listen", service.listen: Option<SocketAddr>,
            "Accept calls from other members at this TCP address. Port 0 picks a free port.";
        "service.advertise", service.advertise: Option<SocketAddr>,
            "The address that other members send calls to, if it differs from `listen`. When \
             listening on all interfaces, the default is the node's advertised IP address.";
        "listen_plain", service.listen_plain: Option<SocketAddr>,
            "Accept unencrypted calls at this TCP address, even if encryption is on. This is for \
             callers outside the cluster, such as Seneca services. Prefer an address that only \
             this host can reach.";
        "pin", service.pins: Vec<Pattern>,
            "Accept only remote calls that match this pattern, such as role:api.";
        "client", service.clients: Vec<(String, Pattern)>,
            "Send matching calls to a service outside the cluster, such as a Seneca service.";
        "service.timeout", service.timeout: Duration,
            "The default timeout for calls, 1ms to 24h.";
        "service.prefer_zone", service.prefer_zone: bool,
            "Send calls to providers in this node's `zone`, as long as one of them is working.";
        "service.workers", service.workers: usize,
            "The maximum number of concurrent calls per action, 1 to 1024.";
        "service.queue", service.queue: usize,
            "The maximum number of calls per action that can wait for a worker, 1 to 1048576.";
        "service.message_bytes", service.message_bytes: usize,
            "The maximum message size in bytes, 1 KiB to 1 GiB.";
        "service.buffered_bytes", service.buffered_bytes: usize,
            "The memory budget for messages in bytes, four times `service.message_bytes` to 1 TiB.";
        "service.connections", service.connections: usize,
            "The maximum number of incoming connections, 1 to 65536.";
        "service.connect_timeout", service.connect_timeout: Duration,
            "The timeout for opening a connection, 1ms to 1min.";
    };

    /// Returns the setting with this name.
    ///
    /// # Errors
    /// Returns [`SettingError::Unknown`] if there is no such setting.
    pub fn named(name: &str) -> Result<&'static Setting, SettingError> {
        let matches = |known: &str| known == name || known.replace('.', "_") == name;
        let found = Setting::ALL.iter().find(|setting| matches(setting.name));
        found.ok_or_else(|| SettingError::Unknown(hide_keys(name)))
    }

    /// Returns this setting's value in `settings`, or `None` if it is unset or a list.
    pub fn value(&self, settings: &Settings) -> Option<String> {
        (self.show)(settings)
    }
}

/// Why a setting can't be changed by name.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    /// No setting has this name.
    #[error("unknown setting `{0}`; check its spelling against the list of settings")]
    Unknown(String),
    /// The value is invalid.
    #[error(transparent)]
    Invalid(#[from] Error),
}

impl fmt::Debug for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setting").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Settings {
    /// The defaults for a node inside an application. If `GRAPEVINE_KEY_FILE` is set, its operator
    /// expects encryption, so [`start`](Settings::start) then insists on keys.
    pub fn for_application() -> Settings {
        let needs_keys = std::env::var_os("GRAPEVINE_KEY_FILE").is_some();
        Settings { needs_keys, ..Settings::default() }
    }

    /// Changes a setting, or appends to it if it is a list. An empty `text` is ignored, because
    /// environment variables are often set without a value. An empty `key_file` or `pin` is an
    /// error, because it would turn a protection off. [`Settings::complete`] also refuses a list of
    /// seeds with only blank entries, because the node would start a cluster of its own.
    ///
    /// # Errors
    /// Returns [`SettingError::Unknown`] if there is no such setting, or [`SettingError::Invalid`]
    /// if `text` can't be parsed.
    pub fn set(&mut self, name: &str, text: &str) -> Result<(), SettingError> {
        let setting = Setting::named(name)?;
        if text.trim().is_empty() {
            let problem = match setting.name {
                "key_file" => "it is empty; give a path, or leave it out to run without encryption",
                "pin" => "it is empty; give a pattern, or leave it out to allow every action",
                "seed" => {
                    self.has_blank_seed = true;
                    return Ok(());
                }
                _ => return Ok(()),
            };
            return Err(Error::config(setting.name, problem.to_owned()).into());
        }
        let text = match setting.name {
            "bind" => &with_port(text.trim(), DEFAULT_PORT),
            "advertise" => &with_port(text.trim(), 0),
            _ => text,
        };
        (setting.set)(self, text)
            .map_err(|problem| Error::config(setting.name, hide_keys(&problem)))?;
        if setting.name == "bind" {
            self.has_bind = true;
        }
        Ok(())
    }

    /// Derives `bind` from `listen` unless it was [set](Settings::set), and checks all settings.
    ///
    /// # Errors
    /// Returns [`Error::Config`] for the first invalid setting.
    pub fn complete(mut self) -> Result<Settings, Error> {
        if let Some(listen) = self.service.listen
            && !self.has_bind
        {
            self.node.bind = port_above(listen)?;
        }
        if self.has_blank_seed && self.node.seeds.is_empty() {
            let problem = "every entry is blank; give the address of a member, or leave the setting \
                           out to start a new cluster";
            return Err(Error::config("seed", problem.to_owned()));
        }
        self.node.check()?;
        self.service.check()?;
        Ok(self)
    }

    /// Starts the node and its service.
    ///
    /// # Errors
    /// Returns any error from [`Settings::complete`], [`KeyFile::load`] or
    /// [`ServiceBuilder::start`]. Returns [`Error::Config`] if encryption keys are missing, although
    /// [`Settings::for_application`] has found that they are expected.
    pub fn start(self) -> Result<Service, Error> {
        let Settings { node, service, key_file, needs_keys, .. } = self.complete()?;
        if needs_keys && key_file.is_none() && node.keyring.is_none() {
            let problem = "GRAPEVINE_KEY_FILE is set, but only the agent reads it; pass its value \
                           as this setting, or unset it to run without encryption";
            return Err(Error::config("key_file", problem.to_owned()));
        }
        let mut gossip = Builder::from(node);
        if let Some(file) = key_file {
            gossip = gossip.key_file(file.path());
        }
        ServiceBuilder::from(service).gossip(gossip).start()
    }
}

/// The type of a setting.
trait Field {
    const FORM: &str;
    const IS_LIST: bool = false;

    fn set(&mut self, text: &str) -> Result<(), String>;

    fn show(&self) -> Option<String> {
        None
    }
}

/// Implements [`Field`] for a single value.
macro_rules! single {
    ($type:ty, $form:literal, $parse:expr, $show:expr) => {
        impl Field for $type {
            const FORM: &str = $form;

            fn set(&mut self, text: &str) -> Result<(), String> {
                let parse: fn(&str) -> Result<$type, String> = $parse;
                *self = parse(text)?;
                Ok(())
            }

            fn show(&self) -> Option<String> {
                let show: fn(&$type) -> Option<String> = $show;
                show(self)
            }
        }
    };
}

/// Implements [`Field`] for a list.
macro_rules! list {
    ($type:ty, $form:literal, $parse:expr) => {
        impl Field for Vec<$type> {
            const FORM: &str = $form;
            const IS_LIST: bool = true;

            fn set(&mut self, text: &str) -> Result<(), String> {
                let parse: fn(&str) -> Result<$type, String> = $parse;
                self.push(parse(text)?);
                Ok(())
            }
        }
    };
}

single!(usize, "N", |text| parsed(text, "a whole number"), shown);
single!(f64, "X", |text| parsed(text, "a number"), shown);
single!(bool, "BOOL", |text| parsed(&hide_keys(text).to_lowercase(), "true or false"), shown);
single!(String, "NAME", |text| Ok(text.to_owned()), shown);
single!(Option<String>, "NAME", |text| Ok(Some(text.to_owned())), Clone::clone);
single!(SocketAddr, "ADDR", address, shown);
single!(Option<SocketAddr>, "ADDR", |text| address(text).map(Some), |addr| shown(addr.as_ref()?));
single!(Option<KeyFile>, "FILE", |path| Ok(Some(KeyFile::new(path))), |file| {
    shown(&file.as_ref()?.path().display())
});
single!(Option<PathBuf>, "DIR", |path| Ok(Some(path.into())), |path| {
    shown(&path.as_ref()?.display())
});
single!(Duration, "DURATION", duration, |time| shown(&humantime::format_duration(*time)));
single!(Option<Duration>, "DURATION", |text| duration(text).map(Some), |time| (*time)?.show());
list!(String, "HOST:PORT", |text| Ok(text.trim().to_owned()));
list!(Pattern, "PATTERN", pattern);
list!((String, Pattern), "HOST:PORT=PATTERN", |text| {
    let (addr, pin) = pair(text, "HOST:PORT=PATTERN, like 10.0.0.7:10201=role:api")?;
    check_host(addr.trim())?;
    Ok((addr.trim().to_owned(), pattern(pin)?))
});
list!((String, Value), "KEY=VALUE", |text| {
    let (key, value) = entry_from_text(text)?;
    Ok((key.to_owned(), value))
});

fn shown(value: &impl fmt::Display) -> Option<String> {
    Some(value.to_string())
}

fn parsed<T: std::str::FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("{text:?} is not {expected}"))
}

fn address(text: &str) -> Result<SocketAddr, String> {
    check_host(text)?;
    resolve(text)
}

fn duration(text: &str) -> Result<Duration, String> {
    let advice = |error| format!("{text:?}: {error}; write a duration like 500ms or 10s");
    humantime::parse_duration(text).map_err(advice)
}

fn pattern(text: &str) -> Result<Pattern, String> {
    text.trim().parse().map_err(|error| format!("{text}: {error}"))
}

fn pair<'a>(text: &'a str, form: &str) -> Result<(&'a str, &'a str), String> {
    text.split_once('=').ok_or_else(|| format!("{text}: missing `=`; write {form}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_port_is_no_address() {
        for name in ["bind", "advertise", "listen", "listen_plain"] {
            let error = Settings::default().set(name, "9100").unwrap_err().to_string();
            assert!(error.contains("`9100` is neither a hostname nor an IP address"), "{error}");
            let error = Settings::default().set(name, ":9100").unwrap_err().to_string();
            assert!(error.contains("has no host"), "{error}");
        }
    }

    #[test]
    fn several_entries_in_one_text_are_refused() {
        for text in [
            "a=1,b=2",
            "role=web, rack=3",
            "a=1 service/web=2",
            "a=1;b:=2",
            "a=,b=2",
            "url=http://host/?x=1,role=web",
            "token=YWI=,role=web",
        ] {
            let error = Settings::default().set("set", text).unwrap_err().to_string();
            assert!(error.contains("looks like several keys"), "{error}");
        }
        for text in [
            "a=1,2",
            "a=host=db port=5432",
            r#"a="1,b=2""#,
            r#"a=["1,b=2"]"#,
            "a=-Xmx2g -Dlevel=3",
            "url=https://host/?fields=id,name&limit=10",
            "dn=ldap://host/dc=example,dc=com",
        ] {
            Settings::default().set("set", text).unwrap();
        }
        for text in ["a = 1", "a := 1"] {
            assert!(Settings::default().set("set", text).is_err());
        }
    }

    #[test]
    fn each_setting_changes_its_own_field_only() {
        for setting in Setting::ALL.iter().filter(|setting| !setting.is_list) {
            let text = match setting.form {
                "ADDR" => "127.0.0.9:77",
                "DURATION" => "77ms",
                "BOOL" => "false",
                _ => "77",
            };
            let mut settings = Settings::default();
            settings.set(&setting.name.replace('.', "_"), text).unwrap();
            let has_it = |other: &&Setting| other.value(&settings).as_deref() == Some(text);
            let changed: Vec<_> = Setting::ALL.iter().filter(has_it).map(|its| its.name).collect();
            assert_eq!(changed, [setting.name]);
        }
    }
}

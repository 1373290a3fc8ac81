//! The settings of a node and its services, by name.
#![forbid(unsafe_code)]

use std::fmt::Display;
use std::net::ToSocketAddrs;
use std::str::FromStr;
use std::time::Duration;

use grapevine::keyring::KeyFile;
use grapevine::service::{Pattern, ServiceConfig};
use grapevine::{Config, Value};

use crate::boundary::Problem;

#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) node: Config,
    pub(crate) service: ServiceConfig,
    pub(crate) key_file: Option<KeyFile>,
}

impl Settings {
    /// Changes the setting `name`. `seed`, `set`, `pin` and `client` add to a list.
    pub(crate) fn set(&mut self, name: &str, text: &str) -> Result<(), Problem> {
        self.apply(name, text).map_err(|problem| {
            Problem::new("config", format!("setting `{name}`, {text:?}: {problem}"))
        })
    }

    fn apply(&mut self, name: &str, text: &str) -> Result<(), String> {
        let Settings { node, service, key_file } = self;
        let limits = &mut node.limits;
        match name {
            "bind" => node.bind = addr(text)?,
            "advertise" => node.advertise = Some(addr(text)?),
            "seed" => node.seeds.push(text.to_owned()),
            "cluster" => node.cluster = text.to_owned(),
            "interval" => node.interval = time(text)?,
            "fanout" => node.fanout = parse(text)?,
            "detector.threshold" => node.detector.threshold = parse(text)?,
            "detector.isolation" => node.detector.isolation = parse(text)?,
            "detector.pause" => node.detector.pause = parse(text)?,
            "grace" => node.grace = time(text)?,
            "max_datagram" => node.max_datagram = parse(text)?,
            "rumor_bytes" => node.rumor_bytes = parse(text)?,
            "limits.peers" => limits.peers = parse(text)?,
            "limits.keys" => limits.keys = parse(text)?,
            "limits.key_bytes" => limits.key_bytes = parse(text)?,
            "limits.value_bytes" => limits.value_bytes = parse(text)?,
            "limits.map_bytes" => limits.map_bytes = parse(text)?,
            "limits.total_bytes" => limits.total_bytes = parse(text)?,
            "limits.transfer_datagrams" => limits.transfer_datagrams = parse(text)?,
            "limits.events" => limits.events = parse(text)?,
            "set" => {
                let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE")?;
                let value = Value::encode(value).map_err(|error| error.to_string())?;
                node.initial.push((key.to_owned(), value));
            }
            "key_file" => *key_file = Some(KeyFile::new(text)),
            "listen" => service.listen = Some(addr(text)?),
            "advertise_service" => service.advertise = Some(addr(text)?),
            "pin" => service.pins.push(parse::<Pattern>(text)?),
            "client" => {
                let (addr, pattern) =
                    text.split_once('=').ok_or("write it as HOST:PORT=PATTERN")?;
                service.clients.push((addr.to_owned(), parse(pattern)?));
            }
            "timeout" => service.timeout = time(text)?,
            "workers" => service.workers = parse(text)?,
            _ => return Err("there is no such setting; bindings/c/README.md lists them".to_owned()),
        }
        Ok(())
    }
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn time(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text)
        .map_err(|error| format!("{error}; write a time like 500ms or 10s"))
}

fn addr(text: &str) -> Result<std::net::SocketAddr, String> {
    let problem = match text.to_socket_addrs().map(|mut addrs| addrs.next()) {
        Ok(Some(addr)) => return Ok(addr),
        Ok(None) => "the name has no address".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("{problem}; write it as ADDRESS:PORT, like 127.0.0.1:9000"))
}

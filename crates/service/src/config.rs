//! Service settings.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use grapevine::Error;
use grapevine::support::at_most;

use crate::pattern::Pattern;

/// The maximum call timeout. Longer timeouts are clamped to it.
pub(super) const LONGEST: Duration = Duration::from_secs(86_400);

/// Shortens a timeout to leave time for reporting a failure before the original expires.
pub(super) fn with_time_to_answer(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(Duration::from_millis(500))
}

/// Settings for a [`Service`](crate::Service). You can also set them individually with
/// [`Service::builder`](crate::Service::builder).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ServiceConfig {
    /// The TCP address on which to accept calls. By default there is none, so the service can make
    /// calls but not receive them from other nodes.
    ///
    /// Port 0 selects a free port.
    pub listen: Option<SocketAddr>,
    /// A TCP address on which to accept unencrypted calls, even if the node has encryption keys.
    /// Default: none.
    ///
    /// Use this for Seneca and other clients that can't encrypt. Anyone who can reach the address
    /// can call the actions that `pins` allows, and anyone on the network path can read and modify
    /// the calls. The address isn't advertised to the cluster. Port 0 selects a free port.
    pub listen_plain: Option<SocketAddr>,
    /// The address that other nodes use to call this service. Defaults to the bound address, with
    /// the node's IP address in place of a wildcard. Port 0 stands for the bound port.
    pub advertise: Option<SocketAddr>,
    /// An allowlist for incoming calls. A message must match a pin, and can only run an action
    /// whose pattern includes that pin, or the action that the pin itself would call. The default
    /// is an empty list, which allows every action. Local calls are never restricted.
    pub pins: Vec<Pattern>,
    /// Services outside the cluster, such as Seneca services. Each entry is a `HOST:PORT` and a
    /// pattern for the messages to send there. These calls aren't encrypted. Default: none.
    pub clients: Vec<(String, Pattern)>,
    /// The default timeout for calls, from 1 ms to 24 h. Default: 22.222 s, as in Seneca 3.
    pub timeout: Duration,
    /// Whether calls stay within this node's [zone](grapevine::Config::zone) as long as it has a
    /// working provider. Sharded calls ignore zones. Default: `true`.
    ///
    /// Turn it off if a zone has too few providers for its callers.
    pub prefer_zone: bool,
    /// How many handlers can run concurrently for each action, from 1 to 1,024. Default: 16.
    ///
    /// A handler doesn't count while it waits for a nested call. Threads start on demand and exit
    /// after ten idle seconds.
    pub workers: usize,
    /// How many calls per action can wait for a thread, from 1 to 1,048,576. Calls beyond that are
    /// refused as `overloaded`. Default: 4,096.
    pub queue: usize,
    /// The maximum size of a message in bytes, including its envelope, from 1 KiB to 1 GiB.
    /// Default: 8 MiB.
    pub message_bytes: usize,
    /// The memory budget, in bytes, for messages that are being received, queued or handled, from
    /// `message_bytes` × 4 to 1 TiB. Default: 64 MiB.
    ///
    /// What counts is a message's size after parsing, which can be many times its length. If the
    /// budget is used up, a message waits for up to one second before it is refused as
    /// `overloaded`.
    ///
    /// There are three more budgets of the same size: for call results, for plaintext requests that
    /// are still arriving or came through `listen_plain`, and for data buffered for slow readers.
    pub buffered_bytes: usize,
    /// How long a message may take to arrive after its first byte. Only our tests change it.
    #[doc(hidden)]
    pub line_time: Duration,
    /// The maximum number of incoming connections, from 1 to 65,536. At the limit, a new connection
    /// replaces the longest-idle one, or is refused if none is idle. Default: 2,048.
    ///
    /// Whatever you set, they get at most half of the process's file descriptors (`ulimit -n`).
    pub connections: usize,
    /// The maximum number of connections to each provider. Only our tests change it.
    #[doc(hidden)]
    pub connections_per_provider: usize,
    /// The timeout for connecting to a provider, from 1 ms to 1 min. If the provider is a cluster
    /// member, the handshake that follows gets the same amount of time. Default: 1 s.
    pub connect_timeout: Duration,
    /// How many events are buffered for a slow subscriber, from 1 to 1,048,576. Default: 1,024.
    pub events: usize,
}

impl Default for ServiceConfig {
    fn default() -> Self {
        ServiceConfig {
            listen: None,
            listen_plain: None,
            advertise: None,
            pins: Vec::new(),
            clients: Vec::new(),
            timeout: Duration::from_millis(22_222),
            prefer_zone: true,
            workers: 16,
            queue: 4_096,
            message_bytes: 8 << 20,
            buffered_bytes: 64 << 20,
            line_time: Duration::from_secs(30),
            connections: 2_048,
            connections_per_provider: 2,
            connect_timeout: Duration::from_secs(1),
            events: 1_024,
        }
    }
}

impl ServiceConfig {
    /// Checks that every setting is valid.
    ///
    /// # Errors
    /// Returns [`Error::Config`] for the first invalid setting.
    pub fn check(&self) -> Result<(), Error> {
        let milliseconds = Duration::from_millis;
        within("service.timeout", self.timeout, milliseconds(1)..=LONGEST)?;
        within("service.workers", self.workers, 1..=1_024)?;
        within("service.queue", self.queue, 1..=1 << 20)?;
        within("service.message_bytes", self.message_bytes, 1 << 10..=1 << 30)?;
        let least = self.message_bytes.saturating_mul(4);
        within("service.buffered_bytes", self.buffered_bytes, least..=at_most(1 << 40))?;
        within("service.connections", self.connections, 1..=65_536)?;
        within(
            "service.connect_timeout",
            self.connect_timeout,
            milliseconds(1)..=Duration::from_secs(60),
        )?;
        within("events", self.events, 1..=1 << 20)?;
        if self.listen.is_none() && self.advertise.is_some() {
            return Err(config(
                "service.advertise",
                "there is no address to accept calls on; set `listen` as well".to_owned(),
            ));
        }
        if self.pins.iter().any(|pin| pin.pairs().next().is_none()) {
            let problem = "it is empty; give a pattern, or leave it out to allow every action";
            return Err(Error::Config { setting: "pin", problem: problem.to_owned() });
        }
        if self.listen.is_none() && self.listen_plain.is_none() && !self.pins.is_empty() {
            return Err(config(
                "pin",
                "pins apply to calls from other nodes; set `listen` as well".to_owned(),
            ));
        }
        if let Some(advertise) = self.advertise
            && advertise.ip().is_unspecified()
        {
            let problem =
                format!("{advertise} is not reachable; use an address that other nodes can reach");
            return Err(config("service.advertise", problem));
        }
        for (addr, _) in &self.clients {
            let port = addr.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            if port.is_none_or(|port| port == 0) {
                let problem = format!("{addr:?} is not HOST:PORT, such as 10.0.0.7:10201");
                return Err(config("client", problem));
            }
        }
        Ok(())
    }
}

fn within<T: PartialOrd + std::fmt::Debug>(
    setting: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), Error> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(config(
        setting,
        format!("{value:?} is not in the range {:?} to {:?}", range.start(), range.end()),
    ))
}

pub(crate) fn config(setting: &'static str, problem: String) -> Error {
    Error::Config { setting, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_named() {
        let refused = |change: fn(&mut ServiceConfig)| {
            let mut config = ServiceConfig::default();
            change(&mut config);
            config.check().map_err(|error| error.to_string())
        };
        assert_eq!(refused(|_| ()), Ok(()));
        assert!(refused(|config| config.workers = 0).unwrap_err().contains("workers"));
        assert!(refused(|config| config.timeout = Duration::ZERO).unwrap_err().contains("timeout"));
        assert!(refused(|config| config.message_bytes = 10).unwrap_err().contains("message_bytes"));
        assert!(
            refused(|config| config.advertise = "10.0.0.1:1".parse().ok())
                .unwrap_err()
                .contains("listen")
        );
        let client = |config: &mut ServiceConfig| {
            config.clients.push(("10.0.0.1".to_owned(), "a:1".parse().unwrap()))
        };
        assert!(refused(client).unwrap_err().contains("HOST:PORT"));
    }
}

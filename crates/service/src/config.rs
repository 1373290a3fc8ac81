//! The settings of a service.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use grapevine::Error;
use grapevine::support::at_most;

use crate::pattern::Pattern;

/// The longest timeout of a call. Longer ones are reduced to it.
pub(super) const LONGEST: Duration = Duration::from_secs(86_400);

/// Shortens a timeout for someone who has to report back before it ends, even if they fail.
pub(super) fn with_time_to_answer(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(Duration::from_millis(500))
}

/// The settings of a [`Service`](crate::Service).
/// [`Service::builder`](crate::Service::builder) sets them one by one.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ServiceConfig {
    /// The TCP address at which this service accepts calls. Default: none, and the service only
    /// makes calls.
    ///
    /// Port 0 selects a free port.
    pub listen: Option<SocketAddr>,
    /// A TCP address at which this service accepts calls without encryption, even if the node has
    /// keys. Default: none.
    ///
    /// It is for Seneca and other programs without keys. Anyone who can reach the address can call
    /// the actions that `pins` allow, and anyone on the path can read and change the calls. The
    /// cluster does not learn this address. Port 0 selects a free port.
    pub listen_plain: Option<SocketAddr>,
    /// The address at which other nodes call this service. Default: the bound address, with the IP
    /// address of the node if the service binds to all addresses. Port 0 stands for the bound
    /// port.
    pub advertise: Option<SocketAddr>,
    /// The patterns that other nodes may call: each message must match one of them. Default: none,
    /// and all actions are allowed. The calls of this program are not restricted.
    pub pins: Vec<Pattern>,
    /// Services outside of the cluster, such as those of Seneca: `HOST:PORT`, and the pattern of
    /// the messages to send there. They are called without encryption. Default: none.
    pub clients: Vec<(String, Pattern)>,
    /// The time that a call may take, 1 ms to 24 h. Default 22.222 s, as in Seneca 3.
    pub timeout: Duration,
    /// Whether calls go to providers in the [zone](grapevine::Config::zone) of this node, as
    /// long as one of them works. Default `true`. Sharded calls ignore zones.
    ///
    /// Turn it off if a zone has too few providers for its callers.
    pub prefer_zone: bool,
    /// The maximum number of threads that run the handler of each action, 1 to 1,024. Default 16.
    /// Threads start on demand, and end after ten idle seconds.
    pub workers: usize,
    /// The number of calls that wait for a thread of each action, 1 to 1,048,576. Default 4,096.
    /// Further calls fail as `overloaded`.
    pub queue: usize,
    /// The maximum size of a message with its envelope, in bytes, 1 KiB to 1 GiB. Default 8 MiB.
    pub line_bytes: usize,
    /// The memory for messages that arrive, wait, or are being handled, in bytes, `line_bytes` × 4
    /// to 1 TiB. Default 64 MiB.
    ///
    /// A message counts with its size in memory after parsing, which can be many times its length.
    /// It waits for memory for up to one second, and is then refused as `overloaded`.
    ///
    /// Two further budgets have the same size: one for the results of calls, and one for data that
    /// waits for slow readers. The second one does not count the first 1 MiB of each connection.
    pub buffered_bytes: usize,
    /// The time in which a message must arrive after its first byte, 10 ms to 1 h. Default 30 s.
    pub line_time: Duration,
    /// The number of connections from other nodes, 1 to 65,536. Default 2,048. A further
    /// connection replaces the one that was idle the longest, or is refused.
    pub connections: usize,
    /// The number of connections to one provider, 1 to 64. Default 2. A further one is opened when
    /// all are busy.
    pub connections_per_provider: usize,
    /// The time in which a connection must open, 1 ms to 1 min. Default 1 s. With keys, the
    /// handshake may take the same time again.
    pub connect_timeout: Duration,
    /// The number of events that wait for a slow subscriber, 1 to 1,048,576. Default 1,024.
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
            line_bytes: 8 << 20,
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
    /// Checks the range of every setting.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid one.
    pub fn validate(&self) -> Result<(), Error> {
        let milliseconds = Duration::from_millis;
        within("service.timeout", self.timeout, milliseconds(1)..=LONGEST)?;
        within("service.workers", self.workers, 1..=1_024)?;
        within("service.queue", self.queue, 1..=1 << 20)?;
        within("service.line_bytes", self.line_bytes, 1 << 10..=1 << 30)?;
        let least = self.line_bytes.saturating_mul(4);
        within("service.buffered_bytes", self.buffered_bytes, least..=at_most(1 << 40))?;
        within("service.line_time", self.line_time, milliseconds(10)..=Duration::from_secs(3_600))?;
        within("service.connections", self.connections, 1..=65_536)?;
        within("service.connections_per_provider", self.connections_per_provider, 1..=64)?;
        within(
            "service.connect_timeout",
            self.connect_timeout,
            milliseconds(1)..=Duration::from_secs(60),
        )?;
        within("events", self.events, 1..=1 << 20)?;
        if self.listen.is_none() && self.advertise.is_some() {
            return Err(config(
                "service.advertise",
                "there is no address to accept calls; set `listen` as well".to_owned(),
            ));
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
                let problem = format!("{addr:?} is not HOST:PORT; write it like 10.0.0.7:10201");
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
            config.validate().map_err(|error| error.to_string())
        };
        assert_eq!(refused(|_| ()), Ok(()));
        assert!(refused(|config| config.workers = 0).unwrap_err().contains("workers"));
        assert!(refused(|config| config.timeout = Duration::ZERO).unwrap_err().contains("timeout"));
        assert!(refused(|config| config.line_bytes = 10).unwrap_err().contains("line_bytes"));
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

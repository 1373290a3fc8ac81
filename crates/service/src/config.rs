//! Service settings.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use grapevine_cluster::Error;
use grapevine_cluster::support::at_most;

use crate::pattern::Pattern;

/// The maximum call timeout. Longer timeouts are clamped to it.
pub(super) const LONGEST: Duration = Duration::from_secs(86_400);

/// Shortens a timeout to leave time for reporting a failure before the original expires.
pub(super) fn with_time_to_answer(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(Duration::from_millis(500))
}

/// A service's settings, which the methods of [`ServiceBuilder`](crate::ServiceBuilder) describe.
/// Not public API.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ServiceConfig {
    pub listen: Option<SocketAddr>,
    pub listen_plain: Option<SocketAddr>,
    pub advertise: Option<SocketAddr>,
    pub pins: Vec<Pattern>,
    pub fallbacks: Vec<Pattern>,
    pub clients: Vec<(String, Pattern)>,
    pub timeout: Duration,
    pub prefer_zone: bool,
    pub workers: usize,
    pub queue: usize,
    pub message_bytes: usize,
    pub buffered_bytes: usize,
    /// How long a message may take to arrive after its first byte. Only our tests change it.
    #[doc(hidden)]
    pub line_time: Duration,
    pub connections: usize,
    /// The maximum number of connections to each provider. Only our tests change it.
    #[doc(hidden)]
    pub connections_per_provider: usize,
    pub connect_timeout: Duration,
    pub events: usize,
}

impl Default for ServiceConfig {
    fn default() -> Self {
        ServiceConfig {
            listen: None,
            listen_plain: None,
            advertise: None,
            pins: Vec::new(),
            fallbacks: Vec::new(),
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
    /// Describes the settings that differ from the defaults.
    pub(crate) fn differences(&self) -> Vec<String> {
        let defaults = ServiceConfig::default();
        let mut found = Vec::new();
        let addresses = [
            ("listen", self.listen),
            ("listen_plain", self.listen_plain),
            ("service.advertise", self.advertise),
        ];
        for (name, addr) in addresses {
            found.extend(addr.map(|addr| format!("{name}={addr}")));
        }
        found.extend(self.pins.iter().map(|pin| format!("pin={pin}")));
        found.extend(self.fallbacks.iter().map(|pattern| format!("fallback={pattern}")));
        found.extend(self.clients.iter().map(|(addr, pin)| format!("client={addr} for {pin}")));
        macro_rules! compare {
            ($($field:ident),+) => {$(
                if self.$field != defaults.$field {
                    found.push(format!("service.{}={:?}", stringify!($field), self.$field));
                }
            )+};
        }
        compare!(timeout, prefer_zone, workers, queue, message_bytes, buffered_bytes);
        compare!(connections, connect_timeout);
        found
    }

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
            return Err(Error::config("pin", problem.to_owned()));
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
    Error::config(setting, grapevine_cluster::support::hide_keys(&problem))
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

//! Node settings.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use crate::error::Error;
use crate::hostnames::look_up_host;
#[cfg(feature = "encryption")]
use crate::keyring::Keyring;
use crate::member::Name;
use crate::redact::{hide_keys, is_key};
use crate::seed_lookup::SeedLookup;
use crate::value::{RESERVED_PREFIX, Value};
use crate::zone::Zone;

/// The port used for a seed that doesn't specify one.
pub const DEFAULT_PORT: u16 = 9_000;
const DEFAULT_CLUSTER: &str = "grapevine";

/// The maximum length of a key in bytes.
pub const MAX_KEY_BYTES: usize = 256;
/// The highest setting of `limits.value_bytes`.
pub const MAX_VALUE_BYTES: usize = 16 << 20;
/// How many tombstones are kept of those that hide a shared value without a TTL.
pub const KEPT_DELETIONS: usize = 32_768;

/// A node's settings, which the methods of [`Builder`](crate::Builder) describe. Not public API.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Config {
    pub name: Option<String>,
    pub zone: Option<String>,
    pub bind: SocketAddr,
    pub advertise: Option<SocketAddr>,
    pub interface: Option<String>,
    pub seeds: Vec<String>,
    pub seed_lookups: Vec<SeedLookup>,
    pub data_dir: Option<PathBuf>,
    pub cluster: String,
    #[cfg(feature = "encryption")]
    pub keyring: Option<Keyring>,
    pub allow_plaintext: bool,
    pub interval: Duration,
    pub batch_period: Option<Duration>,
    pub fanout: usize,
    pub detector: DetectorConfig,
    pub grace: Duration,
    pub max_datagram: usize,
    pub send_budget: usize,
    pub limits: Limits,
    pub initial: Vec<(String, Value)>,
    /// Only simulations change this, because all members have to keep the same tombstones.
    pub kept_deletions: usize,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            name: None,
            zone: None,
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            interface: None,
            seeds: Vec::new(),
            seed_lookups: Vec::new(),
            data_dir: None,
            cluster: DEFAULT_CLUSTER.to_owned(),
            #[cfg(feature = "encryption")]
            keyring: None,
            allow_plaintext: false,
            interval: Duration::from_secs(1),
            batch_period: None,
            fanout: 3,
            detector: DetectorConfig::default(),
            grace: Duration::from_secs(3600),
            max_datagram: 1_400,
            send_budget: 1 << 20,
            limits: Limits::default(),
            initial: Vec::new(),
            kept_deletions: KEPT_DELETIONS,
        }
    }
}

/// Failure detection settings.
///
/// Each member sends heartbeats to a few other members, called its observers. When a heartbeat is
/// late, an observer probes the member, and it reports a failure once the suspicion level φ reaches
/// the threshold. φ = 8 means that the chance of a live member staying silent for that long is
/// 10⁻⁸.
///
/// ```
/// use grapevine_cluster::{DetectorConfig, Node};
///
/// let mut slow_network = DetectorConfig::default();
/// slow_network.tolerance = 2.0;
/// let node = Node::builder().detector(slow_network).start()?;
/// # Ok::<(), grapevine_cluster::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct DetectorConfig {
    /// The suspicion level φ at which a peer is reported as failed, from 0.5 to 100. Defaults to 8.
    ///
    /// A lower threshold detects failures sooner but causes more false positives.
    pub threshold: f64,
    /// How much extra time to allow for a late heartbeat, from 0 to 1,000
    /// [intervals](crate::Builder::interval). Defaults to 1. The allowance is never less
    /// than 250 ms.
    pub tolerance: f64,
    /// How long an [isolated](crate::event::Event::Isolated) node waits before it reports its peers
    /// as failed, from 0 to 1,000 intervals. Defaults to 5.
    ///
    /// This lets the cluster ride out a brief network-wide outage without reporting any failures.
    /// The trade-off is that the sole survivor of a crash takes this much longer to report it,
    /// unless it had only one peer.
    pub isolation: f64,
}

impl Default for DetectorConfig {
    fn default() -> Self {
        DetectorConfig { threshold: 8.0, tolerance: 1.0, isolation: 5.0 }
    }
}

/// Size limits for maps and queues. Apart from [`events`](Limits::events), they should be the same
/// on every node.
///
/// A local write that would exceed a limit returns an error. If an entry from a peer exceeds a
/// limit, the node skips it, counts it in [`Stats::refused`](crate::stats::Stats::refused), and
/// deletes the key's previous value. If the entry only lacked room, the node fetches it once it fits
/// with an eighth of the room to spare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// The maximum number of peers, from 1 to 65,536. Defaults to 16,384.
    ///
    /// At the limit, a new peer replaces one that has left or failed. If there is none to replace,
    /// the new peer is ignored.
    pub peers: usize,
    /// The maximum number of keys in each member's map, from 1 to 1,048,576. Defaults to 65,536.
    ///
    /// A map can also hold this many tombstones. Beyond that, the oldest tombstones are dropped
    /// early.
    pub keys: usize,
    /// The maximum size of an encoded value in bytes, from 1 byte to 16 MiB. Defaults to 64 KiB.
    pub value_bytes: usize,
    /// The maximum size of each member's map in bytes, from 1 KiB to 4 GiB. Defaults to 64 MiB.
    ///
    /// Each entry counts as its key and value plus 200 bytes. Tombstones have a separate allowance
    /// of the same size, and a peer's copy may use twice as much as both, because it lags behind.
    pub map_bytes: usize,
    /// The maximum combined size of all peers' maps in bytes, from 1 KiB to 1 TiB. Defaults to
    /// 1 GiB.
    ///
    /// At seven eighths of the limit, the node starts forgetting peers that have left or failed. At
    /// the limit, it skips new entries from live peers, and fetches them once an eighth is free
    /// again. Shared keys have a separate allowance of the same size, and writes may fill a quarter
    /// of that.
    pub total_bytes: usize,
    /// The maximum number of datagrams in flight while this node fetches maps and large values,
    /// from 8 to 1,024. Defaults to 256.
    ///
    /// Lower this if the socket's receive buffer can't hold that many.
    pub transfer_datagrams: usize,
    /// The maximum number of events queued for each subscriber, from 1 to 1,048,576. Defaults to
    /// 4,096. A queue also holds no more than 16 MiB of keys and values.
    ///
    /// When the queue is full, the oldest event is dropped and the subscriber receives
    /// [`Event::Missed`](crate::event::Event::Missed).
    pub events: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            peers: 16_384,
            keys: 65_536,
            value_bytes: 65_536,
            map_bytes: 64 << 20,
            total_bytes: 1 << 30,
            transfer_datagrams: 256,
            events: 4_096,
        }
    }
}

impl Limits {
    /// The maximum number of shared keys.
    pub(crate) fn shared_keys(&self) -> usize {
        self.keys.div_ceil(4)
    }

    /// The maximum size of all shared keys for a write. A receiver accepts at least four times as
    /// much, because it sees deletions and expiries later, and other members' writes sooner.
    pub(crate) fn shared_bytes(&self) -> usize {
        self.map_bytes.min(self.total_bytes) / 4
    }

    /// The size limit for a received value. Reserved keys get some extra room, so that the library
    /// can add a header to the application's largest value.
    pub(crate) fn largest_value_of(&self, key: &str) -> usize {
        const HEADER_BYTES: usize = 256;
        if key.starts_with(RESERVED_PREFIX) {
            self.value_bytes + HEADER_BYTES
        } else {
            self.value_bytes
        }
    }
}

impl Config {
    pub(crate) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || !self.seed_lookups.is_empty()
    }

    /// The period that the `send_budget` budget applies to.
    pub(crate) fn budget_period(&self) -> Duration {
        self.interval.min(Duration::from_secs(1))
    }

    /// Requires a cluster name with `data_dir`, so that a copied disk can't join the wrong cluster.
    pub(crate) fn check_cluster_is_named(&self, bound: SocketAddr) -> Result<(), Error> {
        let is_local = self.advertise.iter().chain([&bound]).all(|it| it.ip().is_loopback());
        if self.data_dir.is_some() && self.cluster == DEFAULT_CLUSTER && !is_local {
            let problem = "with a `data_dir`, the default name could let this node's saved keys \
                           overwrite another cluster's; give all members a name that no other \
                           cluster has, such as shop-production";
            return Err(invalid("cluster", problem.to_owned()));
        }
        Ok(())
    }

    /// Checks the range of every setting.
    ///
    /// # Errors
    /// Returns [`Error::Config`] for the first invalid setting.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let name = self.name.as_deref().unwrap_or_default();
        let data_dir = self.data_dir.as_ref().and_then(|path| path.to_str()).unwrap_or_default();
        for (setting, text) in [("cluster", &*self.cluster), ("name", name), ("data_dir", data_dir)]
        {
            check_not_a_key(text).map_err(|problem| invalid(setting, problem))?;
        }
        if !(1..=64).contains(&self.cluster.len()) {
            let problem =
                format!("the name is {} bytes long; use 1 to 64 bytes", self.cluster.len());
            return Err(invalid("cluster", problem));
        }
        self.name.as_deref().map(Name::given).transpose().map_err(|why| invalid("name", why))?;
        if let Some(zone) = self.zone.as_deref().filter(|zone| Zone::new(zone).is_none()) {
            let problem = format!(
                "{zone:?} is not 1 to 32 ASCII characters without spaces; use a name like eu-west-1a"
            );
            return Err(invalid("zone", problem));
        }
        if self.data_dir.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            let problem = "the path is empty; name a directory, or leave the setting out";
            return Err(invalid("data_dir", problem.to_owned()));
        }
        in_range("fanout", self.fanout, 1, 16)?;
        in_range("max_datagram", self.max_datagram, 576, 65_507)?;
        in_range("send_budget", self.send_budget, self.max_datagram, 1 << 30)?;
        let limits = &self.limits;
        in_range("limits.peers", limits.peers, 1, 65_536)?;
        in_range("limits.keys", limits.keys, 1, 1 << 20)?;
        in_range("limits.value_bytes", limits.value_bytes, 1, MAX_VALUE_BYTES)?;
        in_range("limits.map_bytes", limits.map_bytes, 1 << 10, at_most(4 << 30))?;
        in_range("limits.total_bytes", limits.total_bytes, 1 << 10, at_most(1 << 40))?;
        in_range("limits.transfer_datagrams", limits.transfer_datagrams, 8, 1_024)?;
        in_range("limits.events", limits.events, 1, 1 << 20)?;
        self.validate_times()?;
        for seed in &self.seeds {
            seed_with_port(seed)?;
        }
        in_range("detector.threshold", self.detector.threshold, 0.5, 100.0)?;
        in_range("detector.tolerance", self.detector.tolerance, 0.0, 1_000.0)?;
        in_range("detector.isolation", self.detector.isolation, 0.0, 1_000.0)
    }

    fn validate_times(&self) -> Result<(), Error> {
        let hour = Duration::from_secs(3600);
        if self.interval < Duration::from_millis(10) || self.interval > hour {
            return Err(invalid(
                "interval",
                format!("{:?} is not in the range 10 ms to 1 h", self.interval),
            ));
        }
        if let Some(period) = self.batch_period
            && !(Duration::from_millis(1)..=Duration::from_secs(1)).contains(&period)
        {
            let problem = format!("{period:?} is not in the range 1 ms to 1 s");
            return Err(invalid("batch_period", problem));
        }
        if self.grace < self.interval * 10 || self.grace > hour * 24 * 30 {
            let problem = format!(
                "{:?} is not in the range 10 intervals ({:?}) to 30 days",
                self.grace,
                self.interval * 10
            );
            return Err(invalid("grace", problem));
        }
        Ok(())
    }
}

/// Resolves an address given in a setting.
pub fn resolve(addr: impl ToSocketAddrs) -> Result<SocketAddr, String> {
    match look_up_host(addr).map(|addrs| addrs.first().copied()) {
        Ok(Some(addr)) => Ok(addr),
        Ok(None) => Err("the hostname does not resolve to an address".to_owned()),
        Err(error) => Err(format!("expected ADDRESS:PORT, like 127.0.0.1:9000 ({error})")),
    }
}

/// Refuses `HOST` or `HOST:PORT` if the host is missing, a bare port or an incomplete IP address.
/// The system's resolver would read `9100` as 0.0.35.140, and `10.0.5` as 10.0.0.5.
pub fn check_host(addr: &str) -> Result<(), String> {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    if host.is_empty() && !addr.is_empty() {
        return Err(format!(
            "`{addr}` has no host; add one, or 0.0.0.0 to listen on all interfaces"
        ));
    }
    let is_number = !host.is_empty() && host.bytes().all(|it| it.is_ascii_digit() || it == b'.');
    if is_number && host.parse::<IpAddr>().is_err() {
        return Err(format!(
            "`{host}` is neither a hostname nor an IP address; write HOST:PORT, like 10.0.0.7:9000"
        ));
    }
    Ok(())
}

/// Appends `port` to a hostname or IP address, unless it already includes a port.
pub fn with_port(host: &str, port: u16) -> String {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    match bare.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) if host.contains(':') => host.to_owned(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Checks a seed, and returns it as `HOST:PORT`.
pub(crate) fn seed_with_port(seed: &str) -> Result<String, Error> {
    check_not_a_key(seed)
        .and_then(|()| check_host(seed))
        .map_err(|problem| invalid("seed", problem))?;
    let whole = with_port(seed, DEFAULT_PORT);
    let (host, port) = whole.rsplit_once(':').unwrap_or_default();
    let is_name = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_host = !host.is_empty() && host.chars().all(is_name);
    let problem = match port.parse::<u16>() {
        // `::1:9000` is a valid IPv6 address, but the user probably meant 9000 as the port.
        _ if seed.ends_with(&format!(":{DEFAULT_PORT}")) && whole != seed => {
            "is ambiguous; enclose an IPv6 address in brackets, like [::1]:9000"
        }
        _ if seed.contains(',') => "looks like a list; give each seed separately",
        Ok(1..) if is_host || whole.parse::<SocketAddr>().is_ok() => return Ok(whole),
        _ => {
            "is not HOST or HOST:PORT; write it like node1.example:9000 or [::1]:9000, with a port \
             from 1 to 65535"
        }
    };
    Err(invalid("seed", format!("`{seed}` {problem}")))
}

fn in_range<T: Copy + Display + PartialOrd>(
    setting: &'static str,
    value: T,
    low: T,
    high: T,
) -> Result<(), Error> {
    if (low..=high).contains(&value) {
        Ok(())
    } else {
        Err(invalid(setting, format!("{value} is not in the range {low} to {high}")))
    }
}

/// Converts a byte limit to `usize`, saturating on 32-bit systems.
pub fn at_most(limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

fn invalid(setting: &'static str, problem: String) -> Error {
    Error::Config { setting, problem: hide_keys(&problem) }
}

/// Refuses an encryption key as the value of a setting that others get to see.
fn check_not_a_key(text: &str) -> Result<(), String> {
    if !is_key(text) {
        return Ok(());
    }
    Err("it looks like an encryption key, which belongs in a key file; use another value"
        .to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(config: Config) -> String {
        config.validate().unwrap_err().to_string()
    }

    #[test]
    fn only_a_whole_key_is_refused_as_a_setting() {
        let path = "/Volumes/Data/Projects/ShopApp/gossip/node0";
        assert!(check_not_a_key(path).is_ok());
        assert!(check_not_a_key(&format!("{path}=")).is_err());
    }

    #[test]
    fn defaults_are_valid() {
        Config::default().validate().unwrap();
    }

    #[test]
    fn error_names_the_setting_and_its_range() {
        let bad = Config { fanout: 0, ..Config::default() };
        assert_eq!(problem(bad), "invalid setting `fanout`: 0 is not in the range 1 to 16");
        let bad = Config { interval: Duration::from_millis(1), ..Config::default() };
        assert!(problem(bad).contains("10 ms to 1 h"));
        let bad = Config { grace: Duration::from_secs(1), ..Config::default() };
        assert!(problem(bad).contains("10 intervals (10s)"));
        for period in [Duration::ZERO, Duration::from_millis(1_001)] {
            let bad = Config { batch_period: Some(period), ..Config::default() };
            assert!(problem(bad).contains("1 ms to 1 s"));
        }
        for isolation in [f64::NAN, f64::INFINITY, -1.0] {
            let detector = DetectorConfig { isolation, ..DetectorConfig::default() };
            assert!(
                problem(Config { detector, ..Config::default() }).contains("detector.isolation")
            );
        }
        let bad = Config { cluster: String::new(), ..Config::default() };
        assert!(problem(bad).contains("cluster"));
    }

    #[test]
    fn seeds_are_hosts_with_an_optional_port() {
        for good in ["localhost:9000", "127.0.0.1:1", "[::1]:9000", "node-1.example.org:65535"] {
            assert_eq!(seed_with_port(good).unwrap(), good);
        }
        let short = ["h", "10.0.0.1", "fd00::1", "[::1]"].map(|it| seed_with_port(it).unwrap());
        assert_eq!(short, ["h:9000", "10.0.0.1:9000", "[fd00::1]:9000", "[::1]:9000"]);
        for bad in ["", "a b", "localhost:0", ":9000", "::1:9000", "[::1:9000", "h:99999", "h:x"] {
            assert!(seed_with_port(bad).is_err(), "{bad}");
        }
        for number in ["9004", "9004:9004", "10.0.5", "10.0.0.010:9000"] {
            let error = seed_with_port(number).unwrap_err().to_string();
            assert!(error.contains("neither a hostname nor an IP address"), "{error}");
        }
    }

    #[test]
    fn zone_is_short_and_printable() {
        let in_zone = |zone: &str| Config { zone: Some(zone.to_owned()), ..Config::default() };
        for good in ["1", "northamerica-northeast1-a", "dc_2/rack.7", &"x".repeat(32)] {
            in_zone(good).validate().unwrap();
        }
        for bad in ["", "a b", "a\n", "zürich", &"x".repeat(33), &"x".repeat(257)] {
            assert!(problem(in_zone(bad)).starts_with("invalid setting `zone`"), "{bad}");
        }
    }

    #[test]
    fn name_is_printable_and_no_address() {
        let named = |name: &str| Config { name: Some(name.to_owned()), ..Config::default() };
        for good in ["web-1", "zürich/db_2.example", "10.0.0.7", &"x".repeat(253)] {
            named(good).validate().unwrap();
        }
        for bad in ["", "a b", "a\n", "a\u{202e}", "10.0.0.7:9000", &"x".repeat(254)] {
            assert!(problem(named(bad)).starts_with("invalid setting `name`"), "{bad}");
        }
    }
}

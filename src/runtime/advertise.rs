//! Chooses the address that a node advertises if it binds to all addresses.
//!
//! The network and DNS often come up after the process does, so a node with seeds chooses again
//! until it has met a peer.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::Level;

use crate::config::{Config, seed_with_port};
use crate::error::Error;
use crate::member::PeerAddr;
use crate::protocol::logging::Subject;
use crate::protocol::{LogLine, Output};
use crate::runtime::Runtime;
use crate::runtime::resolver::Lookups;
use crate::runtime::stable_addresses::StableAddresses;
use crate::seed_lookup::SeedLookup;
use crate::sync::{self, MutexGuard};

/// How long startup waits for DNS when the choice depends on it.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// The choice is repeated at most this often, so that a flood of datagrams stays cheap.
const MIN_CHOICE_GAP: Duration = Duration::from_millis(20);
/// How many of a hostname's addresses to check routes for.
const MAX_ROUTES_PER_SEED: usize = 16;
/// Addresses that only a default route leads to (RFC 5737 and RFC 3849). Nothing is sent there.
const ANYWHERE: [&str; 2] = ["203.0.113.1:9", "[2001:db8::1]:9"];

/// One of this host's addresses, with its interface name.
type Candidate = (IpAddr, String);

/// Returns the address at which peers reach a socket that is bound to `bound`. The chooser is
/// returned too if that address may change later. `remembered` are the addresses of earlier peers.
pub(crate) fn address(
    config: &Config,
    bound: SocketAddr,
    remembered: &[String],
) -> Result<(SocketAddr, Option<Chooser>), Error> {
    let mut addr = config.advertise.unwrap_or(bound);
    if addr.port() == 0 {
        addr.set_port(bound.port());
    }
    if addr.ip().is_unspecified() && bound.ip().is_unspecified() {
        let chooser = Chooser::start(config, bound, addr.port(), remembered)?;
        return Ok((chooser.addr, Some(chooser)));
    }
    if config.interface.is_some() {
        let problem = "it only applies when binding to all addresses; set `bind` to 0.0.0.0 or \
                       [::], and omit `advertise`";
        return Err(Error::Config { setting: "interface", problem: problem.to_owned() });
    }
    Ok((addr, None))
}

impl Runtime {
    /// Chooses the address again, unless it is final or was chosen a moment ago. Call this before
    /// anything that may introduce the node to a peer.
    pub(super) fn review_address(self: &Arc<Self>) {
        let Some(chooser) = &self.chooser else { return };
        let chooser = chooser.lock();
        // Without seeds, nothing tells which address is better, until the application calls `join`.
        if chooser.has_seeds() && sync::now() - chooser.chosen_at >= MIN_CHOICE_GAP {
            self.choose_address(chooser);
        }
    }

    /// Chooses the address again, now that a seed's hostname has resolved.
    pub(super) fn review_address_for(self: &Arc<Self>, name: &str, addrs: &[SocketAddr]) {
        let Some(chooser) = &self.chooser else { return };
        let mut chooser = chooser.lock();
        chooser.on_resolved(name, addrs);
        self.choose_address(chooser);
    }

    /// Chooses the address again, with the seeds that the application is about to join.
    pub(crate) fn review_address_with(self: &Arc<Self>, seeds: &[String]) {
        let Some(chooser) = &self.chooser else { return };
        let mut chooser = chooser.lock();
        chooser.joins.push(Seed::all(seeds));
        self.choose_address(chooser);
    }

    /// Undoes [`Runtime::review_address_with`], unless the join has found a peer.
    pub(crate) fn review_address_without(self: &Arc<Self>, seeds: &[String]) {
        let Some(chooser) = &self.chooser else { return };
        let mut chooser = chooser.lock();
        chooser.end_join(seeds);
        self.choose_address(chooser);
    }

    fn choose_address(self: &Arc<Self>, mut chooser: MutexGuard<'_, Chooser>) {
        chooser.chosen_at = sync::now();
        if !self.read(|core, _| core.can_change_address()) {
            return;
        }
        let candidates = addresses_of_host(chooser.bound);
        let Some(revision) = chooser.refresh(candidates) else { return };
        self.act(&mut Output::new(), |core, now, out| {
            // Held until the core is locked, so that choices take effect in order, but released
            // before the logger runs.
            drop(chooser);
            // A node that is ready keeps its address until there is a better one.
            if !core.can_change_address() || (revision.is_provisional && core.has_joined(None)) {
                return;
            }
            out.log.push(revision.message);
            self.port.with(|it| it.set_source(revision.addr.ip()));
            if revision.is_new {
                core.change_address(now, revision.addr.into(), out);
                core.set_provisional(revision.is_provisional);
            }
        });
    }
}

/// Tracks this host's addresses and its routes to the seeds.
pub(crate) struct Chooser {
    bound: SocketAddr,
    interface: Option<String>,
    seeds: Vec<Seed>,
    remembered: Vec<Seed>,
    /// The seeds of each `Node::join` call that is under way.
    joins: Vec<Vec<Seed>>,
    /// This host's usable addresses at the time of the last choice. Listing them fails in a
    /// sandbox without netlink sockets, where only the routes count.
    candidates: io::Result<Vec<Candidate>>,
    choice: Choice,
    chosen_at: Instant,
    /// The advertised address. It is provisional if `choice` has none.
    addr: SocketAddr,
}

impl Chooser {
    fn start(
        config: &Config,
        bound: SocketAddr,
        port: u16,
        remembered: &[String],
    ) -> Result<Chooser, Error> {
        let mut seeds = Seed::all(&config.seeds);
        seeds.extend(config.seed_lookups.iter().map(|lookup| Seed::new(lookup.id.clone())));
        let mut chooser = Chooser {
            bound,
            interface: config.interface.clone(),
            seeds,
            remembered: Seed::all(remembered),
            joins: Vec::new(),
            candidates: addresses_of_host(bound),
            choice: Choice::Open,
            chosen_at: sync::now(),
            addr: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        };
        chooser.choose();
        let interface = config.interface.as_deref();
        let listed = chooser.candidates.as_deref().ok();
        // A route has an address, but no interface name.
        let can_match = listed.is_some() || interface.is_none_or(|it| it.contains('/'));
        if can_match && listed.is_none_or(|listed| selected(listed, interface).len() > 1) {
            chooser.wait_for_lookups(&config.seed_lookups);
        }
        let waiting_may_help =
            chooser.has_seeds() && can_match && interface.is_none_or(may_get_an_address);
        let is_hopeless = match chooser.choice {
            Choice::Routed(_) | Choice::Only(_) => false,
            Choice::Open => !waiting_may_help,
            Choice::Ambiguous => true,
        };
        if is_hopeless {
            return Err(no_choice(&chooser.candidates, interface));
        }
        let message = chooser.describe();
        log::log!(target: message.target, message.level, "{}", message.text);
        Ok(chooser)
    }

    fn has_seeds(&self) -> bool {
        !self.seeds.is_empty() || !self.extra_seeds().is_empty()
    }

    /// The seeds that count if no configured seed has a route.
    fn extra_seeds(&self) -> &[Seed] {
        self.joins.last().unwrap_or(&self.remembered)
    }

    fn end_join(&mut self, seeds: &[String]) {
        let ended = Seed::all(seeds);
        let is_ended = |join: &Vec<Seed>| {
            join.iter().map(|seed| &seed.name).eq(ended.iter().map(|seed| &seed.name))
        };
        if let Some(index) = self.joins.iter().position(is_ended) {
            self.joins.remove(index);
        }
    }

    /// Whether the advertised address is only a placeholder.
    pub(crate) fn is_provisional(&self) -> bool {
        self.choice.ip().is_none()
    }

    fn on_resolved(&mut self, name: &str, addrs: &[SocketAddr]) {
        for seed in self.seeds.iter_mut().chain(self.joins.iter_mut().flatten()) {
            if seed.is_hostname && seed.name == name {
                // Many systems resolve their own hostname to a loopback address, but others don't.
                let usable = addrs
                    .iter()
                    .filter(|addr| !addr.ip().is_loopback() && can_send(self.bound, addr.ip()));
                seed.is_this_host = addrs.iter().all(|addr| addr.ip().is_loopback());
                seed.addrs = usable.copied().take(MAX_ROUTES_PER_SEED).collect();
            }
        }
    }

    /// Chooses from the host's current addresses and routes, and returns what has changed.
    fn refresh(&mut self, candidates: io::Result<Vec<Candidate>>) -> Option<Revision> {
        let previous = self.choice;
        // A process that is out of descriptors sees neither addresses nor routes, although they
        // are still there.
        let had_list = self.candidates.is_ok() && !self.is_provisional();
        if candidates.is_err() && (had_list || self.routes().is_empty()) {
            return None;
        }
        self.candidates = candidates;
        self.choose();
        (self.choice != previous).then(|| Revision {
            addr: self.addr,
            is_provisional: self.is_provisional(),
            is_new: self.choice.ip() != previous.ip(),
            message: self.describe(),
        })
    }

    fn choose(&mut self) {
        let routes = self.routes();
        let candidates = self.candidates.as_deref().unwrap_or_default();
        self.choice = choose(candidates, self.interface.as_deref(), routes, self.choice.ip());
        if let Some(ip) = self.choice.ip() {
            self.addr.set_ip(ip);
        }
        let is_guess = matches!(self.choice, Choice::Only(_)) && self.interface.is_none();
        if is_guess && self.is_offline() {
            self.choice = Choice::Open;
        }
    }

    /// Whether there are seeds on other hosts, but not even a default route. The only address may
    /// then belong to a container bridge, which was up before the real network.
    fn is_offline(&self) -> bool {
        let anywhere = ANYWHERE.map(|addr| Seed::new(addr.to_owned()));
        let has_remote_seed =
            self.seeds.iter().chain(self.extra_seeds()).any(|seed| !seed.is_this_host);
        has_remote_seed && routes_to(&anywhere, self.bound).is_empty()
    }

    /// Looks all seeds up in parallel, until a route to one is known or the time is up.
    fn wait_for_lookups(&mut self, seed_lookups: &[SeedLookup]) {
        if self.choice.has_routes() {
            return;
        }
        let deadline = sync::now() + LOOKUP_WAIT;
        let mut lookups = Lookups::default();
        for seed in self.seeds.iter().filter(|seed| seed.is_hostname) {
            lookups.start(&seed.name, seed_lookups);
        }
        while !self.choice.has_routes()
            && let Some((name, addrs)) = lookups.next(deadline)
        {
            self.on_resolved(&name, &addrs);
            self.choose();
        }
    }

    /// The addresses from which this host would send to the seeds.
    fn routes(&self) -> Vec<IpAddr> {
        let routes = routes_to(&self.seeds, self.bound);
        if routes.is_empty() { routes_to(self.extra_seeds(), self.bound) } else { routes }
    }

    /// The log message for the current choice.
    fn describe(&self) -> LogLine {
        let addr = self.addr;
        let interface = self.interface.as_deref();
        let text = match self.choice {
            Choice::Routed(_) => format!("advertising {addr}, which has a route to the seeds"),
            Choice::Only(_) => {
                let owner = interface.unwrap_or("this host");
                format!("advertising {addr}, the address of {owner}")
            }
            Choice::Open => format!(
                "{addr} is a provisional address, because no route to a seed is known yet; \
                 {}; will choose again when the network and DNS are up",
                list(&self.candidates)
            ),
            Choice::Ambiguous => {
                let error = no_choice(&self.candidates, interface);
                format!("{addr} is a provisional address: {error}")
            }
        };
        let is_problem = self.is_provisional() && !self.awaits_lookup();
        let level = if is_problem { Level::Warn } else { Level::Info };
        LogLine { level, target: Subject::Join.target(), text }
    }

    /// Whether a slow lookup may be all that is missing. If it fails, the join warns.
    fn awaits_lookup(&self) -> bool {
        let is_unresolved = |seed: &Seed| seed.addrs.is_empty() && !seed.is_this_host;
        self.choice == Choice::Open && self.seeds.iter().any(is_unresolved)
    }
}

/// A choice that differs from the previous one.
struct Revision {
    addr: SocketAddr,
    is_provisional: bool,
    /// `false` if only the reason for the choice has changed.
    is_new: bool,
    message: LogLine,
}

/// What the addresses and routes of this host say about the address to advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    /// This address has a route to the seeds.
    Routed(IpAddr),
    /// No route to a seed is known, but there is only one address to choose from.
    Only(IpAddr),
    /// No route to a seed is known, and there are several addresses, or none, or no network.
    Open,
    /// Several addresses have routes to seeds.
    Ambiguous,
}

impl Choice {
    fn ip(self) -> Option<IpAddr> {
        match self {
            Choice::Routed(ip) | Choice::Only(ip) => Some(ip),
            Choice::Open | Choice::Ambiguous => None,
        }
    }

    fn has_routes(self) -> bool {
        matches!(self, Choice::Routed(_) | Choice::Ambiguous)
    }
}

/// A seed and its last known addresses.
struct Seed {
    /// `HOST:PORT`, or the ID of a lookup.
    name: String,
    /// Whether the addresses have to be looked up.
    is_hostname: bool,
    /// Whether it is known to have only loopback addresses.
    is_this_host: bool,
    addrs: Vec<SocketAddr>,
}

impl Seed {
    fn all(seeds: &[String]) -> Vec<Seed> {
        seeds.iter().flat_map(|seed| seed_with_port(seed)).map(Seed::new).collect()
    }

    fn new(name: String) -> Seed {
        let addr: Option<SocketAddr> = match name.strip_prefix("localhost:") {
            Some(port) => format!("127.0.0.1:{port}").parse().ok(),
            None => name.parse().ok(),
        };
        let is_this_host = addr.is_some_and(|addr| addr.ip().is_loopback());
        Seed { name, is_hostname: addr.is_none(), is_this_host, addrs: addr.into_iter().collect() }
    }

    fn is_loopback(&self) -> bool {
        self.addrs.first().is_some_and(|addr| addr.ip().is_loopback())
    }
}

fn addresses_of_host(bound: SocketAddr) -> io::Result<Vec<Candidate>> {
    let interfaces = if_addrs::get_if_addrs()?;
    let stable = StableAddresses::read(bound);
    let is_usable =
        |ip| can_send(bound, ip) && can_be_advertised(ip) && stable.for_address(ip) == ip;
    let usable = interfaces.into_iter().filter(|interface| is_usable(interface.ip()));
    Ok(usable.map(|interface| (interface.ip(), interface.name)).collect())
}

fn can_send(bound: SocketAddr, ip: IpAddr) -> bool {
    bound.is_ipv6() || ip.is_ipv4()
}

fn can_be_advertised(ip: IpAddr) -> bool {
    PeerAddr::from(SocketAddr::new(ip, 1)).unreachable_because().is_none()
}

/// The addresses from which this host would send to these seeds.
fn routes_to(seeds: &[Seed], bound: SocketAddr) -> Vec<IpAddr> {
    // The loopback interface is up long before the network. A node that settled for it could never
    // reach its other seeds.
    let is_local_cluster = seeds.iter().all(Seed::is_loopback);
    let stable = StableAddresses::read(bound);
    let mut routes = Vec::new();
    for seed in seeds.iter().filter(|seed| is_local_cluster || !seed.is_loopback()) {
        for addr in seed.addrs.iter().filter(|addr| can_send(bound, addr.ip())) {
            if let Some(source) = route_to(*addr) {
                routes.push(stable.for_address(source));
            }
        }
    }
    routes
}

fn route_to(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // Connecting sends nothing.
    socket.connect(to).ok()?;
    let source = socket.local_addr().ok()?.ip();
    can_be_advertised(source).then_some(source)
}

/// Picks one of this host's addresses, keeping `current` as long as it has a route to any seed.
fn choose(
    candidates: &[Candidate],
    interface: Option<&str>,
    mut routes: Vec<IpAddr>,
    current: Option<IpAddr>,
) -> Choice {
    let selected = selected(candidates, interface);
    if let Some(interface) = interface {
        routes.retain(|ip| selected.contains(ip) || is_in_subnet(*ip, interface));
    } else if routes.iter().any(is_public) {
        routes.retain(is_public);
    }
    if routes.is_empty() {
        return only(selected).map_or(Choice::Open, Choice::Only);
    }
    let current = current.filter(|ip| routes.contains(ip));
    match only(routes).or(current) {
        Some(ip) => Choice::Routed(ip),
        None => Choice::Ambiguous,
    }
}

/// The addresses that match the `interface` setting, or all public ones without it.
fn selected(candidates: &[Candidate], interface: Option<&str>) -> Vec<IpAddr> {
    let is_selected = |(ip, name): &&Candidate| match interface {
        Some(wanted) => wanted == name || is_in_subnet(*ip, wanted),
        None => is_public(ip),
    };
    candidates.iter().filter(is_selected).map(|(ip, _)| *ip).collect()
}

fn is_public(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback(),
    }
}

/// Whether the `interface` setting is a valid subnet or an existing interface, rather than a typo.
fn may_get_an_address(interface: &str) -> bool {
    if let Some((network, _)) = interface.split_once('/') {
        return network.parse().is_ok_and(|network| is_in_subnet(network, interface));
    }
    // Unlike `get_if_addrs`, this Linux table includes interfaces without an address.
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let mut rows = table.lines().filter_map(|line| line.split_once(':'));
    if rows.any(|(name, _)| name.trim() == interface) {
        return true;
    }
    let listed = if_addrs::get_if_addrs().unwrap_or_default();
    listed.iter().any(|other| other.name == interface)
}

/// The error for a host whose address the user has to choose.
fn no_choice(candidates: &io::Result<Vec<Candidate>>, interface: Option<&str>) -> Error {
    let (setting, problem) = match interface {
        Some(name) if candidates.is_err() => {
            ("interface", format!("cannot tell which address matches {name}"))
        }
        Some(name) => ("interface", format!("{name} does not match exactly one address")),
        None => ("advertise", "cannot tell which address peers should use for this node".into()),
    };
    let mut problem = format!("{problem}; {}; set `advertise` to one of them", list(candidates));
    if candidates.is_ok() {
        problem.push_str(", or `interface` to its interface or subnet");
    }
    Error::Config { setting, problem }
}

fn list(candidates: &io::Result<Vec<Candidate>>) -> String {
    let candidates = match candidates {
        Ok(candidates) => candidates,
        Err(error) => {
            return format!(
                "cannot list this host's addresses, which needs AF_NETLINK on Linux ({error})"
            );
        }
    };
    if candidates.is_empty() {
        return "this host has no address".to_owned();
    }
    let texts: Vec<String> = candidates.iter().map(|(ip, name)| format!("{ip} ({name})")).collect();
    format!("this host has {}", texts.join(", "))
}

/// The only IPv4 address. If there is none, the only IPv6 address.
fn only(mut ips: Vec<IpAddr>) -> Option<IpAddr> {
    if ips.iter().any(IpAddr::is_ipv4) {
        ips.retain(IpAddr::is_ipv4);
    }
    let first = *ips.first()?;
    let are_all_equal = ips.iter().all(|ip| *ip == first);
    are_all_equal.then_some(first)
}

/// Whether `ip` is in a subnet that is written like `10.0.0.0/8`.
fn is_in_subnet(ip: IpAddr, subnet: &str) -> bool {
    let Some((network, length)) = subnet.split_once('/') else { return false };
    let common_bits = match (ip, network.parse()) {
        (IpAddr::V4(ip), Ok(IpAddr::V4(network))) => {
            (ip.to_bits() ^ network.to_bits()).leading_zeros()
        }
        (IpAddr::V6(ip), Ok(IpAddr::V6(network))) => {
            (ip.to_bits() ^ network.to_bits()).leading_zeros()
        }
        _ => return false,
    };
    length.parse().is_ok_and(|length: u32| length <= common_bits)
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;

    const TWO: &[&str] = &["docker0 172.17.0.1", "eth0 10.0.0.7", "eth0 fd00::7"];

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn candidates(host: &[&str]) -> Vec<Candidate> {
        let candidate = |text: &&str| {
            let (name, address) = text.split_once(' ').unwrap();
            (ip(address), name.to_owned())
        };
        ["lo 127.0.0.1"].iter().chain(host).map(candidate).collect()
    }

    fn chosen(host: &[&str], interface: Option<&str>, routes: &[&str]) -> Choice {
        choose(&candidates(host), interface, routes.iter().copied().map(ip).collect(), None)
    }

    fn routed(text: &str) -> Choice {
        Choice::Routed(ip(text))
    }

    fn start(seeds: &[&str], interface: Option<&str>) -> Result<Chooser, Error> {
        let config = Config {
            seeds: seeds.iter().map(ToString::to_string).collect(),
            interface: interface.map(str::to_owned),
            ..Config::default()
        };
        Chooser::start(&config, "0.0.0.0:9000".parse().unwrap(), 9_000, &[])
    }

    #[test]
    fn seeds_of_a_join_stop_counting_when_it_ends() {
        let own = IpAddr::from([10, 9, 0, 1]);
        let mut chooser = Chooser {
            bound: (Ipv4Addr::UNSPECIFIED, 9000).into(),
            interface: None,
            seeds: Vec::new(),
            remembered: Vec::new(),
            joins: Vec::new(),
            candidates: Ok(vec![(own, "eth0".to_owned())]),
            choice: Choice::Only(own),
            chosen_at: sync::now(),
            addr: (own, 9000).into(),
        };
        let [first, second] = ["127.0.0.1:1", "127.0.0.1:2"].map(|seed| [seed.to_owned()]);
        chooser.joins = vec![Seed::all(&first), Seed::all(&second)];
        for (ended, expected) in [(first, Ipv4Addr::LOCALHOST.into()), (second, own)] {
            chooser.end_join(&ended);
            chooser.choose();
            assert_eq!(chooser.addr.ip(), expected);
        }
    }

    #[test]
    fn address_is_the_only_one_or_leads_to_the_seeds() {
        assert_eq!(chosen(&TWO[1..], None, &[]), Choice::Only(ip("10.0.0.7")));
        assert_eq!(chosen(&TWO[1..], None, &["fd00::7"]), routed("fd00::7"));
        assert_eq!(chosen(TWO, None, &["fd00::7", "10.0.0.7", "127.0.0.1"]), routed("10.0.0.7"));
        assert_eq!(chosen(TWO, None, &["127.0.0.1"]), routed("127.0.0.1"));
    }

    #[test]
    fn interface_or_subnet_selects_the_address() {
        assert_eq!(chosen(TWO, Some("eth0"), &["172.17.0.1"]), Choice::Only(ip("10.0.0.7")));
        assert_eq!(chosen(TWO, Some("172.16.0.0/12"), &[]), Choice::Only(ip("172.17.0.1")));
        assert_eq!(chosen(TWO, Some("fd00::/8"), &[]), Choice::Only(ip("fd00::7")));
    }

    #[test]
    fn choice_stays_open_without_a_route() {
        assert_eq!(chosen(&[], None, &[]), Choice::Open);
        assert_eq!(chosen(TWO, None, &[]), Choice::Open);
        assert_eq!(chosen(TWO, Some("eth1"), &["10.0.0.7"]), Choice::Open);
        assert_eq!(chosen(TWO, Some("172.16.0.0/16"), &[]), Choice::Open);
    }

    #[test]
    fn different_routes_are_ambiguous_unless_one_was_chosen_before() {
        let routes = vec![ip("172.17.0.1"), ip("10.0.0.7")];
        let after = |current| choose(&candidates(TWO), None, routes.clone(), current);
        assert_eq!(after(None), Choice::Ambiguous);
        assert_eq!(after(Some(ip("10.0.0.8"))), Choice::Ambiguous);
        assert_eq!(after(Some(ip("10.0.0.7"))), routed("10.0.0.7"));
    }

    #[test]
    fn loopback_counts_only_if_all_seeds_are_there() {
        let local = start(&["localhost", "127.0.0.1:9001"], None).unwrap();
        assert_eq!(local.choice, routed("127.0.0.1"));
        let seeds = Seed::all(&["localhost".to_owned(), "seed.example.org".to_owned()]);
        assert!(routes_to(&seeds, local.bound).is_empty());
    }

    #[test]
    fn node_with_seeds_waits_for_an_address_in_its_subnet() {
        let chooser = start(&["127.0.0.1"], Some("203.0.113.0/24")).unwrap();
        assert!(chooser.is_provisional() && chooser.addr.ip().is_loopback());
    }

    #[test]
    fn start_fails_if_waiting_cannot_help() {
        assert!(start(&[], Some("203.0.113.0/24")).is_err());
        for typo in ["none0", "203.0.113/24", "203.0.113.0/33"] {
            assert!(start(&["127.0.0.1"], Some(typo)).is_err(), "{typo}");
        }
    }

    #[test]
    fn failure_to_list_the_addresses_does_not_change_the_choice() {
        let failure = || Err(io::Error::other("too many open files"));
        let mut chooser = start(&["127.0.0.1"], Some("203.0.113.0/24")).unwrap();
        assert!(chooser.refresh(Ok(candidates(&["eth0 203.0.113.7"]))).is_some());
        assert!(chooser.refresh(failure()).is_none());
        assert_eq!(chooser.choice, Choice::Only(ip("203.0.113.7")));
    }

    #[test]
    fn waiting_for_a_lookup_is_no_reason_to_warn() {
        let level = |seed| start(&[seed], Some("203.0.113.0/24")).unwrap().describe().level;
        assert_eq!(level("seed.invalid"), Level::Info);
        assert_eq!(level("127.0.0.1"), Level::Warn);
    }

    #[test]
    fn error_lists_the_candidates() {
        for interface in [None, Some("eth1")] {
            let error = no_choice(&Ok(candidates(TWO)), interface).to_string();
            assert!(error.contains("172.17.0.1 (docker0), 10.0.0.7 (eth0)"), "{error}");
        }
    }
}

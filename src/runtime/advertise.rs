//! Finds the address that a node advertises if it binds to all addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use crate::config::{Config, seed_with_port};
use crate::error::Error;
use crate::member::Peer;

/// An address of this host, with the name of its interface.
type Candidate = (IpAddr, String);

/// Returns the address at which peers reach a socket that is bound to `bound`.
pub(crate) fn address(config: &Config, bound: SocketAddr) -> Result<SocketAddr, Error> {
    let mut addr = config.advertise.unwrap_or(bound);
    if addr.port() == 0 {
        addr.set_port(bound.port());
    }
    if addr.ip().is_unspecified() && bound.ip().is_unspecified() {
        let (ip, reason) = choose(config, &addresses_of_host(bound)?, || routes(config, bound))?;
        addr.set_ip(ip);
        log::info!("advertising {addr}, {reason}");
    } else if config.interface.is_some() {
        let problem = "it chooses among all addresses; set `bind` to 0.0.0.0 or [::], and leave \
                       `advertise` out";
        return Err(Error::Config { setting: "interface", problem: problem.to_owned() });
    }
    Ok(addr)
}

fn addresses_of_host(bound: SocketAddr) -> Result<Vec<Candidate>, Error> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| Error::Config {
        setting: "advertise",
        problem: format!("cannot list the addresses of this host ({error}); set it to one of them"),
    })?;
    let is_usable = |ip: IpAddr| {
        (bound.is_ipv6() || ip.is_ipv4())
            && Peer::from(SocketAddr::new(ip, 1)).unreachable_because().is_none()
    };
    let usable = interfaces.into_iter().filter(|interface| is_usable(interface.ip()));
    Ok(usable.map(|interface| (interface.ip(), interface.name)).collect())
}

/// The addresses from which this host would send to the seeds.
fn routes(config: &Config, bound: SocketAddr) -> Vec<IpAddr> {
    let route = |to: SocketAddr| {
        let any: IpAddr =
            if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(to).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
    };
    let of_seed = |seed: String| {
        // Many systems resolve their own host name to a loopback address, which others do not.
        let is_local = seed.starts_with("localhost:") || seed.parse::<SocketAddr>().is_ok();
        let addrs = seed.to_socket_addrs().into_iter().flatten();
        addrs.filter(move |addr| is_local || !addr.ip().is_loopback())
    };
    let seeds = config.seeds.iter().flat_map(|seed| seed_with_port(seed)).flat_map(of_seed);
    seeds.filter(|addr| bound.is_ipv6() || addr.is_ipv4()).filter_map(route).collect()
}

/// Returns the address with the reason for it.
fn choose(
    config: &Config,
    all: &[Candidate],
    routes: impl FnOnce() -> Vec<IpAddr>,
) -> Result<(IpAddr, String), Error> {
    let is_public = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback(),
    };
    let is_selected = |(ip, name): &&Candidate| match &config.interface {
        Some(wanted) => wanted == name || is_in_subnet(*ip, wanted),
        None => is_public(ip),
    };
    let selected: Vec<IpAddr> = all.iter().filter(is_selected).map(|(ip, _)| *ip).collect();
    let mut routes = routes();
    if config.interface.is_some() || routes.iter().any(is_public) {
        routes.retain(|ip| selected.contains(ip));
    }
    let chosen = match (&routes[..], &config.interface) {
        ([_, ..], _) => only(routes).map(|ip| (ip, "which leads to the seeds".to_owned())),
        ([], Some(name)) => only(selected).map(|ip| (ip, format!("the address of {name}"))),
        ([], None) => only(selected).map(|ip| (ip, "the address of this host".to_owned())),
    };
    chosen.ok_or_else(|| {
        let list: Vec<String> = all.iter().map(|(ip, name)| format!("{ip} ({name})")).collect();
        let (setting, problem) = match &config.interface {
            Some(name) => ("interface", format!("{name} does not select one address")),
            None => ("advertise", "it is not clear at which address peers reach this node".into()),
        };
        let problem = format!(
            "{problem}; this host has {}; set `advertise` to one of them, or `interface` to its \
             interface or subnet",
            list.join(", ")
        );
        Error::Config { setting, problem }
    })
}

/// The only address of IPv4, or else the only one of IPv6.
fn only(mut ips: Vec<IpAddr>) -> Option<IpAddr> {
    if ips.iter().any(IpAddr::is_ipv4) {
        ips.retain(IpAddr::is_ipv4);
    }
    ips.first().copied().filter(|first| ips.iter().all(|ip| ip == first))
}

/// `subnet` is like `10.0.0.0/8`.
fn is_in_subnet(ip: IpAddr, subnet: &str) -> bool {
    let Some((network, length)) = subnet.split_once('/') else { return false };
    let common = match (ip, network.parse()) {
        (IpAddr::V4(ip), Ok(IpAddr::V4(network))) => {
            (ip.to_bits() ^ network.to_bits()).leading_zeros()
        }
        (IpAddr::V6(ip), Ok(IpAddr::V6(network))) => {
            (ip.to_bits() ^ network.to_bits()).leading_zeros()
        }
        _ => return false,
    };
    length.parse().is_ok_and(|length: u32| length <= common)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(host: &[&str], interface: Option<&str>, routes: &[&str]) -> String {
        let candidate = |text: &&str| {
            let (name, ip) = text.split_once(' ').unwrap();
            (ip.parse().unwrap(), name.to_owned())
        };
        let all: Vec<Candidate> = ["lo 127.0.0.1"].iter().chain(host).map(candidate).collect();
        let config = Config { interface: interface.map(str::to_owned), ..Config::default() };
        let routes = || routes.iter().map(|ip| ip.parse().unwrap()).collect();
        choose(&config, &all, routes).map_or_else(|error| error.to_string(), |it| it.0.to_string())
    }

    const TWO: &[&str] = &["docker0 172.17.0.1", "eth0 10.0.0.7", "eth0 fd00::7"];

    #[test]
    fn address_is_the_only_one_or_leads_to_the_seeds() {
        assert_eq!(chosen(&TWO[1..], None, &[]), "10.0.0.7");
        assert_eq!(chosen(&TWO[1..], None, &["fd00::7"]), "fd00::7");
        assert_eq!(chosen(TWO, None, &["fd00::7", "10.0.0.7", "127.0.0.1"]), "10.0.0.7");
        assert_eq!(chosen(TWO, None, &["127.0.0.1"]), "127.0.0.1");
    }

    #[test]
    fn interface_or_subnet_selects_the_address() {
        assert_eq!(chosen(TWO, Some("eth0"), &["172.17.0.1"]), "10.0.0.7");
        assert_eq!(chosen(TWO, Some("172.16.0.0/12"), &[]), "172.17.0.1");
        assert_eq!(chosen(TWO, Some("fd00::/8"), &[]), "fd00::7");
    }

    #[test]
    fn error_lists_the_candidates() {
        let errors = [
            chosen(TWO, None, &[]),
            chosen(TWO, None, &["172.17.0.1", "10.0.0.7"]),
            chosen(TWO, Some("eth1"), &["10.0.0.7"]),
            chosen(TWO, Some("172.16.0.0/16"), &[]),
        ];
        for error in errors {
            assert!(error.contains("172.17.0.1 (docker0), 10.0.0.7 (eth0)"), "{error}");
        }
    }
}

//! Which agent `GRAPEVINE_BIND` and `GRAPEVINE_LISTEN` select for a client.
//!
//! A value that can't be read is an error, because the default agent may be in another cluster.
//! bindings/node/gossip-port.js repeats these rules, and tests/front_ends.json keeps the two in step.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use grapevine_cluster::DEFAULT_PORT;
use grapevine_cluster::support::{check_host, with_port};

const BIND: &str = "GRAPEVINE_BIND";
const LISTEN: &str = "GRAPEVINE_LISTEN";

/// Returns the gossip port of an agent with this environment. 0 stands for any free port, and
/// `None` for the default. Fails if the agent would refuse either variable's syntax.
pub fn of_environment() -> Result<Option<u16>, String> {
    let for_calls = text_of(LISTEN).map(|listen| port_of(LISTEN, &listen)).transpose()?;
    if let Some(bind) = text_of(BIND) {
        let port = port_of(BIND, &with_port(&bind, DEFAULT_PORT))?;
        let is_written = with_port(&bind, 0) == bind;
        return Ok(is_written.then_some(port));
    }
    for_calls.map(|port| port_above(port).ok_or_else(|| unreadable(LISTEN))).transpose()
}

fn text_of(variable: &str) -> Option<String> {
    let text = std::env::var_os(variable)?.to_string_lossy().trim().to_owned();
    (!text.is_empty()).then_some(text)
}

/// Reads `HOST:PORT`, without looking up the host.
fn port_of(variable: &str, addr: &str) -> Result<u16, String> {
    if let Ok(addr) = addr.parse::<SocketAddr>() {
        return Ok(addr.port());
    }
    let parts = addr.rsplit_once(':').filter(|(host, _)| is_host(host) && check_host(addr).is_ok());
    parts.and_then(|(_, port)| port.parse().ok()).ok_or_else(|| unreadable(variable))
}

fn is_host(text: &str) -> bool {
    let is_name = |text: &str| text.chars().all(|c| c.is_alphanumeric() || "._*-".contains(c));
    match text.split_once('%') {
        Some((ip, interface)) => ip.parse::<Ipv6Addr>().is_ok() && is_name(interface),
        None => text.parse::<IpAddr>().is_ok() || is_name(text),
    }
}

/// The default gossip port of an agent that accepts calls on this port.
fn port_above(port: u16) -> Option<u16> {
    if port == 0 { Some(0) } else { port.checked_add(1) }
}

fn unreadable(variable: &str) -> String {
    format!(
        "cannot tell which agent {variable} selects; write HOST:PORT without quotes or a comment, \
         like 127.0.0.1:9000, or set GRAPEVINE_CONTROL"
    )
}

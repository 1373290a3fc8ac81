//! Starts the agent's service and HTTP server with the settings in its options.

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use grapevine_cluster::{Error, Node};
use grapevine_service::{Service, ServiceConfig};

use crate::agent::mode::Mode;
use crate::agent::serve::Commands;
use crate::args::AgentArgs;
use crate::failure::Failure;
use crate::http::read_token;
use crate::protocol::ReplyError;

#[derive(Clone)]
pub struct HttpSettings {
    pub listen: SocketAddr,
    pub token_file: Option<PathBuf>,
}

/// Reports an address that can't be used, before other members learn of this node.
pub fn check_addresses(
    config: &ServiceConfig,
    http: Option<&HttpSettings>,
    mode: Mode,
) -> Result<(), Failure> {
    let http = http.map(|http| http.listen);
    let options =
        [("--listen", config.listen), ("--listen-plain", config.listen_plain), ("--http", http)];
    let mut earlier = Vec::new();
    for (option, addr) in options {
        let Some(addr) = addr else { continue };
        if let Some((other, _)) = earlier.iter().find(|(_, taken)| overlap(*taken, addr)) {
            return Err(Failure::Usage(format!(
                "{option} {addr}: {other} uses this port already; choose another one"
            )));
        }
        earlier.push((option, addr));
        if let Err(cause) = TcpListener::bind(addr)
            && (mode == Mode::Start || cause.kind() != std::io::ErrorKind::AddrInUse)
        {
            return Err(Error::bind(addr, cause).into());
        }
    }
    Ok(())
}

/// Whether two listeners would compete for the same connections.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    let share_host = one.ip() == other.ip() || (has_wildcard && one.is_ipv4() == other.is_ipv4());
    one.port() != 0 && one.port() == other.port() && share_host
}

/// Starts the service on a node, and offers the `--serve` commands.
pub fn start(
    config: ServiceConfig,
    commands: &Commands,
    node: &Node,
    mode: Mode,
) -> Result<Service, Error> {
    // The agent marks its answers from before the join, so the library need not warn about them.
    let _ = node.wait_joined(Duration::ZERO);
    let service = match mode {
        Mode::Start => Service::start(config, node)?,
        Mode::Check => Service::rehearse(config, node)?,
    };
    commands.offer(&service).map_err(|error| {
        let problem = match error {
            Error::Config { problem, .. } => problem,
            error => ReplyError::of_serving(error).message,
        };
        Error::config("serve", problem)
    })?;
    Ok(service)
}

/// Returns the settings of the HTTP server, if there is an address for it.
pub fn http_settings(args: &AgentArgs) -> Result<Option<HttpSettings>, Failure> {
    let Some(addr) = args.http.as_deref().filter(|addr| !addr.is_empty()) else { return Ok(None) };
    let listen = addr.to_socket_addrs().ok().and_then(|mut addrs| addrs.next());
    let listen = listen.ok_or_else(|| {
        Failure::Usage(format!("--http {addr}: expected ADDRESS:PORT, like 127.0.0.1:9100"))
    })?;
    let token_file = args.http_token_file.clone();
    if let Some(path) = &token_file {
        read_token(path).map_err(Failure::Usage)?;
    } else if !listen.ip().is_loopback() {
        return Err(Failure::Usage(format!(
            "--http {listen}: other hosts can reach this address; set --http-token-file as well"
        )));
    }
    Ok(Some(HttpSettings { listen, token_file }))
}

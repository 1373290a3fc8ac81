//! Starts the agent's service and HTTP server with the settings in its options.

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use grapevine_cluster::support::Listener;
use grapevine_cluster::{Config, Error, Node};
use grapevine_service::{Service, ServiceConfig};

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

/// Reports an address that is in use, before other members learn of this node.
pub fn check_addresses(config: &ServiceConfig, http: Option<&HttpSettings>) -> Result<(), Failure> {
    let http = http.map(|http| http.listen);
    for addr in [config.listen, config.listen_plain, http].into_iter().flatten() {
        TcpListener::bind(addr).map_err(|cause| Error::bind(addr, cause))?;
    }
    Ok(())
}

/// Fails as a start would if the node lacks the keys or the cluster name for its addresses.
pub fn check_access(node: &Config, service: &ServiceConfig) -> Result<(), Error> {
    node.check_cluster_is_named(node.bind)?;
    Listener::Gossip(node.bind).check_before_start(node)?;
    service.listen.map_or(Ok(()), |addr| Listener::Calls(addr).check_before_start(node))
}

/// Starts the service on a node, and offers the `--serve` commands.
pub fn start(config: ServiceConfig, commands: &Commands, node: &Node) -> Result<Service, Error> {
    // The agent marks its answers from before the join, so the library need not warn about them.
    let _ = node.wait_joined(Duration::ZERO);
    let service = Service::start(config, node)?;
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

//! Starts the agent's service and HTTP server with the settings in its options.

use std::fs;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use grapevine::{Error, Node};
use grapevine_service::{Service, ServiceConfig};

use crate::agent::serve::Commands;
use crate::args::AgentArgs;
use crate::failure::Failure;
use crate::protocol::ReplyError;

pub struct HttpSettings {
    pub listen: SocketAddr,
    pub token: Option<String>,
}

/// Reports an address that is in use, before other members learn of this node.
pub fn check_addresses(config: &ServiceConfig) -> Result<(), Failure> {
    for addr in [config.listen, config.listen_plain].into_iter().flatten() {
        TcpListener::bind(addr).map_err(|cause| Error::Bind { addr, cause })?;
    }
    Ok(())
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
        Error::Config { setting: "serve", problem }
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
    let token = args.http_token_file.as_deref().map(read_token);
    if token.is_none() && !listen.ip().is_loopback() {
        return Err(Failure::Usage(format!(
            "--http {listen}: other hosts can reach this address; set --http-token-file as well"
        )));
    }
    Ok(Some(HttpSettings { listen, token: token.transpose()? }))
}

fn read_token(path: &Path) -> Result<String, Failure> {
    // Errors leave out the path, in case the token itself was given.
    let refused = |problem: &str| Failure::Usage(format!("--http-token-file: {problem}"));
    let unreadable = |error| refused(&format!("cannot read the file: {error}"));
    let text = fs::read_to_string(path).map_err(unreadable)?;
    if fs::metadata(path).map_err(unreadable)?.permissions().mode() & 0o006 != 0 {
        return Err(refused(
            "every user on this host has access to the file; run `chmod o=` on it",
        ));
    }
    if text.trim().len() < 16 {
        return Err(refused("the token is under 16 bytes"));
    }
    Ok(text.trim().to_owned())
}

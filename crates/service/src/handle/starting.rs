//! Binds a service's sockets, and starts its threads.

use std::net::SocketAddr;
use std::sync::Arc;

use grapevine_cluster::support::Listener;
use grapevine_cluster::{Error, Node};

use crate::cluster;
use crate::config::ServiceConfig;
use crate::handle::stopping::close;
use crate::handle::{Inner, Service, bound_addr};
use crate::runtime::Runtime;
use crate::server::{Connections, Server, ServerKind};
use crate::sync::bounded;
use crate::threads;

/// Servers that are bound, but do not accept calls yet.
#[derive(Default)]
pub(crate) struct Bound {
    servers: Vec<Server>,
    connections: Arc<Connections>,
}

impl Service {
    /// Starts a service on top of a running node. Returns as soon as the sockets are bound.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if a setting is invalid, [`Error::Bind`] if an address can't be
    /// bound, and [`Error::Thread`] if a thread can't be started. If the node has stopped, returns
    /// [`Error::Stopped`] or [`Error::ThreadPanicked`].
    #[doc(hidden)]
    pub fn start(mut config: ServiceConfig, node: &Node) -> Result<Service, Error> {
        Service::complete(&mut config, node)?;
        let bound = Service::bind(&config)?;
        Service::start_bound(config, bound, node)
    }

    /// Like [`Service::start`], but without sockets, for a node whose start is only rehearsed. Not
    /// public API.
    #[doc(hidden)]
    pub fn rehearse(mut config: ServiceConfig, node: &Node) -> Result<Service, Error> {
        Service::complete(&mut config, node)?;
        let mut listen = config.listen;
        // The digits of the port that the system would pick count toward the advertisement's size.
        if let Some(addr) = listen.as_mut().filter(|addr| addr.port() == 0) {
            addr.set_port(u16::MAX);
        }
        Service::start_at(listen, config, Bound::default(), node)
    }

    /// Adds the fallbacks from the environment, and checks that the service can run on this node.
    fn complete(config: &mut ServiceConfig, node: &Node) -> Result<(), Error> {
        config.read_fallbacks()?;
        config.check()?;
        node.ensure_running()?;
        if grapevine_cluster::support::is_simulated(node) {
            let problem = "calls are not simulated; test services with real nodes on loopback";
            return Err(Error::config("node", problem.to_owned()));
        }
        Service::check_access(config, node)
    }

    /// Refuses to accept calls from other hosts without a key, unless the node allows that.
    pub(crate) fn check_access(config: &ServiceConfig, node: &Node) -> Result<(), Error> {
        config.listen.map_or(Ok(()), |addr| Listener::Calls(addr).check(node))
    }

    /// Binds the sockets that accept calls, if there are any.
    pub(crate) fn bind(config: &ServiceConfig) -> Result<Bound, Error> {
        let mut bound = Bound::default();
        let addrs =
            [(config.listen, ServerKind::Cluster), (config.listen_plain, ServerKind::Plain)];
        for (addr, kind) in addrs {
            let Some(addr) = addr else { continue };
            let server = Server::bind(addr, kind, &bound.connections);
            bound.servers.push(server.map_err(|cause| Error::bind(addr, cause))?);
        }
        Ok(bound)
    }

    pub(crate) fn start_bound(
        config: ServiceConfig,
        bound: Bound,
        node: &Node,
    ) -> Result<Service, Error> {
        Service::start_at(bound_addr(&bound.servers, ServerKind::Cluster), config, bound, node)
    }

    fn start_at(
        listen: Option<SocketAddr>,
        config: ServiceConfig,
        bound: Bound,
        node: &Node,
    ) -> Result<Service, Error> {
        let addr = listen.map(|addr| cluster::configured(&config, addr));
        let extension = if addr.is_some() { Some(cluster::take_place(node)?) } else { None };
        let runtime = Arc::new(Runtime::new(node.clone(), extension, addr, config));
        let watched = runtime.clone();
        let events = node.subscribe(cluster::membership());
        let (is_running, directory_ended) = bounded::<()>(0);
        let started_as = node.addr();
        let watch = move || {
            cluster::watch(&events, &watched, started_as);
            drop(watched);
            drop(is_running);
        };
        if let Err(error) = threads::spawn("directory", watch) {
            close(&runtime, &[], &bound.connections);
            return Err(Error::thread(error));
        }
        let Bound { servers, connections } = bound;
        for server in &servers {
            if let Err(error) = server.start(&runtime) {
                close(&runtime, &servers, &connections);
                return Err(Error::thread(error));
            }
        }
        cluster::log_settings(&runtime.config);
        cluster::log_address(&runtime);
        let calls = bound_addr(&servers, ServerKind::Cluster).map(Listener::Calls);
        let plain = bound_addr(&servers, ServerKind::Plain).map(Listener::PlainCalls);
        let _listeners = [calls, plain].map(|listener| Some(listener?.register(node)));
        let inner = Arc::new(Inner { runtime, servers, connections, directory_ended, _listeners });
        node.add_service(Arc::<Inner>::downgrade(&inner));
        Ok(Service { inner })
    }
}

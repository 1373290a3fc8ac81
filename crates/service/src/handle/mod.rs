//! The handle to a running service.

mod stopping;
mod starting;
mod registering;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::Listener;
use grapevine_cluster::{Error, Name, Node, Subscription};
use serde::de::DeserializeOwned;

use crate::call::{self, Attempts, Call, CallOptions};
use crate::client::events::{Interest, ServiceEvent, ServiceInfo};
use crate::config::{LONGEST, ServiceConfig};
use crate::context::Context;
use crate::drains::Drained;
use crate::error::ActError;
use crate::message::IntoMessage;
use crate::pattern::{IntoPattern, Pattern};
use crate::routes::{ImportedRecords, Record, Routes, Unlisted, WRITE_TIMEOUT};
use crate::routing::{self, Constraints};
use crate::runtime::Runtime;
use crate::seneca::Mode;
use crate::server::{Connections, Server, ServerKind};
use crate::stats::{ServiceStats, read};
use crate::sync::{self, Receiver};

pub(crate) use registering::remove_action;

/// A running service, which offers actions to the cluster and calls actions on other nodes.
///
/// Clone the handle to use the service from other threads. When its last handle is dropped, the
/// service [drains](Service::drain) for up to 25 seconds, and closes. A handler that captures a
/// handle keeps its own service open, so in that case call [`Service::leave`] explicitly.
#[derive(Clone)]
#[must_use = "the service closes when its last handle is dropped"]
pub struct Service {
    inner: Arc<Inner>,
}

struct Inner {
    runtime: Arc<Runtime>,
    /// One for each address that accepts calls.
    servers: Vec<Server>,
    connections: Arc<Connections>,
    /// Disconnects once the directory's thread has released the node.
    directory_ended: Receiver<()>,
    _listeners: [Option<Arc<Listener>>; 2],
}

impl Service {
    /// Returns the node that this service runs on.
    pub fn node(&self) -> &Node {
        &self.inner.runtime.node
    }

    /// Returns the address that this service listens on, if any.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        bound_addr(&self.inner.servers, ServerKind::Cluster)
    }

    /// Returns the address that this service listens on for unencrypted calls, if any. See
    /// [`ServiceBuilder::listen_plain`](crate::ServiceBuilder::listen_plain).
    pub fn local_plain_addr(&self) -> Option<SocketAddr> {
        bound_addr(&self.inner.servers, ServerKind::Plain)
    }

    pub(super) fn runtime(&self) -> &Arc<Runtime> {
        &self.inner.runtime
    }

    /// Tells every member that a pattern is gone for good, so that less specific actions may take
    /// its calls.
    ///
    /// The cluster records each pattern that hides another action. While such a pattern has no
    /// provider, it is *absent*: its calls fail with [`ActError::NotFound`], unless the next best
    /// action is a [fallback](Service::add_fallback). Only retiring it ends that.
    ///
    /// Its current providers keep serving it, but one that starts later undoes the retirement. So
    /// call this after the last provider has stopped, and to avoid failed calls, also before.
    ///
    /// This waits up to 10 seconds until another member has a copy, if any is alive.
    ///
    /// # Errors
    /// - [`Error::InvalidPattern`] if the pattern is invalid.
    /// - [`Error::UnknownPattern`] if this member has never seen it.
    /// - [`Error::RoutesFull`] if 1,024 patterns are retired, and all of them have a provider.
    /// - [`Error::NotJoined`] if the node doesn't join within 10 seconds.
    /// - [`Error::NotReplicated`] or [`Error::NotSaved`] if it is retired, but that isn't confirmed.
    /// - [`Error::Stopped`] if the service is closed.
    pub fn retire(&self, pattern: impl IntoPattern) -> Result<(), Error> {
        let pattern = pattern.into_pattern()?;
        self.joined_routes()?.retire(&pattern)
    }

    /// Takes a member out of service, and returns its name. Not public API.
    #[doc(hidden)]
    pub fn drain_member(&self, member: Name, drain: Drained) -> Result<Name, Error> {
        self.joined_routes()?.drain(member, drain)
    }

    /// Puts a member back in service, and returns its name. Not public API.
    #[doc(hidden)]
    pub fn undrain_member(&self, member: Name) -> Result<Name, Error> {
        let routes = self.joined_routes()?;
        let (name, write) = self.runtime().drains.end(member)?;
        routes.confirm(&write).map(|()| name)
    }

    /// Adds the records from a backup, and returns the outcome and the last write. Not public API.
    #[doc(hidden)]
    pub fn import_records(
        &self,
        records: &[Record],
        note: &str,
    ) -> Result<(ImportedRecords, Option<grapevine_cluster::SharedWrite>), Error> {
        self.joined_routes()?.import(records, note)
    }

    fn joined_routes(&self) -> Result<&Routes, Error> {
        self.wait_joined(WRITE_TIMEOUT)?;
        if self.is_closed() {
            return Err(Error::Stopped);
        }
        Ok(&self.runtime().routes)
    }

    /// Returns the patterns that are [absent](Service::retire), in sorted order.
    pub fn absent(&self) -> Vec<Pattern> {
        let routes = &self.runtime().routes;
        routes.read();
        routes.absent()
    }

    /// Returns the private and recorded patterns that an earlier result of [`Service::services`]
    /// lacks, so that one that comes or goes meanwhile is in either result. Not public API.
    #[doc(hidden)]
    pub fn unlisted_beside(&self, services: &[ServiceInfo]) -> Unlisted {
        let routes = &self.runtime().routes;
        routes.read();
        routes.unlisted(|it| services.iter().any(|info| info.patterns.binary_search(it).is_ok()))
    }

    /// Returns the patterns that are [retired](Service::retire), in sorted order.
    pub fn retired(&self) -> Vec<Pattern> {
        let routes = &self.runtime().routes;
        routes.read();
        routes.retired()
    }

    /// Calls the action that matches a message, and waits for the result.
    ///
    /// The most specific matching pattern wins, wherever it runs, and a local action is preferred
    /// in a tie. If several other nodes offer the action, the service picks two at random and calls
    /// the less busy one. To choose the node yourself, use [`Call::to`].
    ///
    /// While the node is joining, calls wait, because another member may have a more specific
    /// action. If it hasn't found its cluster after five intervals, it logs a warning and uses the
    /// actions that it knows. A call without such an action fails after 10 seconds.
    ///
    /// ```no_run
    /// # use grapevine_service::Service;
    /// # let service = Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// let sum: Value = service.act("role:api,cmd:add,left:2,right:3")?;
    /// let sum: Value = service.act(json!({"role": "api", "cmd": "add", "left": 2, "right": 3}))?;
    /// let sum: Value = service.act(("role:api,cmd:add", json!({"left": 2, "right": 3})))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Can return any [`ActError`]. If [`ActError::is_not_run`] is true, it is safe to retry.
    pub fn act<R: DeserializeOwned>(&self, message: impl IntoMessage) -> Result<R, ActError> {
        self.call(message).send()
    }

    /// Starts building a call with custom options. Finish it with [`Call::send`].
    pub fn call(&self, message: impl IntoMessage) -> Call<'_> {
        Call::new(&self.inner.runtime, message.into_message())
    }

    /// Adds a service outside the cluster, such as a Seneca service, as a provider for messages
    /// that match `pin`.
    ///
    /// `addr` is `HOST:PORT`.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the address is invalid, [`Error::InvalidPattern`] if the pin
    /// is, and [`Error::Stopped`] if the service is closed.
    pub fn client(&self, addr: &str, pin: impl IntoPattern) -> Result<(), Error> {
        let pin = pin.into_pattern()?;
        ServiceConfig { clients: vec![(addr.to_owned(), pin.clone())], ..ServiceConfig::default() }
            .check()?;
        if self.inner.runtime.add_client(addr, &pin) { Ok(()) } else { Err(Error::Stopped) }
    }

    /// Waits until the node has joined the cluster and the service knows the members' actions.
    ///
    /// Calls wait up to 10 seconds for this by themselves.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::wait_joined`].
    pub fn wait_joined(&self, timeout: Duration) -> Result<(), Error> {
        let runtime = &self.inner.runtime;
        runtime.node.wait_joined(timeout)?;
        runtime.routes.refresh_all();
        Ok(())
    }

    /// Waits up to `timeout` for an action that matches this message to become available. A less
    /// specific one doesn't count while a better one is [absent](Service::retire).
    ///
    /// # Errors
    /// Returns [`ActError::NotFound`] if no action appears in time, [`ActError::Stopped`] if the
    /// service is closed first, and [`ActError::InvalidMessage`] if the message is invalid.
    pub fn wait_for(&self, message: impl IntoMessage, timeout: Duration) -> Result<(), ActError> {
        self.wait_for_unless(message, timeout, &|| false)
    }

    /// Times out early if `is_canceled` holds after [`Service::wake_waiters`]. Not public API.
    #[doc(hidden)]
    pub fn wait_for_unless(
        &self,
        message: impl IntoMessage,
        timeout: Duration,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), ActError> {
        let message = message.into_message()?;
        let now = sync::now();
        let deadline = now.checked_add(timeout).unwrap_or_else(|| now + LONGEST);
        let runtime = &self.inner.runtime;
        loop {
            let version = runtime.directory.version();
            let candidates = runtime.candidates(None, &message);
            let decision = routing::choose(&candidates, &message, &Constraints::default());
            let is_canceled = is_canceled();
            if !is_canceled && decision.route().is_some() {
                return Ok(());
            }
            if runtime.directory.is_closed() {
                return Err(ActError::Stopped);
            }
            if is_canceled || sync::now() >= deadline {
                break;
            }
            runtime.directory.wait_for_change(version, deadline);
        }
        if runtime.is_closed() || runtime.node.ensure_running().is_err() {
            return Err(ActError::Stopped);
        }
        Err(ActError::not_found(message.shown()))
    }

    /// Makes the threads that wait for an action or for the node check again. Not public API.
    #[doc(hidden)]
    pub fn wake_waiters(&self) {
        self.inner.runtime.directory.notify_changed();
    }

    /// Returns the patterns of this service's own actions.
    pub fn patterns(&self) -> Vec<Pattern> {
        self.inner.runtime.actions.patterns()
    }

    /// Returns all known providers and their patterns, including this node, sorted by address.
    pub fn services(&self) -> Vec<ServiceInfo> {
        let runtime = &self.inner.runtime;
        if runtime.node.health().is_participating() {
            // The directory may be a moment behind a join that has just finished.
            let _ = runtime.wait_joined(Duration::ZERO);
        }
        let mut services = runtime.directory.services();
        let patterns = runtime.offered();
        if let Some(addr) = runtime.advertised()
            && !patterns.is_empty()
        {
            let fallbacks = runtime.actions.patterns_where(|action| action.kinds().has_fallback);
            services.push(ServiceInfo {
                peer: Some(runtime.node.addr()),
                name: Some(runtime.node.name()),
                addr: addr.to_string(),
                patterns,
                fallbacks: runtime.offers_of(&fallbacks),
            });
            services.sort_by(|a, b| (a.peer, &a.addr).cmp(&(b.peer, &b.addr)));
        }
        services
    }

    /// Subscribes to changes in the actions that other nodes offer.
    pub fn subscribe(&self) -> Subscription<ServiceEvent> {
        self.subscribe_to(Interest::Offers)
    }

    /// Like [`Service::subscribe`]. Not public API.
    #[doc(hidden)]
    pub fn subscribe_to(&self, interest: Interest) -> Subscription<ServiceEvent> {
        self.inner.runtime.directory.subscribe(interest)
    }

    /// Returns the action that takes this member's calls for a pattern without a provider, such as
    /// a fallback. Not public API.
    #[doc(hidden)]
    pub fn stand_in_for(&self, pattern: &Pattern) -> Option<Pattern> {
        self.inner.runtime.stand_in_for(pattern)
    }

    /// Begins a call that may take several [attempts](CallOptions::attempts). Not public API.
    #[doc(hidden)]
    pub fn attempts(&self) -> Arc<Attempts> {
        Arc::new(Attempts::new(self.inner.runtime.clone()))
    }

    /// Returns a snapshot of this service's statistics.
    pub fn stats(&self) -> ServiceStats {
        let runtime = &self.inner.runtime;
        let counters = &runtime.counters;
        ServiceStats {
            calls: read(&counters.calls),
            call_errors: read(&counters.call_errors),
            unmatched_calls: read(&counters.unmatched_calls),
            failovers: read(&counters.failovers),
            ejections: read(&counters.ejections),
            call_time: counters.call_time.latency(),
            requests: read(&counters.requests),
            request_errors: read(&counters.request_errors),
            requests_expired: read(&counters.requests_expired),
            request_time: counters.request_time.latency(),
            queue: runtime.pools.all().iter().map(|pool| pool.waiting()).sum(),
            unrecorded_patterns: runtime.routes.unrecorded(),
            connections: self.inner.connections.number(),
            refused: counters.refused(),
            providers: runtime.directory.stats(),
            patterns: runtime.pattern_stats(),
        }
    }

    /// Lets pending calls finish and then closes the service, for example before a restart.
    ///
    /// The service withdraws its actions, and refuses new calls in both directions unless a handler
    /// may depend on them. Queued calls that haven't started within a second fail over. If the
    /// others take longer than `timeout`, the service logs a warning and closes anyway, and this
    /// returns `false`. The node keeps running.
    ///
    /// If a handler calls this, the service waits for the other handlers, and stays open for the
    /// answer.
    ///
    /// ```
    /// # use grapevine_service::Service;
    /// # use std::time::Duration;
    /// # let service = Service::builder().listen("127.0.0.1:0").start()?;
    /// if !service.drain(Duration::from_secs(10)) {
    ///     eprintln!("some calls took too long");
    /// }
    /// service.node().leave(Duration::from_secs(5))?;
    /// # Ok::<(), grapevine_cluster::Error>(())
    /// ```
    pub fn drain(&self, timeout: Duration) -> bool {
        self.inner.drain(timeout)
    }

    /// Whether the service has closed, and so no longer knows any providers. Not public API.
    #[doc(hidden)]
    pub fn is_closed(&self) -> bool {
        self.runtime().is_closed()
    }

    /// Accepts a call that another thread is going to make with these options, so that a drain
    /// which begins in between waits for it. If it isn't accepted now, it gets its error when it is
    /// made. Not public API.
    #[doc(hidden)]
    pub fn admit(&self, options: &mut CallOptions, context: Option<&Context>) {
        // The strictest mode, since it isn't known yet.
        options.permit = call::admit(self.runtime(), options, context, Mode::Tell).ok();
    }

    /// [Drains](Service::drain) the service, and then [leaves](Node::leave) the cluster. A quarter
    /// of `timeout`, but at most a second, is set aside for leaving. Pending calls get the rest.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::leave`].
    pub fn leave(&self, timeout: Duration) -> Result<(), Error> {
        self.node().leave(timeout)
    }

    /// Closes the service, which withdraws its actions and stops accepting and making calls.
    ///
    /// Running handlers finish, but their results aren't sent; use [`Service::drain`] to wait for
    /// them. Answers and one-way messages that are already buffered get up to a second to go out.
    /// The node keeps running.
    pub fn close(&self) {
        self.inner.close();
    }
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let runtime = &self.inner.runtime;
        f.debug_struct("Service")
            .field("node", &runtime.node)
            .field("addr", &runtime.advertised())
            .finish_non_exhaustive()
    }
}

fn bound_addr(servers: &[Server], kind: ServerKind) -> Option<SocketAddr> {
    servers.iter().find(|server| server.kind == kind).map(|server| server.bound)
}

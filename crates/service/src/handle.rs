//! The handle to a running service.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::{DRAIN_TIME, Drain, Listener};
use grapevine_cluster::{Error, Name, Node, Subscription};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::actions::{Action, PendingCall, Stance};
use crate::call::{self, Call, CallOptions};
use crate::client::advertisement::PATTERNS;
use crate::client::events::{Interest, ServiceEvent, ServiceInfo};
use crate::cluster;
use crate::config::{LONGEST, ServiceConfig};
use crate::context::Context;
use crate::error::{ActError, Failure};
use crate::lock::MutexGuard;
use crate::message::IntoMessage;
use crate::pattern::{self, IntoPattern, Pattern};
use crate::routes::{Drained, Routes, WRITE_TIMEOUT};
use crate::routing::{self, Constraints};
use crate::runtime::Runtime;
use crate::seneca::Mode;
use crate::server::{Connections, Server, ServerKind};
use crate::stats::{ServiceStats, read};
use crate::sync::{self, Receiver, bounded};
use crate::threads;
use crate::work::{Calls, Phase};

/// A service that has callers drains for at least this long, so that they hear of the withdrawal
/// before they fail to connect.
const WITHDRAWAL_TIME: Duration = Duration::from_millis(500);
/// Queued calls may still start during the first quarter of a drain, but for at most this long.
/// That gets through a short queue, which there may be no other provider for.
const STARTING_TIME: Duration = Duration::from_secs(1);
/// How long a closing service waits for the calls in its inboxes to send their errors.
const REFUSING_TIME: Duration = Duration::from_millis(200);
/// A draining service refuses the calls in an inbox that has gone unread for this long.
const UNREAD_TIME: Duration = Duration::from_secs(1);
/// A drain that takes this long says what it is waiting for.
const SLOW_DRAIN: Duration = Duration::from_secs(3);
/// How often a draining service checks whether it is done.
const DRAIN_PERIOD: Duration = Duration::from_millis(10);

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

/// Servers that are bound, but do not accept calls yet.
#[derive(Default)]
pub(super) struct Bound {
    servers: Vec<Server>,
    connections: Arc<Connections>,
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
    pub(super) fn check_access(config: &ServiceConfig, node: &Node) -> Result<(), Error> {
        config.listen.map_or(Ok(()), |addr| Listener::Calls(addr).check(node))
    }

    /// Binds the sockets that accept calls, if there are any.
    pub(super) fn bind(config: &ServiceConfig) -> Result<Bound, Error> {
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

    pub(super) fn start_bound(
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

    /// Registers an action, replacing any existing action with the same pattern.
    ///
    /// `handler` runs for every message that matches `pattern`, unless a more specific pattern also
    /// matches, and may run on several threads concurrently. The message is deserialized into the
    /// handler's argument type. The result must serialize to an object, an array or null.
    ///
    /// If the handler fails or panics, the caller receives [`ActError::Failed`].
    ///
    /// ```
    /// # use grapevine_service::{Failure, Service};
    /// # let service = Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add("role:api,cmd:echo", |message: Value| Ok(message))?;
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Text {
    ///     text: String,
    /// }
    /// service.add("role:api,cmd:count", |message: Text| {
    ///     Ok(json!({"bytes": message.text.len()}))
    /// })?;
    /// let counted: Value = service.act("role:api,cmd:count,text:grapevine")?;
    /// assert_eq!(counted, json!({"bytes": 9}));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidPattern`] if the pattern is invalid.
    /// - [`Error::TooManyActions`] if there would be more than 1,024 actions.
    /// - [`Error::ValueTooLarge`] if the combined patterns are too long to publish.
    /// - [`Error::Stopped`] if the service is closed.
    pub fn add<M, R, F>(&self, pattern: impl IntoPattern, handler: F) -> Result<(), Error>
    where
        M: DeserializeOwned,
        R: Serialize,
        F: Fn(M) -> Result<R, Failure> + Send + Sync + 'static,
    {
        self.add_gated(pattern, Stance::Ordinary, |_| Ok(()), move |(), message| handler(message))
    }

    /// Registers a *fallback*: an action that can handle every message that it matches.
    ///
    /// If it is the next best action for a message, it takes the call as soon as the more specific
    /// pattern has no provider. So a canary can simply stop, and a rollback needs no command. But it
    /// also takes the calls of a tenant's own worker or a dry run, so only use it if that is safe.
    ///
    /// ```
    /// # let service = grapevine_service::Service::builder().start()?;
    /// use serde_json::{Value, json};
    ///
    /// service.add_fallback("cmd:render", |_: Value| Ok(json!({"by": "general"})))?;
    /// service.add("cmd:render,format:html", |_: Value| Ok(json!({"by": "canary"})))?;
    /// service.remove("cmd:render,format:html")?;
    /// assert_eq!(service.act::<Value>("cmd:render,format:html")?["by"], "general");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Service::add`].
    pub fn add_fallback<M, R, F>(&self, pattern: impl IntoPattern, handler: F) -> Result<(), Error>
    where
        M: DeserializeOwned,
        R: Serialize,
        F: Fn(M) -> Result<R, Failure> + Send + Sync + 'static,
    {
        self.add_gated(pattern, Stance::Fallback, |_| Ok(()), move |(), message| handler(message))
    }

    /// Like [`Service::add`], for a handler that needs a permit to start. A one-way message is only
    /// accepted once `gate` has returned one. Not public API.
    #[doc(hidden)]
    pub fn add_gated<P, M: DeserializeOwned, R: Serialize>(
        &self,
        pattern: impl IntoPattern,
        stance: Stance,
        gate: impl Fn(&PendingCall<'_>) -> Result<P, Failure> + Send + Sync + 'static,
        handler: impl Fn(P, M) -> Result<R, Failure> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let pattern = pattern.into_pattern()?;
        let runtime = self.runtime();
        let Runtime { work, pools, config, .. } = &**runtime;
        let stance = runtime.stance(&pattern, stance);
        let action = Action::with_handler(gate, handler, stance, work.clone(), pools, config);
        let publishing = detach_inboxes(runtime, &pattern);
        self.add_action(pattern.clone(), action, publishing)?;
        runtime.routes.on_start(runtime.names_of(&pattern));
        Ok(())
    }

    pub(super) fn runtime(&self) -> &Arc<Runtime> {
        &self.inner.runtime
    }

    pub(super) fn add_action(
        &self,
        pattern: Pattern,
        action: Arc<Action>,
        publishing: MutexGuard<'_, ()>,
    ) -> Result<(), Error> {
        let runtime = &self.inner.runtime;
        if runtime.is_closed() {
            return Err(Error::Stopped);
        }
        let replaced = runtime.actions.add(pattern.clone(), action);
        let published = if runtime.actions.exceeds(PATTERNS) {
            Err(Error::too_many_actions(PATTERNS))
        } else {
            cluster::publish(runtime, Some(&pattern))
        };
        let unused = match (&published, replaced) {
            (Ok(()), replaced) => replaced,
            // The new list could not be published, so undo the change.
            (Err(_), Some(replaced)) => runtime.actions.add(pattern, replaced),
            (Err(_), None) => runtime.actions.remove(&pattern),
        };
        // Unlock first, because the values that a handler owns may use the service when dropped.
        drop(publishing);
        drop(unused);
        if published.is_ok() {
            runtime.warn_unless_listening();
        }
        runtime.directory.notify_changed();
        published
    }

    /// Removes an action. Returns `false` if there was none with this pattern.
    ///
    /// If this was its last provider, and it hides an action that isn't a fallback, the pattern
    /// becomes [absent](Service::retire).
    ///
    /// # Errors
    /// Returns [`Error::InvalidPattern`] if the pattern is invalid, and [`Error::Stopped`] if the
    /// service is closed.
    pub fn remove(&self, pattern: impl IntoPattern) -> Result<bool, Error> {
        let pattern = pattern.into_pattern()?;
        let runtime = self.runtime();
        remove_action(runtime, &pattern, detach_inboxes(runtime, &pattern))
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
        self.joined_routes()?.undrain(member)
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
        if runtime.node.health().is_ready() {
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

    /// Returns a snapshot of this service's statistics.
    pub fn stats(&self) -> ServiceStats {
        let runtime = &self.inner.runtime;
        let counters = &runtime.counters;
        ServiceStats {
            calls: read(&counters.calls),
            call_errors: read(&counters.call_errors),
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
            patterns: runtime.routes.stats(),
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

impl Drop for Inner {
    fn drop(&mut self) {
        let may_wait = self.runtime.node.ensure_running().is_ok() && !sync::thread::panicking();
        // The last handle may belong to a handler, whose call would never end.
        if may_wait && !threads::is_worker() && self.is_busy() {
            self.drain(DRAIN_TIME);
        }
        self.close();
    }
}

impl Drain for Inner {
    fn begin(&self) {
        if self.runtime.work.enter(Phase::Draining) {
            cluster::publish_again(&self.runtime, None);
            self.runtime.stop_lingering();
        }
    }

    fn finish(&self, timeout: Duration) {
        self.drain(timeout);
    }
}

impl Inner {
    fn drain(&self, timeout: Duration) -> bool {
        if self.is_forked() {
            return false;
        }
        self.begin();
        let work = &self.runtime.work;
        if let Some(context) = Context::current().filter(|context| context.is_part_of(work)) {
            return self.wait_while(timeout, || work.calls().incoming > context.own_calls());
        }
        let is_drained = self.wait_while(timeout, || self.is_busy());
        self.close();
        is_drained
    }

    /// Waits for the calls in progress, and returns whether they have all finished.
    fn wait_while(&self, timeout: Duration, is_busy: impl Fn() -> bool) -> bool {
        let runtime = &self.runtime;
        let begun = sync::now();
        let has_callers = read(&runtime.counters.requests) > 0 || self.connections.number() > 0;
        let shortest = if has_callers { WITHDRAWAL_TIME.min(timeout) } else { Duration::ZERO };
        let mut has_explained = false;
        while !runtime.is_closed() {
            let waited = sync::now() - begun;
            if waited >= STARTING_TIME.min(timeout / 4) {
                self.fail_over(waited);
            }
            if waited >= timeout - timeout / 5 {
                runtime.work.refuse_bystanders();
            }
            if waited >= shortest && !is_busy() {
                return true;
            }
            if waited >= timeout {
                let Calls { incoming, outgoing } = runtime.work.calls();
                log::warn!(
                    "{incoming} incoming and {outgoing} outgoing calls or messages were still in \
                     progress after {waited:.1?}, and were dropped; raise --leave-timeout for an \
                     agent, or call `leave` with a longer timeout"
                );
                return false;
            }
            if waited >= SLOW_DRAIN && !has_explained {
                has_explained = true;
                self.explain_wait(timeout - waited);
            }
            let _ = runtime.ended.recv_timeout(DRAIN_PERIOD);
        }
        !is_busy()
    }

    fn explain_wait(&self, time_left: Duration) {
        let Calls { incoming, outgoing } = self.runtime.work.calls();
        log::warn!(
            "waiting up to {time_left:.0?} more for {incoming} incoming and {outgoing} outgoing \
             calls or messages before stopping; the busy actions are {}",
            pattern::listed(&self.runtime.actions.patterns_where(|action| action.pool.is_busy()))
        );
    }

    /// Gives back the calls that haven't started, although the drain has `waited` this long.
    fn fail_over(&self, waited: Duration) {
        let runtime = &self.runtime;
        if runtime.work.enter(Phase::Finishing) {
            runtime.directory.notify_changed();
        }
        for pool in runtime.pools.all() {
            pool.remove_expired();
            pool.fail_over(runtime.work.required_need());
        }
        for inbox in runtime.inboxes() {
            inbox.fail_over();
            // Accepted messages can't fail over, but the only thread that reads them may be this
            // one.
            if waited >= UNREAD_TIME && inbox.is_unread_since(sync::now() - UNREAD_TIME) {
                inbox.close();
            }
        }
    }

    /// Returns whether a call is in progress, or data is still being sent.
    fn is_busy(&self) -> bool {
        let Inner { runtime, connections, .. } = self;
        !runtime.work.calls().is_empty()
            || connections.are_sending()
            || runtime.directory.is_sending()
    }

    /// A forked child has no threads, and shares the sockets with a service that is still running.
    fn is_forked(&self) -> bool {
        matches!(self.runtime.node.ensure_running(), Err(Error::Forked))
    }

    fn close(&self) {
        if self.is_forked() {
            return;
        }
        close(&self.runtime, &self.servers, &self.connections);
        // That thread's handle would keep a dropped node running.
        let _ = self.directory_ended.recv_timeout(threads::CLOSING_TIME);
    }
}

/// Forgets the inboxes of an action that is about to be replaced or removed, so that they can't
/// affect its successor. Returns the `publishing` lock, under which to make that change.
fn detach_inboxes<'r>(runtime: &'r Runtime, pattern: &Pattern) -> MutexGuard<'r, ()> {
    let mut groups = runtime.groups.lock();
    if let Some(group) = groups.remove(pattern) {
        group.stop_lingering();
    }
    runtime.publishing.lock()
}

/// Removes an action. If the group `absent` has an absence, it takes the action's place.
pub(super) fn remove_action(
    runtime: &Runtime,
    pattern: &Pattern,
    publishing: MutexGuard<'_, ()>,
) -> Result<bool, Error> {
    if runtime.is_closed() {
        return Err(Error::Stopped);
    }
    let Some(action) = runtime.actions.get(pattern) else { return Ok(false) };
    let was_used = !action.is_unused();
    let removed = runtime.actions.remove(pattern);
    let published = cluster::publish(runtime, Some(pattern));
    // Unlock before the removed handler is dropped.
    drop(publishing);
    drop((action, removed));
    runtime.directory.notify_changed();
    published?;
    Ok(was_used)
}

fn bound_addr(servers: &[Server], kind: ServerKind) -> Option<SocketAddr> {
    servers.iter().find(|server| server.kind == kind).map(|server| server.bound)
}

fn close(runtime: &Runtime, servers: &[Server], connections: &Connections) {
    let publishing = runtime.publishing.lock();
    if !runtime.close() {
        return;
    }
    runtime.withdraw();
    // Another service may now accept calls on this node.
    *runtime.extension.lock() = None;
    drop(publishing);
    // Refuse queued calls while the connections are still open, so that they can fail over.
    for pool in runtime.pools.all() {
        pool.close();
    }
    runtime.stop_lingering();
    close_inboxes(runtime);
    for server in servers {
        server.stop_listening();
    }
    connections.close(runtime);
    runtime.directory.close();
    runtime.actions.clear();
}

/// Closes all inboxes, and gives the calls that waited in them time to send their errors.
fn close_inboxes(runtime: &Runtime) {
    let mut had_calls = false;
    for inbox in runtime.inboxes() {
        if inbox.close() {
            had_calls = true;
        }
    }
    if had_calls {
        let deadline = sync::now() + REFUSING_TIME;
        while !runtime.work.calls().is_empty() && sync::now() < deadline {
            sync::thread::sleep(DRAIN_PERIOD);
        }
    }
}

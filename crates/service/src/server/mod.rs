//! Accepts connections from callers, limits their number, and closes them.

pub(crate) mod caller;
pub(crate) mod receivers;
mod requests;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use grapevine_cluster::support::Unshared;
use log::Level;

use crate::lock::Mutex;
use crate::logging::log_limited;
use crate::net::handshake::{self, Accepted, Handshake};
use crate::net::outbox::Outbox;
use crate::net::sockets::{self, Stream};
use crate::runtime::Runtime;
use crate::server::caller::{Caller, Progress, Stage};
use crate::server::requests::Requests;
use crate::sync::{self, AtomicU64, Ordering, Receiver, Sender, bounded};
use crate::threads::{self, CLOSING_TIME};

/// The pause after a failed `accept`, which usually means that we are out of file descriptors.
const BACKOFF: Duration = Duration::from_millis(100);
/// The shorter pause after closing an idle connection, to let its descriptor be freed.
const REUSE_TIME: Duration = Duration::from_millis(1);
/// How long a handshake may take when we are at the connection limit, in milliseconds. This is
/// about as long as a caller waits for it.
const HANDSHAKE_MS: u64 = 1_000;
/// The maximum number of unfinished handshakes. Further connections wait in the listen queue, where
/// they cost the process nothing.
const HANDSHAKES: usize = 128;
/// How long a connection may stay silent during a flood, in milliseconds. This is short enough to
/// work through a full listen queue before the members in it give up.
const SILENCE_MS: u64 = 20;
/// How many handshakes are remembered in order to recognize replays.
const HELLOS: usize = 4_096;
/// How many closed connections may still hold a thread and a descriptor before we stop accepting.
const CLOSING: u64 = 32;
/// How long a closing service gives callers to switch to other providers.
const MOVING_TIME: Duration = Duration::from_millis(300);
/// The same for a member whose requests keep arriving, because it is too far away to have heard.
const DISTANT_MOVING_TIME: Duration = Duration::from_secs(3);

/// Who a server is meant for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    /// Other members. Their calls are encrypted if the keys require it.
    Cluster,
    /// Callers outside the cluster. Their calls are never encrypted.
    Plain,
}

/// A socket that accepts calls.
pub(crate) struct Server {
    /// The address of the socket.
    pub(crate) bound: SocketAddr,
    pub(crate) kind: ServerKind,
    connections: Arc<Connections>,
    /// `None` after the socket was closed.
    listener: Mutex<Option<Arc<Unshared<TcpListener>>>>,
    /// The accepting thread sends a value when it exits.
    report_end: Sender<()>,
    ended: Receiver<()>,
}

/// A service's incoming connections, across all its servers.
#[derive(Default)]
pub(crate) struct Connections {
    open: Mutex<HashMap<u64, Arc<Caller>>>,
    last_id: AtomicU64,
    /// The number of connections that were removed from `open`, but whose threads still run.
    closing: AtomicU64,
    /// The first bytes of the latest handshakes, which are random.
    hellos: Mutex<VecDeque<u64>>,
}

impl Server {
    /// Binds the socket. Connections are accepted after [`Server::start`].
    pub(crate) fn bind(
        addr: SocketAddr,
        kind: ServerKind,
        connections: &Arc<Connections>,
    ) -> io::Result<Server> {
        let listener = sockets::listen(addr)?;
        let (report_end, ended) = bounded(1);
        Ok(Server {
            bound: listener.local_addr()?,
            kind,
            connections: connections.clone(),
            listener: Mutex::new(Some(Arc::new(listener))),
            report_end,
            ended,
        })
    }

    pub(crate) fn start(&self, runtime: &Arc<Runtime>) -> io::Result<()> {
        let Some(listener) = self.listener.lock().clone() else { return Ok(()) };
        let kind = self.kind;
        let connections = self.connections.clone();
        let runtime = runtime.clone();
        let report_end = self.report_end.clone();
        threads::spawn("service", move || {
            accept_until_closed(&listener, kind, &connections, &runtime);
            drop(listener);
            drop(runtime);
            let _ = report_end.send(());
        })
    }

    /// Closes the socket. `runtime` must already be closed.
    pub(crate) fn stop_listening(&self) {
        let Some(listener) = self.listener.lock().take() else { return };
        sockets::end_listening(&listener);
        drop(listener);
        // On some systems, only a new connection interrupts a blocked `accept`.
        let _ = TcpStream::connect_timeout(&sockets::reachable(self.bound), CLOSING_TIME);
        // Wait until the address is free. No connection is accepted after that.
        let _ = self.ended.recv_timeout(CLOSING_TIME);
    }
}

fn accept_until_closed(
    listener: &TcpListener,
    kind: ServerKind,
    connections: &Arc<Connections>,
    runtime: &Arc<Runtime>,
) {
    while !runtime.is_closed() {
        grapevine_cluster::support::reserve_standard_streams();
        let accepted = listener.accept();
        if runtime.is_closed() {
            break;
        }
        let started = accepted.and_then(|(stream, addr)| {
            start_connection(Stream::new(stream), addr, kind, connections, runtime)
        });
        let Err(error) = started else { continue };
        runtime.counters.refuse("connection_failed", None, &error);
        if sockets::is_of_one_connection(&error) {
            continue;
        }
        // Closing an idle connection may free the descriptor that we need.
        let pause = if connections.close_idle(runtime) { REUSE_TIME } else { BACKOFF };
        // This wait ends early when the service is closed.
        let _ = runtime.ended.recv_timeout(pause);
    }
}

/// Starts the thread that serves a new connection.
fn start_connection(
    stream: Stream,
    addr: SocketAddr,
    kind: ServerKind,
    connections: &Arc<Connections>,
    runtime: &Arc<Runtime>,
) -> io::Result<()> {
    if sockets::prepare(&stream).is_err() {
        // The peer has closed it already.
        return Ok(());
    }
    let accepted = match kind {
        ServerKind::Cluster => Some(Accepted::now(&runtime.keys)),
        ServerKind::Plain => None,
    };
    let needs_handshake = accepted.is_some_and(|accepted| !accepted.accepts_plain);
    let must_wait = || {
        connections.closing.load(Ordering::SeqCst) >= CLOSING
            || (needs_handshake && !connections.make_room_for_handshake(runtime))
    };
    while must_wait() && !runtime.is_closed() {
        let _ = runtime.ended.recv_timeout(REUSE_TIME);
    }
    if !connections.make_room(kind, runtime) {
        let problem = "all connections are in use; raise `service.connections` or `ulimit -n`";
        runtime.counters.refuse("too_many_connections", Some(addr), &problem);
        return Ok(());
    }
    let stream = Arc::new(stream);
    let outbox = Outbox::new(&stream, &runtime.unsent);
    let now = runtime.milliseconds(sync::now());
    let id = connections.last_id.fetch_add(1, Ordering::Relaxed);
    let stage = if needs_handshake { Stage::Accepted } else { Stage::Unused };
    let caller = Arc::new(Caller::new(id, addr, outbox, kind, Progress { stage, at: now }));
    connections.open.lock().insert(id, caller.clone());
    if runtime.is_closed() {
        caller.outbox.close();
    }
    let runtime = runtime.clone();
    let all = connections.clone();
    let started = threads::spawn("connection", move || {
        if let Some(handshake) = answer_handshake(&stream, accepted, &caller, &all, &runtime) {
            caller.serve(&handshake);
            Requests::serve(handshake, &caller, &runtime, kind);
        }
        caller.outbox.close();
        if caller.outbox.was_too_slow() {
            let problem = "it reads its answers too slowly";
            runtime.counters.refuse("answers_not_read", Some(addr), &problem);
        }
        drop(stream);
        drop(caller);
        all.forget(id);
    });
    if started.is_err() {
        connections.forget(id);
    }
    started
}

/// Answers the caller's handshake, if the connection needs one. Returns `None` if it fails.
fn answer_handshake(
    stream: &Arc<Stream>,
    accepted: Option<Accepted>,
    caller: &Caller,
    connections: &Connections,
    runtime: &Runtime,
) -> Option<Handshake> {
    let Some(accepted) = accepted else { return Some(Handshake::plain(stream, 0, &[])) };
    let reach = |stage| caller.reach(stage, runtime.milliseconds(sync::now()));
    if !accepted.accepts_plain {
        reach(Stage::Silent);
    }
    let on_hello = |hello: &[u8]| {
        if connections.is_new(hello) {
            reach(Stage::Greeted);
        }
    };
    match handshake::answer(stream, &runtime.keys, accepted, on_hello) {
        Ok(mut handshake) => {
            if let Some(session) = handshake.session.take() {
                reach(Stage::Established);
                caller.outbox.seal(session);
            }
            Some(handshake)
        }
        Err(Some(refused)) if !runtime.is_closed() => {
            runtime.counters.refuse(refused.reason, Some(caller.addr), &refused.problem);
            None
        }
        Err(_) => None,
    }
}

impl Connections {
    /// Returns whether an answer is still being sent.
    pub(crate) fn are_sending(&self) -> bool {
        self.open.lock().values().any(|caller| caller.outbox.is_sending())
    }

    pub(crate) fn number(&self) -> usize {
        self.open.lock().len()
    }

    /// Closes all connections, after giving callers a moment to switch providers and read their
    /// last answers.
    pub(crate) fn close(&self, runtime: &Runtime) {
        let open: Vec<Arc<Caller>> = self.open.lock().values().cloned().collect();
        // Callers without pending calls then close the connection. Requests that were on their way
        // are refused.
        let line = requests::please_reconnect(runtime, "the service is closed");
        for caller in open.iter().filter(|caller| caller.is_served()) {
            // If this fails, the caller will still notice the connection closing.
            let _ = caller.outbox.send(&line, sync::now());
        }
        threads::wait_while(MOVING_TIME, || self.number() > 0);
        let is_recent = |it: &Candidate| Duration::from_millis(it.age(runtime)) < MOVING_TIME * 2;
        threads::wait_while(DISTANT_MOVING_TIME, || {
            self.select(|caller, _| caller.is_node()).iter().any(is_recent)
        });
        for caller in &open {
            caller.outbox.close_sending();
        }
        threads::wait_while(CLOSING_TIME, || self.number() > 0);
        for caller in &open {
            caller.outbox.close();
        }
    }

    /// Remembers the first message of a handshake. Returns `false` if it is a replay.
    fn is_new(&self, hello: &[u8]) -> bool {
        let start = hello.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let mut hellos = self.hellos.lock();
        if hellos.contains(&start) {
            return false;
        }
        hellos.truncate(HELLOS - 1);
        hellos.push_front(start);
        true
    }

    /// Closes a stalled handshake if there are too many. Returns `false` if they all deserve more
    /// time, as when many members connect at once.
    fn make_room_for_handshake(&self, runtime: &Runtime) -> bool {
        let limit = HANDSHAKES.min(sockets::descriptor_limit().div_ceil(4));
        let unfinished =
            self.select(|_, stage| !matches!(stage, Stage::Unused | Stage::Established));
        if unfinished.len() < limit {
            return true;
        }
        let silent = || unfinished.iter().filter(|it| it.stage == Stage::Silent);
        let is_flood = silent().count() > limit / 2;
        let stalled = if is_flood {
            oldest(silent()).filter(|it| it.age(runtime) > SILENCE_MS)
        } else {
            oldest(&unfinished).filter(|it| it.age(runtime) > HANDSHAKE_MS)
        };
        if let Some(stalled) = stalled {
            let problem = "it stalled while other connections were waiting";
            runtime.counters.refuse("handshake_too_slow", Some(stalled.addr), &problem);
        }
        self.evict(stalled)
    }

    /// Closes a connection if the limit is reached. Returns `false` if none can be spared.
    fn make_room(&self, kind: ServerKind, runtime: &Runtime) -> bool {
        // The other half of the descriptors is left to the application.
        let limit = runtime.config.connections.min(sockets::descriptor_limit() / 2);
        if self.number() < limit {
            return true;
        }
        log_limited!(
            Level::Warn,
            (),
            "incoming connections have reached their limit of {limit}, so idle ones are closed; \
             raise `service.connections` or `ulimit -n`"
        );
        // Callers from outside the cluster can't take more than half away from the members.
        let is_outside = |caller: &Caller| caller.kind == ServerKind::Plain;
        let outside = self.select(|caller, _| is_outside(caller));
        if outside.len() <= limit / 2 {
            return self.close_idle(runtime);
        }
        self.close_idle_among(is_outside, runtime)
            || (kind == ServerKind::Cluster && self.evict(oldest(&outside)))
    }

    /// Closes an idle connection. Returns `false` if there is none.
    fn close_idle(&self, runtime: &Runtime) -> bool {
        self.close_idle_among(|_| true, runtime)
    }

    /// Closes the connection that has been idle the longest. Returns `false` if none is idle.
    ///
    /// Connections that aren't established are closed first if they are older than a second, or if
    /// there are many of them. Otherwise they are closed last, so that new connections do not
    /// displace each other.
    fn close_idle_among(&self, is_eligible: impl Fn(&Caller) -> bool, runtime: &Runtime) -> bool {
        let idle = self.select(|caller, _| is_eligible(caller) && caller.is_idle());
        let established = oldest(idle.iter().filter(|it| it.stage == Stage::Established));
        let new = || idle.iter().filter(|it| it.stage != Stage::Established);
        let overdue = oldest(new()).filter(|it| it.age(runtime) > HANDSHAKE_MS);
        let quiet = || new().filter(|it| it.stage != Stage::Greeted);
        let surplus = if quiet().count() > self.number() / 8 { oldest(quiet()) } else { None };
        self.evict(overdue.or(surplus).or(established).or_else(|| oldest(new())))
    }

    fn select(&self, is_wanted: impl Fn(&Caller, Stage) -> bool) -> Vec<Candidate> {
        let mut selected = Vec::new();
        for caller in self.open.lock().values() {
            let Progress { stage, at } = caller.progress();
            if is_wanted(caller, stage) {
                selected.push(Candidate { id: caller.id, addr: caller.addr, stage, since: at });
            }
        }
        selected
    }

    /// Closes a connection. Returns `false` if there is no candidate.
    fn evict(&self, candidate: Option<&Candidate>) -> bool {
        let Some(candidate) = candidate else { return false };
        let mut open = self.open.lock();
        if let Some(caller) = open.remove(&candidate.id) {
            self.closing.fetch_add(1, Ordering::SeqCst);
            caller.outbox.close();
        }
        true
    }

    /// Records that a connection no longer has a thread.
    fn forget(&self, id: u64) {
        if self.open.lock().remove(&id).is_none() {
            self.closing.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// A connection that may be closed to make room.
struct Candidate {
    id: u64,
    addr: SocketAddr,
    stage: Stage,
    /// When it last made progress, in milliseconds since 1970.
    since: u64,
}

impl Candidate {
    /// Returns the milliseconds since its last progress.
    fn age(&self, runtime: &Runtime) -> u64 {
        runtime.milliseconds(sync::now()).saturating_sub(self.since)
    }
}

fn oldest<'a>(candidates: impl IntoIterator<Item = &'a Candidate>) -> Option<&'a Candidate> {
    candidates.into_iter().min_by_key(|it| (it.since, it.id))
}

//! Accepts connections from callers, limits their number, and closes them.

pub(crate) mod actions;
pub(crate) mod answers;
pub(crate) mod caller;
pub(crate) mod group;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod requests;

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use grapevine::support::Unshared;

use crate::lock::Mutex;
use crate::net::encryption::Refused;
use crate::net::handshake::{self, Accepted, Handshake};
use crate::net::outbox::Outbox;
use crate::net::sockets::{self, Stream};
use crate::server::caller::Caller;
use crate::server::requests::Requests;
use crate::shared::Shared;
use crate::sync::{self, AtomicU64, Ordering, Receiver, Sender, bounded};
use crate::threads::{self, CLOSING_TIME};

/// The pause after a failed `accept`. The usual reason is a lack of file descriptors.
const BACK_OFF: Duration = Duration::from_millis(100);
/// The same if an idle connection was closed, until its descriptor is free.
const REUSE_TIME: Duration = Duration::from_millis(1);
/// The time for a handshake when there are too many connections, in milliseconds. A caller waits
/// about as long for it.
const HANDSHAKE_MS: u64 = 1_000;
/// The time in which callers can move their next calls to other providers, when a service is
/// closed.
const MOVING_TIME: Duration = Duration::from_millis(300);

/// A socket that accepts calls.
pub(crate) struct Server {
    /// The address of the socket.
    pub(crate) bound: SocketAddr,
    /// Whether this socket is for callers outside of the cluster. It accepts only plain calls,
    /// whatever the keys are.
    pub(crate) is_plain: bool,
    connections: Arc<Connections>,
    /// `None` after the socket was closed.
    listener: Mutex<Option<Arc<Unshared<TcpListener>>>>,
    /// The accepting thread sends a value when it has ended.
    ended: (Sender<()>, Receiver<()>),
}

/// The connections of all servers of a service.
#[derive(Default)]
pub(crate) struct Connections {
    open: Mutex<HashMap<u64, Arc<Caller>>>,
    last_id: AtomicU64,
}

impl Server {
    /// Binds the socket. Connections are accepted after [`Server::start`].
    pub(crate) fn bind(
        addr: SocketAddr,
        is_plain: bool,
        connections: &Arc<Connections>,
    ) -> io::Result<Server> {
        let listener = sockets::listen(addr)?;
        Ok(Server {
            bound: listener.local_addr()?,
            is_plain,
            connections: connections.clone(),
            listener: Mutex::new(Some(Arc::new(listener))),
            ended: bounded(1),
        })
    }

    pub(crate) fn start(&self, shared: &Arc<Shared>) -> io::Result<()> {
        let Some(listener) = self.listener.lock().clone() else { return Ok(()) };
        let (connections, is_plain) = (self.connections.clone(), self.is_plain);
        let (shared, ended) = (shared.clone(), self.ended.0.clone());
        threads::spawn("service", move || {
            while !shared.is_closed() {
                let accepted = listener.accept();
                if shared.is_closed() {
                    break;
                }
                let started = accepted.and_then(|(stream, addr)| {
                    start_connection(Stream::new(stream), addr, is_plain, &connections, &shared)
                });
                if let Err(error) = started {
                    shared.counters.refuse("connection_failed", None, &error);
                    if sockets::is_of_one_connection(&error) {
                        continue;
                    }
                    // An idle connection may hold the descriptor that is missing.
                    let pause = if connections.close_idle(&shared) { REUSE_TIME } else { BACK_OFF };
                    // This wait ends early when the service is closed.
                    let _ = shared.ended.recv_timeout(pause);
                }
            }
            drop(listener);
            let _ = ended.send(());
        })
    }

    /// Closes the socket. `shared` must be closed before.
    pub(crate) fn stop_listening(&self) {
        let Some(listener) = self.listener.lock().take() else { return };
        sockets::end_listening(&listener);
        drop(listener);
        // On some systems, only a new connection ends a waiting `accept`.
        let _ = TcpStream::connect_timeout(&sockets::reachable(self.bound), CLOSING_TIME);
        // Wait until the address is free. No connection is accepted after that.
        let _ = self.ended.1.recv_timeout(CLOSING_TIME);
    }
}

fn start_connection(
    stream: Stream,
    addr: SocketAddr,
    is_plain: bool,
    connections: &Arc<Connections>,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    if sockets::prepare(&stream).is_err() {
        // The peer has closed it already.
        return Ok(());
    }
    if !connections.make_room(shared) {
        let problem = "all connections are in use; raise `connections`";
        shared.counters.refuse("too_many_connections", Some(addr), &problem);
        return Ok(());
    }
    let stream = Arc::new(stream);
    let (outbox, now) = (Outbox::new(&stream, &shared.unsent), shared.milliseconds(sync::now()));
    let id = connections.last_id.fetch_add(1, Ordering::Relaxed);
    let accepted = (!is_plain).then(|| Accepted::now(&shared.keys));
    let has_handshake = accepted.is_none_or(|accepted| accepted.accepts_plain);
    let caller = Arc::new(Caller::new(id, addr, outbox, now, has_handshake));
    connections.open.lock().insert(id, caller.clone());
    if shared.is_closed() {
        caller.outbox.close();
    }
    let (shared, open) = (shared.clone(), connections.clone());
    let started = threads::spawn("connection", move || {
        if let Some(handshake) = answer_handshake(&stream, accepted, &caller, &shared) {
            caller.serve();
            Requests::serve(handshake, &caller, &shared, is_plain);
        }
        caller.outbox.close();
        if caller.outbox.was_too_slow() {
            shared.counters.refuse(
                "answers_not_read",
                Some(addr),
                &"it reads its answers too slowly",
            );
        }
        open.open.lock().remove(&id);
    });
    started.inspect_err(|_| drop(connections.open.lock().remove(&id)))
}

/// Answers the caller's handshake, if the connection needs one. Returns `None` if it fails.
fn answer_handshake(
    stream: &Arc<Stream>,
    accepted: Option<Accepted>,
    caller: &Caller,
    shared: &Shared,
) -> Option<Handshake> {
    let Some(accepted) = accepted else { return Some(Handshake::plain(stream, 0, &[])) };
    match handshake::answer(stream, &shared.keys, accepted) {
        Ok(mut handshake) => {
            caller.complete_handshake(shared.milliseconds(sync::now()));
            if let Some(session) = handshake.session.take() {
                caller.outbox.seal(session);
            }
            return Some(handshake);
        }
        Err(Some(Refused(reason, problem))) if !shared.is_closed() => {
            shared.counters.refuse(reason, Some(caller.addr), &problem);
        }
        Err(_) => {}
    }
    None
}

impl Connections {
    /// Returns whether an answer is still being sent.
    pub(crate) fn are_sending(&self) -> bool {
        self.open.lock().values().any(|caller| caller.outbox.is_sending())
    }

    pub(crate) fn number(&self) -> usize {
        self.open.lock().len()
    }

    /// Closes all connections. Callers have a short time to move their next calls, and to read
    /// their last answers.
    pub(crate) fn close(&self, shared: &Shared) {
        let open: Vec<Arc<Caller>> = self.open.lock().values().cloned().collect();
        // Callers without pending calls then close the connection. Requests that were on their way
        // are refused.
        let line = requests::please_reconnect(shared, "the service is closed");
        for caller in open.iter().filter(|caller| caller.is_served()) {
            // If this fails, the caller notices the end of the connection.
            let _ = caller.outbox.send(&line, sync::now());
        }
        threads::wait_while(MOVING_TIME, || self.number() > 0);
        open.iter().for_each(|caller| caller.outbox.close_sending());
        threads::wait_while(CLOSING_TIME, || self.number() > 0);
        open.iter().for_each(|caller| caller.outbox.close());
    }

    /// Closes an idle connection if the limit is reached. Returns `false` if none is idle.
    fn make_room(&self, shared: &Shared) -> bool {
        let mut open = self.open.lock();
        open.len() < shared.config.connections || Connections::close_one(&mut open, shared)
    }

    /// Closes an idle connection. Returns `false` if there is none.
    fn close_idle(&self, shared: &Shared) -> bool {
        Connections::close_one(&mut self.open.lock(), shared)
    }

    /// Closes the connection that is idle for longest. Returns `false` if none is idle.
    ///
    /// Connections without a finished handshake are closed first if they are older than a second,
    /// or if there are many of them. Otherwise they are closed last, so that new connections do not
    /// displace each other.
    fn close_one(open: &mut HashMap<u64, Arc<Caller>>, shared: &Shared) -> bool {
        let longest = |has_handshake| {
            let candidates =
                open.iter().filter(|(_, caller)| caller.has_handshake() == has_handshake);
            candidates.filter_map(|(id, caller)| Some((caller.idle_since()?, *id))).min()
        };
        let (proven, unproven) = (longest(true), longest(false));
        let latest = shared.milliseconds(sync::now()).saturating_sub(HANDSHAKE_MS);
        let are_many = || {
            open.values().filter(|caller| !caller.has_handshake()).count()
                > shared.config.connections / 8
        };
        let gives_way = unproven.filter(|(since, _)| *since < latest || are_many());
        let Some((_, id)) = gives_way.or(proven).or(unproven) else { return false };
        if let Some(caller) = open.remove(&id) {
            caller.outbox.close();
        }
        true
    }
}

//! A provider of actions: its address, its connections, and its back-off after failures.

use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine::Name;

use crate::client::connection::{Common, Connection, ID_BYTES, Reply, Retired};
use crate::lock::{Condvar, Mutex};
use crate::stats::{ProviderStats, count, read};
use crate::sync::{self, AtomicU64, Ordering};
use crate::threads;

/// A connection with this many calls in flight is busy. Another one is opened, up to the limit.
const BUSY: usize = 32;
/// After this many timeouts in a row, a provider is no longer preferred for its zone.
const MAX_TIMEOUTS: u64 = 3;
/// The pause after a failed attempt to open an additional connection.
const BETWEEN_ATTEMPTS: Duration = Duration::from_secs(1);
/// The number of attempts for which a call waits, if each connection ends at once or the keys keep
/// changing.
const ATTEMPTS: u64 = 8;
/// The back-off after the first, second … failure in a row, in seconds. Seneca's clients use the
/// same Fibonacci numbers.
const BACK_OFFS: [u64; 8] = [1, 1, 2, 3, 5, 8, 13, 21];
/// The back-off after further failures.
const LONGEST_BACK_OFF: Duration = Duration::from_secs(30);

/// A provider, shared by the calls to it.
pub(crate) struct Provider {
    /// `HOST:PORT`. A host name is resolved whenever a connection is opened.
    pub(crate) addr: String,
    /// The name of its node, or else its address. It decides the shards.
    pub(crate) name: Name,
    /// Whether it is a node of the cluster.
    is_member: bool,
    /// Whether it is in the zone of this node.
    is_near: bool,
    common: Arc<Common>,
    connections: Mutex<Connections>,
    /// Notified when an attempt to open a connection ends, and when the provider is retired.
    opened: Condvar,
    health: Mutex<Health>,
    calls: AtomicU64,
    unanswered: AtomicU64,
    /// The number of calls in a row that have timed out, here or at the provider.
    timeouts: AtomicU64,
    in_flight: AtomicU64,
}

/// The member that a provider runs on.
pub(crate) struct Member {
    pub(crate) name: Name,
    pub(crate) is_near: bool,
}

/// The connections to a provider.
struct Connections {
    /// `None` once the provider is retired.
    open: Option<Vec<Arc<Connection>>>,
    /// Whether a thread is opening a connection.
    opening: bool,
    /// The number of attempts to open a connection, and the error of the last one, if it failed.
    attempts: u64,
    problem: Option<String>,
    /// Until then no additional connection is opened, because the last attempt failed.
    enough_until: Option<Instant>,
}

#[derive(Default)]
struct Health {
    /// The number of failures since the last answer.
    failures: usize,
    back_off_until: Option<Instant>,
}

impl Provider {
    pub(crate) fn new(addr: &str, member: Option<&Member>, common: &Arc<Common>) -> Provider {
        Provider {
            addr: addr.to_owned(),
            name: member.map_or_else(|| addr.into(), |member| member.name.clone()),
            is_member: member.is_some(),
            is_near: member.is_some_and(|member| member.is_near),
            common: common.clone(),
            connections: Mutex::new(Connections {
                open: Some(Vec::new()),
                opening: false,
                attempts: 0,
                problem: None,
                enough_until: None,
            }),
            opened: Condvar::new(),
            health: Mutex::default(),
            calls: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            timeouts: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
        }
    }

    /// Whether the member still has the name and the zone that this provider was created for.
    pub(crate) fn runs_on(&self, member: &Member) -> bool {
        self.name == member.name && self.is_near == member.is_near
    }

    /// Sends a request, and waits for the answer if `sync` is true. `write` creates the request
    /// once there is a connection.
    pub(crate) fn call(
        self: &Arc<Self>,
        deadline: Instant,
        sync: bool,
        may_be_repeated: bool,
        write: impl FnOnce() -> String,
    ) -> Reply {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let reply = match self.connection(deadline) {
            Ok(connection) => {
                let request = write();
                // Without the line feed.
                let len = request.len() + ID_BYTES - 1;
                if len > self.common.config.line_bytes {
                    Reply::TooLong(len)
                } else {
                    count(&self.calls);
                    let reply = match sync {
                        true => connection.call(deadline, may_be_repeated, &request),
                        false => connection.tell(&request),
                    };
                    self.learn(&reply, sync);
                    reply
                }
            }
            Err(reply) => {
                if let Reply::Unreachable(_) = reply {
                    count(&self.unanswered);
                }
                reply
            }
        };
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        reply
    }

    /// Whether it is in the zone of this node, and answers in time. One that doesn't still gets a
    /// share of the calls, so it can recover.
    pub(crate) fn is_preferred(&self) -> bool {
        self.is_near && read(&self.timeouts) < MAX_TIMEOUTS
    }

    /// Begins or ends the back-off after the outcome of a call that was sent.
    fn learn(&self, reply: &Reply, sync: bool) {
        match reply {
            Reply::TimedOut | Reply::Silence => count(&self.timeouts),
            Reply::Error(error) if error.says_timeout() => count(&self.timeouts),
            Reply::Result(_) | Reply::Error(_) if sync => self.timeouts.store(0, Ordering::Relaxed),
            _ => {}
        }
        match reply {
            Reply::Result(_) | Reply::Error(_) | Reply::Dropped(_) if sync => self.reset_back_off(),
            Reply::Lost(_) | Reply::Silence => {
                count(&self.unanswered);
                self.health.lock().fail();
            }
            // The provider may only be slow.
            Reply::TimedOut => count(&self.unanswered),
            _ => {}
        }
    }

    /// Opens a connection if there is none, without waiting for it.
    pub(crate) fn prepare(self: &Arc<Self>) {
        let _ = self.connection(sync::now());
    }

    /// Returns the connection with the fewest calls in flight. If there is none, or all are busy,
    /// it opens another one, up to the limit. It waits for the new one only if there is no other,
    /// until `deadline`.
    fn connection(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Connection>, Reply> {
        let (mut connections, mut timed_out) = (self.connections.lock(), false);
        let attempts_before = connections.attempts;
        loop {
            let Some(open) = connections.open.as_mut() else {
                let problem = "its node has failed or left, or has no actions any more";
                return Err(Reply::NotSent(problem.to_owned()));
            };
            let mut best: Option<(usize, Arc<Connection>)> = None;
            open.retain(|connection| {
                let Some(load) = connection.load() else { return false };
                if best.as_ref().is_none_or(|(least, _)| load < *least) {
                    best = Some((load, connection.clone()));
                }
                true
            });
            let number = open.len();
            let attempts = connections.attempts - attempts_before;
            if best.is_none() && attempts > 0 {
                let problem = match &connections.problem {
                    None if attempts < ATTEMPTS => None,
                    None => Some("it closes its connections at once".to_owned()),
                    failed => failed.clone(),
                };
                if let Some(problem) = problem {
                    return Err(Reply::Unreachable(problem));
                }
            }
            let is_enough = best.as_ref().is_some_and(|(load, _)| {
                *load < BUSY
                    || number >= self.common.config.connections_per_provider
                    || connections.enough_until.is_some_and(|until| until > sync::now())
            });
            if !is_enough && !connections.opening {
                let provider = self.clone();
                match threads::spawn("connect", move || provider.open()) {
                    Ok(()) => connections.opening = true,
                    Err(error) if best.is_none() => {
                        return Err(Reply::Unreachable(format!("cannot start a thread: {error}")));
                    }
                    Err(_) => {}
                }
            }
            match best {
                Some((_, connection)) => return Ok(connection),
                None if timed_out => return Err(Reply::TimedOut),
                None => (connections, timed_out) = self.opened.wait_until(connections, deadline),
            }
        }
    }

    /// Opens a connection. The time-out is independent of the deadlines of calls.
    fn open(&self) {
        let version_before = self.common.keys.version();
        let opened = self.connect();
        let mut connections = self.connections.lock();
        connections.opening = false;
        connections.attempts += 1;
        connections.problem = None;
        match (opened, connections.open.as_mut()) {
            (Ok(connection), Some(open)) => open.push(connection),
            // The provider was retired meanwhile.
            (Ok(connection), None) => connection.close(),
            // The keys have changed meanwhile, so this says nothing about the provider.
            (Err(_), _) if self.common.keys.version() != version_before => {}
            (Err(error), open) => {
                let is_only_one_more = open.is_some_and(|open| !open.is_empty());
                connections.problem = Some(describe(&error));
                connections.enough_until = Some(sync::now() + BETWEEN_ATTEMPTS);
                if !is_only_one_more {
                    self.health.lock().fail();
                }
            }
        }
        drop(connections);
        self.opened.notify_all();
    }

    fn connect(&self) -> io::Result<Arc<Connection>> {
        let mut problem =
            io::Error::new(io::ErrorKind::NotFound, "the host name does not resolve to an address");
        for addr in self.addr.to_socket_addrs()? {
            match Connection::open(addr, self.is_member, &self.common) {
                Ok(connection) => return Ok(connection),
                Err(error) => problem = error,
            }
        }
        Err(problem)
    }

    /// Returns the number of calls that wait for a connection or an answer.
    pub(crate) fn in_flight(&self) -> u64 {
        read(&self.in_flight)
    }

    /// Returns the remaining back-off; zero if there is none.
    pub(crate) fn back_off(&self, now: Instant) -> Duration {
        let until = self.health.lock().back_off_until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Ends the back-off, because the provider has answered, returned, or publishes other actions.
    pub(crate) fn reset_back_off(&self) {
        *self.health.lock() = Health::default();
    }

    /// Stops using the provider. Calls in flight may still be answered. If its node is gone, those
    /// that may be repeated move to another provider.
    pub(crate) fn retire(&self, reason: Retired) {
        self.take_all().iter().for_each(|connection| connection.retire(reason));
    }

    /// Returns whether a request is still being sent.
    pub(crate) fn is_sending(&self) -> bool {
        let connections = self.connections.lock();
        connections.open.iter().flatten().any(|connection| connection.is_sending())
    }

    pub(crate) fn close(&self) {
        self.take_all().iter().for_each(|connection| connection.close());
    }

    fn take_all(&self) -> Vec<Arc<Connection>> {
        let open = self.connections.lock().open.take();
        self.opened.notify_all();
        open.unwrap_or_default()
    }

    pub(crate) fn stats(&self) -> ProviderStats {
        let connections = self.connections.lock();
        let open = connections.open.iter().flatten();
        ProviderStats {
            addr: self.addr.clone(),
            calls: read(&self.calls),
            unanswered: read(&self.unanswered),
            in_flight: usize::try_from(self.in_flight()).unwrap_or(usize::MAX),
            connections: open.filter(|connection| connection.load().is_some()).count(),
            back_off: self.back_off(sync::now()),
        }
    }
}

impl Health {
    /// Begins a back-off, longer after each failure.
    fn fail(&mut self) {
        let now = sync::now();
        // Calls that fail together count as one failure.
        if self.back_off_until.is_some_and(|until| until > now) {
            return;
        }
        let seconds = BACK_OFFS.get(self.failures).copied().map(Duration::from_secs);
        self.failures += 1;
        self.back_off_until = Some(now + seconds.unwrap_or(LONGEST_BACK_OFF));
    }
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        // Errors of the handshake have a text of their own.
        _ if error.get_ref().is_some() => error.to_string(),
        io::ErrorKind::ConnectionRefused => "the connection was refused".to_owned(),
        io::ErrorKind::TimedOut => "it does not answer".to_owned(),
        _ => error.to_string(),
    }
}

//! The HTTP server: small requests, each with a deadline, on few threads.
//!
//! `httparse` reads the requests. None of the blocking HTTP servers has deadlines for slow clients,
//! reports the port that the system chose, and can be stopped.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::http::access;
use crate::http::pages::{Pages, Response};
use crate::service::net::sockets;
use crate::service::{Service, threads};
use crate::sync::{self, AtomicBool, Mutex, Ordering, Receiver, Sender, bounded};

/// The time limit for a request, and again for its response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of connections.
const CONNECTIONS: usize = 32;
/// The maximum length of a request in bytes. Bodies are not read.
const REQUEST_BYTES: usize = 8 << 10;
const HEADERS: usize = 64;
/// The pause after a failed `accept`. The usual reason is a lack of file descriptors.
const BACK_OFF: Duration = Duration::from_millis(100);
/// The longest time that dropping the server waits for its threads.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// The page loads nothing from other hosts, and other pages cannot embed it.
const SECURITY_HEADERS: &str = "Content-Security-Policy: default-src 'self'; img-src data:; \
    frame-ancestors 'none'; base-uri 'none'; form-action 'none'\r\n\
    X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n\
    Cache-Control: no-store\r\n";

/// The settings of a [`HttpServer`].
#[derive(Clone, PartialEq, Eq)]
pub struct HttpConfig {
    /// The TCP address. Default `127.0.0.1:0`: reachable on this host only, at a free port.
    pub listen: SocketAddr,
    /// The token that a client needs, at least 16 bytes. Default: none. An address that other hosts
    /// can reach requires one.
    ///
    /// Clients send it as a bearer token, or as the password of basic authentication with any user
    /// name. It is sent without encryption: put a TLS proxy in front, or use a trusted network.
    pub token: Option<String>,
}

impl Default for HttpConfig {
    fn default() -> Self {
        HttpConfig { listen: SocketAddr::from(([127, 0, 0, 1], 0)), token: None }
    }
}

impl fmt::Debug for HttpConfig {
    /// Hides the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.as_ref().map(|_| "...");
        f.debug_struct("HttpConfig").field("listen", &self.listen).field("token", &token).finish()
    }
}

impl HttpConfig {
    fn validate(&self) -> Result<(), Error> {
        let problem = match &self.token {
            None if !self.listen.ip().is_loopback() => {
                "other hosts can reach this address; set `token` as well"
            }
            Some(token) if token.len() < 16 => {
                return Err(config("token", "it has less than 16 bytes"));
            }
            _ => return Ok(()),
        };
        Err(config("listen", problem))
    }
}

fn config(setting: &'static str, problem: &str) -> Error {
    Error::Config { setting, problem: problem.to_owned() }
}

/// Serves metrics, health and a page about the cluster, until it is dropped.
#[derive(Debug)]
#[must_use = "the server stops when it is dropped"]
pub struct HttpServer {
    bound: SocketAddr,
    listener: Arc<TcpListener>,
    is_closed: Arc<AtomicBool>,
    /// Disconnected when the accepting thread has ended and no client uses the service.
    ended: Receiver<()>,
    /// The process that the threads belong to.
    process: u32,
}

/// The content. The accepting thread owns it. Clients use it only while they compute a response, so
/// that a slow one does not keep the service open.
struct Content {
    pages: Pages,
    /// Disconnects [`HttpServer::ended`]. It is dropped after the pages, which own the service.
    _in_use: Sender<()>,
}

impl HttpServer {
    /// Starts a server for a service and its node.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid setting, [`Error::Bind`] if the address is in use, and
    /// [`Error::Thread`].
    pub fn start(config: HttpConfig, service: &Service) -> Result<HttpServer, Error> {
        config.validate()?;
        let addr = config.listen;
        let listener = TcpListener::bind(addr).map_err(|source| Error::Bind { addr, source })?;
        let bound = listener.local_addr().map_err(|source| Error::Bind { addr, source })?;
        let (listener, is_closed) = (Arc::new(listener), Arc::new(AtomicBool::new(false)));
        let (in_use, ended) = bounded(0);
        let pages = Pages::new(service).map_err(Error::Thread)?;
        let content = Arc::new(Content { pages, _in_use: in_use });
        let (accepting, closed) = (listener.clone(), is_closed.clone());
        let work = move || {
            accept(&accepting, &content, config.token.map(Arc::from), &closed);
            drop((accepting, content));
        };
        threads::spawn("http", work).map_err(Error::Thread)?;
        Ok(HttpServer { bound, listener, is_closed, ended, process: std::process::id() })
    }

    /// Returns the address that the socket is bound to.
    pub fn local_addr(&self) -> SocketAddr {
        self.bound
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        if self.process != std::process::id() {
            // This process was forked, and the threads are not here.
            return;
        }
        self.is_closed.store(true, Ordering::SeqCst);
        sockets::end_listening(&self.listener);
        // On some systems, only a new connection ends a waiting `accept`.
        let _ = TcpStream::connect_timeout(&sockets::reachable(self.bound), CLOSING_TIME);
        let _ = self.ended.recv_timeout(CLOSING_TIME);
    }
}

fn accept(
    listener: &TcpListener,
    content: &Arc<Content>,
    token: Option<Arc<str>>,
    is_closed: &AtomicBool,
) {
    let connections = Arc::new(Connections::default());
    for number in 0.. {
        let accepted = listener.accept();
        if is_closed.load(Ordering::SeqCst) {
            return;
        }
        let Ok((stream, _)) = accepted else {
            sync::thread::sleep(BACK_OFF);
            continue;
        };
        let stream = Arc::new(stream);
        let Some(place) = connections.add(number, &stream) else { continue };
        let (content, token) = (Arc::downgrade(content), token.clone());
        // If no thread can be started, the connection is closed.
        let _ = threads::spawn("http-client", move || {
            // Errors are ignored: the client has closed the connection, or is too slow.
            let _ = answer(&stream, &place, &content, token.as_deref());
        });
    }
}

/// The open connections by number, the oldest one first.
#[derive(Default)]
struct Connections {
    /// The value is the socket, and `None` once the whole request was received. Only connections
    /// that still have a socket here may be closed for new ones.
    open: Mutex<BTreeMap<u64, Option<Arc<TcpStream>>>>,
}

/// Removes a connection when it is dropped.
struct Place {
    number: u64,
    connections: Arc<Connections>,
}

impl Connections {
    /// Adds a connection. If there are too many, the oldest one without a request gives way, so
    /// that silent clients cannot keep others out. Returns `None` if there is no such connection.
    fn add(self: &Arc<Self>, number: u64, stream: &Arc<TcpStream>) -> Option<Place> {
        let mut open = self.open.lock();
        if open.len() >= CONNECTIONS {
            let (oldest, silent) =
                open.iter().find_map(|(n, silent)| Some((*n, silent.clone()?)))?;
            let _ = silent.shutdown(Shutdown::Both);
            open.remove(&oldest);
        }
        open.insert(number, Some(stream.clone()));
        Some(Place { number, connections: self.clone() })
    }
}

impl Place {
    fn request_received(&self) {
        if let Some(silent) = self.connections.open.lock().get_mut(&self.number) {
            *silent = None;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.number);
    }
}

fn answer(
    stream: &TcpStream,
    place: &Place,
    content: &Weak<Content>,
    token: Option<&str>,
) -> io::Result<()> {
    let request = read_head(stream, sync::now() + TIMEOUT)?;
    place.request_received();
    let mut headers = [httparse::EMPTY_HEADER; HEADERS];
    let mut parsed = httparse::Request::new(&mut headers);
    let is_whole = parsed.parse(&request).is_ok_and(|status| status.is_complete());
    let header = |name: &str| {
        let found = parsed.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map(|header| std::str::from_utf8(header.value).unwrap_or_default())
    };
    let response = match (parsed.method, parsed.path) {
        _ if !is_whole => Response::error(
            "400 Bad Request",
            "this is not an HTTP request, or it has more than 64 headers or 8 KiB",
        ),
        _ if !access::is_allowed(token, header("host"), header("authorization")) => {
            Response::forbidden(token.is_some())
        }
        (Some("GET" | "HEAD"), Some(path)) => match content.upgrade() {
            Some(content) => content.pages.get(path),
            None => return Ok(()),
        },
        _ => Response::error("405 Method Not Allowed", "everything here is read-only; use GET"),
    };
    write(stream, &response, parsed.method != Some("HEAD"), sync::now() + TIMEOUT)
}

/// Reads up to the end of the headers.
fn read_head(mut stream: &TcpStream, deadline: Instant) -> io::Result<Vec<u8>> {
    let (mut request, mut chunk) = (Vec::new(), [0; 2_048]);
    while !request.windows(4).any(|end| end == b"\r\n\r\n") && request.len() < REQUEST_BYTES {
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        match stream.read(&mut chunk)? {
            0 => break,
            read => request.extend_from_slice(&chunk[..read]),
        }
    }
    Ok(request)
}

fn write(
    mut stream: &TcpStream,
    response: &Response,
    has_body: bool,
    deadline: Instant,
) -> io::Result<()> {
    let Response { status, content_type, body, challenge } = response;
    let challenge = if *challenge { "WWW-Authenticate: Basic realm=\"grapevine\"\r\n" } else { "" };
    let mut bytes = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\
         {SECURITY_HEADERS}{challenge}\
         Connection: close\r\n\r\n",
        body.len()
    )
    .into_bytes();
    if has_body {
        bytes.extend_from_slice(body.as_bytes());
    }
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        stream.set_write_timeout(Some(time_left(deadline)?))?;
        let written = stream.write(rest)?;
        rest = &rest[written..];
    }
    Ok(())
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.checked_duration_since(sync::now()).filter(|left| !left.is_zero());
    left.ok_or_else(|| io::ErrorKind::TimedOut.into())
}

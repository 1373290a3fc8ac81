//! The HTTP server: small requests, each with a deadline, on a few threads.
//!
//! `httparse` parses the requests. We found no blocking HTTP server crate that enforces deadlines
//! on slow clients, reports the port that the system chose, and can be stopped.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use grapevine_cluster::Error;
use grapevine_cluster::support::hang_up;
use grapevine_service::Service;
use parking_lot::Mutex;

use crate::http::pages::{Pages, Response};
use crate::http::{access, spawn};

/// The timeout for reading a request, and separately for writing its response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of connections.
const CONNECTIONS: usize = 32;
/// The maximum length of a request in bytes. Bodies are not read.
const REQUEST_BYTES: usize = 8 << 10;
const HEADERS: usize = 64;
/// The pause after a failed `accept`. The usual reason is a lack of file descriptors.
const BACK_OFF: Duration = Duration::from_millis(100);
/// The web page loads nothing from other hosts, and other pages cannot embed it.
const SECURITY_HEADERS: &str = "Content-Security-Policy: default-src 'self'; img-src data:; \
    frame-ancestors 'none'; base-uri 'none'; form-action 'none'\r\n\
    X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n\
    Cache-Control: no-store\r\n";

/// Serves metrics, health and the web page until it is closed.
pub struct HttpServer {
    listener: Arc<TcpListener>,
    bound: SocketAddr,
}

impl HttpServer {
    /// Starts a server for a service and its node. Clients need the token, if there is a file.
    pub fn start(
        addr: SocketAddr,
        token_file: Option<PathBuf>,
        service: &Service,
    ) -> Result<Self, Error> {
        let listener = TcpListener::bind(addr).map_err(|cause| Error::bind(addr, cause))?;
        let bound = listener.local_addr().map_err(|cause| Error::bind(addr, cause))?;
        let pages = Arc::new(Pages::new(service).map_err(Error::thread)?);
        let listener = Arc::new(listener);
        let accepting = listener.clone();
        spawn("http", move || accept(&accepting, &pages, token_file.map(Arc::from)))
            .map_err(Error::thread)?;
        Ok(HttpServer { listener, bound })
    }

    /// Frees the port. The exit would do that only after `grapevine leave` has returned.
    pub fn close(&self) {
        hang_up(&*self.listener);
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.bound
    }
}

fn accept(listener: &TcpListener, pages: &Arc<Pages>, token_file: Option<Arc<Path>>) {
    let connections = Arc::new(Connections::default());
    for number in 0..=u64::MAX {
        let stream = match listener.accept() {
            Ok((stream, _)) => Arc::new(stream),
            // On BSD, this means that the client disconnected while it was queued.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => continue,
            Err(_) => {
                std::thread::sleep(BACK_OFF);
                continue;
            }
        };
        let Some(place) = connections.add(number, &stream) else { continue };
        let pages = pages.clone();
        let token_file = token_file.clone();
        // If no thread can be started, the connection is closed.
        let _ = spawn("http-client", move || {
            // Errors are ignored: the client has closed the connection, or is too slow.
            let _ = answer(&stream, &place, &pages, token_file.as_deref());
        });
    }
}

/// The open connections by number, oldest first.
#[derive(Default)]
struct Connections {
    /// The value is the socket, or `None` once the whole request has been received. Only
    /// connections that still have a socket here may be closed to make room for new ones.
    open: Mutex<BTreeMap<u64, Option<Arc<TcpStream>>>>,
}

/// Removes a connection when it is dropped.
struct Place {
    number: u64,
    connections: Arc<Connections>,
}

impl Connections {
    /// Adds a connection. If there are too many, the oldest one without a request is evicted, so
    /// that silent clients cannot keep others out. Returns `None` if there is no such connection.
    fn add(self: &Arc<Self>, number: u64, stream: &Arc<TcpStream>) -> Option<Place> {
        let mut open = self.open.lock();
        if open.len() >= CONNECTIONS {
            let (oldest, silent) =
                open.iter().find_map(|(n, silent)| Some((*n, silent.clone()?)))?;
            hang_up(&silent);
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
    pages: &Pages,
    token_file: Option<&Path>,
) -> io::Result<()> {
    let request = read_head(stream, Instant::now() + TIMEOUT)?;
    place.request_received();
    let mut headers = [httparse::EMPTY_HEADER; HEADERS];
    let mut parsed = httparse::Request::new(&mut headers);
    let is_whole = parsed.parse(&request).is_ok_and(|status| status.is_complete());
    let header = |name: &str| {
        let found = parsed.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        found.map(|header| std::str::from_utf8(header.value).unwrap_or_default())
    };
    // Probes have no token, and the answer says nothing about the cluster.
    let is_probe = parsed.path.and_then(|it| it.split('?').next()) == Some("/health");
    // Reading the file each time makes a rotation take effect immediately.
    let token = token_file.filter(|_| !is_probe).map(access::read_token).transpose();
    let is_allowed = |token: Option<&str>| {
        is_probe || access::is_allowed(token, header("host"), header("authorization"))
    };
    let response = match (parsed.method, parsed.path, token) {
        _ if !is_whole => Response::error(
            "400 Bad Request",
            "this is not an HTTP request, or it exceeds 64 headers or 8 KiB",
        ),
        (.., Err(problem)) => Response::error("503 Service Unavailable", &problem),
        (.., Ok(token)) if !is_allowed(token.as_deref()) => Response::forbidden(token.is_some()),
        (_, Some(path), Ok(None)) if pages.needs_token(path) => Response::without_token(),
        (Some("GET" | "HEAD"), Some(path), _) => pages.get(path),
        _ => Response::error("405 Method Not Allowed", "everything here is read-only; use GET"),
    };
    write(stream, &response, parsed.method != Some("HEAD"), Instant::now() + TIMEOUT)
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
    let left = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
    left.ok_or_else(|| io::ErrorKind::TimedOut.into())
}

//! Connection setup, with or without encryption.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::net::encryption::{Keys, MAGIC, MESSAGE_BYTES, Protection, Refused, Session};
use crate::net::frames::Incoming;
use crate::net::sockets;
use crate::net::sockets::Stream;
use crate::sync;

/// The time limit for an incoming handshake, up to the first frame. The clock starts at the first
/// byte, or as soon as the connection is accepted if encryption is required.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);

/// A node starts a plain connection with an empty line and expects one in return, whereas Seneca
/// clients start with a request.
const EMPTY_LINE: [u8; 1] = *b"\n";

/// A connection that is ready for lines.
pub(crate) struct Handshake {
    pub(crate) incoming: Incoming,
    /// Encrypts the outgoing lines. `None` for a plain connection.
    pub(crate) session: Option<Session>,
    pub(crate) protection: Protection,
    /// The keyring version that `protection` was checked against.
    pub(crate) version: u64,
    /// When the connection's clock started. A provider takes this before it answers the handshake
    /// and a caller afterward, so the caller never overestimates the provider's clock.
    pub(crate) started: Instant,
    /// Whether the other side is a Grapevine node, rather than Seneca or another outsider.
    pub(crate) is_with_node: bool,
}

/// When a connection was accepted, and the state of the keyring at that time.
#[derive(Clone, Copy)]
pub(crate) struct Accepted {
    pub(crate) at: Instant,
    pub(crate) version: u64,
    pub(crate) accepts_plain: bool,
}

/// Why a connection is refused without an answer, or `None` if it broke or the caller closed it.
pub(crate) type NoHandshake = Option<Refused>;

impl Handshake {
    /// `ahead` holds the bytes that have already been read.
    pub(crate) fn plain(stream: &Arc<Stream>, version: u64, ahead: &[u8]) -> Handshake {
        let incoming = Incoming::plain(stream, ahead);
        Handshake {
            incoming,
            session: None,
            protection: Protection::Plain,
            version,
            started: sync::now(),
            is_with_node: false,
        }
    }

    fn sealed(
        stream: &Arc<Stream>,
        version: u64,
        session: Session,
        protection: Protection,
    ) -> Handshake {
        let incoming = Incoming::sealed(stream, session.clone());
        Handshake {
            incoming,
            session: Some(session),
            protection,
            version,
            started: sync::now(),
            is_with_node: true,
        }
    }
}

impl Accepted {
    pub(crate) fn now(keys: &Keys) -> Accepted {
        // Read the version before the keys, so that a concurrent change is noticed.
        let version = keys.version();
        Accepted { at: sync::now(), version, accepts_plain: keys.accepts(Protection::Plain) }
    }
}

/// Opens a connection to a provider, encrypted if `keys` requires it. For a provider outside the
/// cluster, `keys` is `None` and the connection is plain.
pub(crate) fn initiate(
    addr: SocketAddr,
    keys: Option<&Keys>,
    time: Duration,
) -> io::Result<Handshake> {
    let connect = || sockets::connect(addr, time).map(Arc::new);
    let Some(keys) = keys else { return Ok(Handshake::plain(&connect()?, 0, &[])) };
    let version = keys.version();
    // Do this first, because a provider that is being flooded soon closes a silent connection.
    let opening = keys.initiate()?;
    let stream = &connect()?;
    let deadline = sync::now() + time;
    let Some((initiator, hello)) = opening else {
        // Wait for an answer before sending the first request. The OS accepts connections even for
        // a hung provider, and a call that hasn't been sent can still fail over.
        sockets::write_by(stream, &EMPTY_LINE, deadline)?;
        let refused = "it is stopping or overloaded, or has refused a connection without encryption; if \
             that goes on, give both nodes the same keys, or none";
        sockets::read_by(stream, &mut [0; EMPTY_LINE.len()], deadline)
            .map_err(|error| explain(error, refused))?;
        return Ok(Handshake { is_with_node: true, ..Handshake::plain(stream, version, &[]) });
    };
    sockets::write_by(stream, &hello, deadline)?;
    let mut answer = [0; MESSAGE_BYTES];
    let refused = "it is stopping or overloaded, or has refused the handshake; if that goes on, check \
                   that the encryption keys and cluster name match";
    sockets::read_by(stream, &mut answer, deadline).map_err(|error| explain(error, refused))?;
    let Some((session, protection)) = initiator.finish(&answer) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "its answer to the handshake is not authentic",
        ));
    };
    Ok(Handshake::sealed(stream, version, session, protection))
}

/// Explains the error if a provider did not answer the first bytes.
fn explain(error: io::Error, refused: &'static str) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            io::Error::new(error.kind(), refused)
        }
        io::ErrorKind::TimedOut => {
            io::Error::new(error.kind(), "it accepts connections, but does not answer")
        }
        _ => error,
    }
}

/// Detects how an incoming connection starts, and answers a handshake. Errors are not answered.
/// `on_hello` gets the first message of an encrypted handshake, before it is verified.
pub(crate) fn answer(
    stream: &Arc<Stream>,
    keys: &Keys,
    accepted: Accepted,
    on_hello: impl FnOnce(&[u8]),
) -> Result<Handshake, NoHandshake> {
    let FirstBytes { bytes, deadline } = first_bytes(stream, keys, accepted)?;
    if bytes == MAGIC {
        answer_encrypted(stream, keys, deadline, on_hello)
    } else {
        answer_plain(stream, keys, accepted, &bytes, deadline)
    }
}

/// Accepts an unencrypted connection if the keyring allows it. `ahead` has already been read.
fn answer_plain(
    stream: &Arc<Stream>,
    keys: &Keys,
    accepted: Accepted,
    ahead: &[u8],
    deadline: Instant,
) -> Result<Handshake, NoHandshake> {
    let current_version = keys.version();
    let version = if keys.accepts(Protection::Plain) {
        current_version
    } else if accepted.accepts_plain {
        // The keyring has changed since the connection was opened. Keeping the old version makes us
        // ask the caller to reconnect and retry.
        accepted.version
    } else {
        let problem = "this node requires encrypted connections; give the caller the keys, \
                       or set `listen_plain`";
        return Err(Some(Refused { reason: "plain_connection", problem }));
    };
    let mut handshake = Handshake::plain(stream, version, ahead);
    if ahead.starts_with(&EMPTY_LINE) {
        handshake.is_with_node = true;
        write(stream, &EMPTY_LINE, deadline)?;
    }
    Ok(handshake)
}

/// Completes a handshake whose [`MAGIC`] has already been read.
fn answer_encrypted(
    stream: &Arc<Stream>,
    keys: &Keys,
    deadline: Instant,
    on_hello: impl FnOnce(&[u8]),
) -> Result<Handshake, NoHandshake> {
    let mut preamble = [MAGIC[0], MAGIC[1], 0, 0];
    read(stream, &mut preamble[MAGIC.len()..], deadline)?;
    keys.check(preamble)?;
    let mut message = [0; MESSAGE_BYTES];
    read(stream, &mut message, deadline)?;
    on_hello(&message);
    let version = keys.version();
    let (answer, session, protection) = keys.respond(preamble, &message)?;
    let mut handshake = Handshake::sealed(stream, version, session, protection);
    write(stream, &answer, deadline)?;
    wait_for_a_frame(&mut handshake.incoming, deadline)?;
    Ok(handshake)
}

/// Waits for the first frame. We do answer a replayed handshake, but its sender can't encrypt a
/// frame, so it loses the connection at `deadline`.
fn wait_for_a_frame(incoming: &mut Incoming, deadline: Instant) -> Result<(), NoHandshake> {
    while sync::now() <= deadline {
        match incoming.has_a_frame() {
            Ok(true) => return Ok(()),
            Err(error) if sockets::may_retry(&error) => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let problem = "the data after the handshake is not authentic";
                return Err(Some(Refused { reason: UNAUTHENTIC, problem }));
            }
            Ok(false) | Err(_) => return Err(Some(CUT_OFF)),
        }
    }
    Err(Some(TOO_SLOW))
}

/// The beginning of an incoming connection.
struct FirstBytes {
    bytes: Vec<u8>,
    /// The handshake deadline.
    deadline: Instant,
}

/// Reads bytes until they show whether this is a handshake or a line.
fn first_bytes(
    stream: &TcpStream,
    keys: &Keys,
    accepted: Accepted,
) -> Result<FirstBytes, NoHandshake> {
    let mut bytes = [0; MAGIC.len()];
    let mut len = 0;
    // When the time limit started; see `HANDSHAKE_TIME`.
    let mut since = None;
    loop {
        let read = sockets::read(stream, &mut bytes[len..]);
        let now = sync::now();
        match read {
            Ok(0) if len == 0 => return Err(None),
            Ok(0) => return Err(Some(CUT_OFF)),
            Ok(read) => len += read,
            Err(error) if sockets::may_retry(&error) => {}
            Err(_) => return Err(None),
        }
        if since.is_none() && !keys.accepts(Protection::Plain) {
            since = Some(if accepted.accepts_plain { now } else { accepted.at });
        } else if len > 0 {
            since.get_or_insert(now);
        }
        let deadline = since.unwrap_or(now) + HANDSHAKE_TIME;
        let is_line = !MAGIC.starts_with(&bytes[..len]);
        if is_line || len == MAGIC.len() {
            return Ok(FirstBytes { bytes: bytes[..len].to_vec(), deadline });
        }
        if now > deadline {
            return Err(Some(TOO_SLOW));
        }
    }
}

/// The counter for frames that fail authentication.
pub(crate) const UNAUTHENTIC: &str = "unauthentic_frame";
const CUT_OFF: Refused =
    Refused { reason: "handshake_cut_off", problem: "the connection closed mid-handshake" };
const TOO_SLOW: Refused =
    Refused { reason: "handshake_too_slow", problem: "the handshake took longer than 5 s" };

fn write(stream: &TcpStream, bytes: &[u8], deadline: Instant) -> Result<(), NoHandshake> {
    sockets::write_by(stream, bytes, deadline).map_err(|_| None)
}

fn read(stream: &TcpStream, into: &mut [u8], deadline: Instant) -> Result<(), NoHandshake> {
    sockets::read_by(stream, into, deadline).map_err(|error| {
        Some(if error.kind() == io::ErrorKind::TimedOut { TOO_SLOW } else { CUT_OFF })
    })
}

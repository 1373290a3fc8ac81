//! TCP sockets for services. This is the only file in the crate that uses `socket2`.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use grapevine_cluster::support::{Unshared, unless_closed};
#[cfg(windows)]
use rustix::event::{PollFd, PollFlags, poll};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use crate::sync;

/// A connection.
pub(crate) type Stream = Unshared<TcpStream>;

/// The number of connections that may wait for `accept`.
const BACKLOG: i32 = 1_024;
/// The read timeout. After each one, the reader checks whether a line takes too long.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The write timeout, after which a writer thread takes over waiting for the slow reader.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_millis(1);
/// A lost host is noticed after a minute, whether data is being sent to it or not.
#[cfg(any(target_os = "android", target_os = "linux"))]
const SILENCE: Duration = Duration::from_secs(60);
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Listens on an address. `[::]` accepts IPv4 as well.
pub(crate) fn listen(addr: SocketAddr) -> io::Result<Unshared<TcpListener>> {
    grapevine_cluster::support::reserve_standard_streams();
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(addr.ip() != IpAddr::V6(Ipv6Addr::UNSPECIFIED))?;
    }
    // Allow binding while connections from an earlier run are still closing. On Windows, this
    // option would steal the address from other processes.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())?;
    socket.listen(BACKLOG)?;
    Ok(Unshared::new(socket.into()))
}

/// Returns how many file descriptors the process may have open.
pub(crate) fn descriptor_limit() -> usize {
    #[cfg(unix)]
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::Nofile).current {
        return usize::try_from(limit).unwrap_or(usize::MAX);
    }
    usize::MAX
}

/// Interrupts a blocked `accept`. On some systems, only connecting to the socket does that.
pub(crate) fn end_listening(listener: &TcpListener) {
    let _ = SockRef::from(listener).shutdown(Shutdown::Both);
}

/// Whether an `accept` error affects just one connection, so that we can retry immediately.
pub(crate) fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::*;
    let kinds = [ConnectionAborted, ConnectionReset, HostUnreachable, NetworkUnreachable];
    kinds.contains(&error.kind())
}

/// The address at which this host reaches a socket that is bound to `bound`.
pub(crate) fn reachable(bound: SocketAddr) -> SocketAddr {
    let ip = match bound.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, bound.port())
}

pub(crate) fn connect(addr: SocketAddr, timeout: Duration) -> io::Result<Stream> {
    grapevine_cluster::support::reserve_standard_streams();
    let stream = Stream::new(TcpStream::connect_timeout(&addr, timeout)?);
    if stream.local_addr()? == addr {
        // Nothing is listening there, and the OS picked the same port for this socket, which is now
        // connected to itself. It would keep a restarting provider from binding the address.
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    prepare(&stream)?;
    Ok(stream)
}

/// Sets a connection's socket options.
pub(crate) fn prepare(stream: &TcpStream) -> io::Result<()> {
    unless_closed(stream.set_nodelay(true))?;
    unless_closed(stream.set_read_timeout(Some(READ_TIMEOUT)))?;
    unless_closed(stream.set_write_timeout(Some(WRITE_TIMEOUT)))?;
    #[cfg(windows)]
    stream.set_nonblocking(true)?;
    // If this fails, call timeouts still apply.
    let _ = SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE);
    #[cfg(any(target_os = "android", target_os = "linux"))]
    let _ = SockRef::from(stream).set_tcp_user_timeout(Some(SILENCE));
    Ok(())
}

/// Keeps the OS from accepting much more than `bytes` beyond what it can send at once. It would
/// otherwise buffer megabytes, which nothing can overtake. This only works on Linux.
pub(crate) fn limit_unsent(stream: &TcpStream, bytes: usize) {
    #[cfg(any(target_os = "android", target_os = "linux"))]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(bytes as u32);
    #[cfg(not(any(target_os = "android", target_os = "linux")))]
    let _ = (stream, bytes);
}

/// Reads some bytes. Returns `WouldBlock` after the read timeout.
pub(crate) fn read(mut stream: &TcpStream, into: &mut [u8]) -> io::Result<usize> {
    match stream.read(into) {
        #[cfg(windows)]
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            wait(stream, PollFlags::IN, stream.read_timeout()?)?;
            stream.read(into)
        }
        read => read,
    }
}

/// Writes some bytes. Returns `WouldBlock` after the write timeout, and only if none was sent.
pub(crate) fn write(mut stream: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
    // Windows accepts a buffer of any size as long as it has room for one byte.
    let bytes = if cfg!(windows) { &bytes[..bytes.len().min(64 << 10)] } else { bytes };
    match stream.write(bytes) {
        #[cfg(windows)]
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            wait(stream, PollFlags::OUT, stream.write_timeout()?)?;
            stream.write(bytes)
        }
        written => written,
    }
}

/// On Windows, the number of bytes transferred is undefined after a blocking call times out, so we
/// use nonblocking sockets and wait here instead.
#[cfg(windows)]
fn wait(stream: &TcpStream, until: PollFlags, timeout: Option<Duration>) -> io::Result<usize> {
    let timeout = timeout.and_then(|timeout| timeout.try_into().ok());
    Ok(poll(&mut [PollFd::new(stream, until)], timeout.as_ref())?)
}

/// Fills a buffer. Returns `TimedOut` after `deadline`.
pub(crate) fn read_by(
    stream: &TcpStream,
    mut into: &mut [u8],
    deadline: Instant,
) -> io::Result<()> {
    while !into.is_empty() {
        unless_closed(stream.set_read_timeout(Some(until(deadline)?)))?;
        match read(stream, into) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => into = &mut into[read..],
            Err(error) if may_retry(&error) => {}
            Err(error) => return Err(error),
        }
    }
    unless_closed(stream.set_read_timeout(Some(READ_TIMEOUT)))
}

/// Writes a few bytes. Returns `TimedOut` after `deadline`.
pub(crate) fn write_by(stream: &TcpStream, mut bytes: &[u8], deadline: Instant) -> io::Result<()> {
    while !bytes.is_empty() {
        until(deadline)?;
        match write(stream, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if may_retry(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the remaining time, or `TimedOut`.
fn until(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(sync::now());
    if left.is_zero() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(left)
}

/// Returns whether an operation can be retried because it would block or was interrupted.
pub(crate) fn may_retry(error: &io::Error) -> bool {
    // `TimedOut` means that the connection is dead.
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_do_not_connect_to_themselves() {
        // Nothing listens on this port. The OS assigns it to about one socket in 30,000.
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let talks_to_itself = |_| connect(free, Duration::from_secs(1)).is_ok();
        let is_long_run = std::env::var_os("GRAPEVINE_TEST_LONG").is_some();
        let attempts = if is_long_run { 40_000 } else { 1_000 };
        assert!(!(0..attempts).any(talks_to_itself));
    }

    /// This is needed if the process has no port or descriptor left to connect to the socket.
    #[test]
    #[cfg(target_os = "linux")]
    fn end_listening_ends_a_waiting_accept() {
        let probe = TcpListener::bind("127.0.0.1:0").unwrap();
        let has_rules_of_macos = SockRef::from(&probe).shutdown(Shutdown::Both).is_err();
        if has_rules_of_macos {
            return;
        }
        let listener = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| listener.accept().map(drop));
            end_listening(&listener);
            assert!(waiting.join().unwrap().is_err());
        });
    }
}

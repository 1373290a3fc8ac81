//! Closes sockets and pipes for good.
//!
//! Dropping one isn't enough, because a child that another test is starting holds a copy of every
//! descriptor until its exec.

use std::io::{ErrorKind, PipeReader, PipeWriter, Write, pipe};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;

use super::until;

/// Closes the reading end of a pipe, and waits until writes fail.
pub fn close_reader(reader: PipeReader, mut writer: &PipeWriter) {
    drop(reader);
    until("the pipe is closed", || writer.write(b"\n").is_err());
}

/// A pipe whose reader has gone.
pub fn closed_pipe() -> PipeWriter {
    let (reader, writer) = pipe().unwrap();
    close_reader(reader, &writer);
    writer
}

/// Creates a socket file that nobody listens on, like a crashed agent's.
pub fn stale_socket(path: &Path) {
    drop(UnixListener::bind(path).unwrap());
    until("the socket is closed", || UnixStream::connect(path).is_err());
}

/// A UDP port that is free at the moment. Another test may get it next, so prefer `free_address`.
pub fn free_port() -> u16 {
    let probe = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    probe.connect(addr).unwrap();
    probe.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
    until("the port is closed", || {
        let answer = probe.send(&[0]).and_then(|_| probe.recv(&mut [0]));
        answer.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });
    addr.port()
}

/// An address that stays free for both TCP and UDP, for another program to listen on. Like
/// `free_address`, this keeps the port on 127.0.0.1, and on macOS, it is only free at the moment.
pub fn free_server_address() -> SocketAddr {
    static RESERVED: Mutex<Vec<(TcpListener, UdpSocket)>> = Mutex::new(Vec::new());
    while TcpListener::bind("127.0.0.2:0").is_ok() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        if let Ok(socket) = UdpSocket::bind(addr) {
            RESERVED.lock().push((listener, socket));
            return SocketAddr::from(([127, 0, 0, 2], addr.port()));
        }
    }
    let addr = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    until("the port is closed", || TcpStream::connect(addr).is_err());
    addr
}

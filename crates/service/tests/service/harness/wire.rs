//! A client that sends and reads raw lines.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use grapevine_cluster::support::unless_closed;
use grapevine_service::Service;
use serde_json::{Value, json};
use socket2::SockRef;

use super::{LONG, plain_addr};

pub struct Client {
    stream: BufReader<TcpStream>,
}

/// Returns a request as a Seneca client would send it.
pub fn request(id: &str, act: &Value) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    json!({
        "id": id, "kind": "act", "origin": "tester/1/1/-", "track": ["tester/1/1/-"],
        "time": {"client_sent": now}, "act": act
    })
}

impl Client {
    pub fn of(service: &Service) -> Client {
        let stream = TcpStream::connect(plain_addr(service)).unwrap();
        unless_closed(stream.set_read_timeout(Some(LONG))).unwrap();
        unless_closed(stream.set_nodelay(true)).unwrap();
        Client { stream: BufReader::new(stream) }
    }

    /// Resets the connection, as when a program crashes.
    pub fn reset(self) {
        SockRef::from(self.stream.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
    }

    pub fn try_send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    pub fn send_bytes(&mut self, bytes: &[u8]) {
        self.try_send(bytes).unwrap();
    }

    pub fn send(&mut self, line: &Value) {
        self.send_bytes(format!("{line}\n").as_bytes());
    }

    /// Returns the number of received bytes that were not read, up to a million.
    pub fn arrived(&self) -> usize {
        self.stream.get_ref().peek(&mut vec![0; 1_000_000]).unwrap()
    }

    /// Returns the next line, or `None` if the connection has ended.
    pub fn line(&mut self) -> Option<Value> {
        let mut line = String::new();
        match self.stream.read_line(&mut line) {
            Ok(0) => None,
            // The answer to an empty line.
            Ok(_) if line == "\n" => self.line(),
            Ok(_) => Some(
                serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}")),
            ),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => None,
            Err(error) => panic!("no line within {LONG:?}: {error}"),
        }
    }

    /// Returns the length of the next line, or of its part before the connection ended.
    pub fn line_or_part(&mut self) -> Option<usize> {
        let mut bytes = Vec::new();
        match self.stream.read_until(b'\n', &mut bytes) {
            Ok(0) => None,
            Ok(read) => Some(read),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => None,
            Err(error) => panic!("no line within {LONG:?}: {error}"),
        }
    }

    pub fn ask(&mut self, line: &Value) -> Value {
        self.send(line);
        self.line().expect("an answer")
    }

    /// Sends a request with this message, and returns the answer.
    pub fn act(&mut self, id: &str, act: &Value) -> Value {
        self.ask(&request(id, act))
    }

    /// Reads until the connection ends, and returns the number of lines.
    pub fn ends(&mut self) -> usize {
        std::iter::from_fn(|| self.line()).count()
    }

    /// Closes the sending direction. Answers can still be read.
    pub fn close_sending(&mut self) {
        self.stream.get_mut().shutdown(Shutdown::Write).unwrap();
    }
}

//! Providers for tests: they send a given answer or none, or close the connection.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use grapevine_cluster::support::{hang_up, unless_closed};
use parking_lot::Mutex;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use crate::common::skip;

/// Accepts connections, and calls a function for each line, until it is dropped.
pub struct Fake {
    addr: SocketAddr,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    ended: AtomicBool,
    connections: AtomicUsize,
    requests: Mutex<Vec<Value>>,
    open: Mutex<Vec<TcpStream>>,
}

/// A received line, and the connection for the answer.
pub struct Line<'a> {
    pub request: Value,
    stream: &'a TcpStream,
}

impl Line<'_> {
    pub fn send_bytes(&self, bytes: &[u8]) -> bool {
        let mut stream = self.stream;
        stream.write_all(bytes).is_ok()
    }

    pub fn send(&self, line: &Value) -> bool {
        self.send_bytes(format!("{line}\n").as_bytes())
    }

    /// Answers with a result.
    pub fn answer(&self, result: &Value) -> bool {
        self.send(&json!({
            "id": self.request["id"], "kind": "res", "origin": self.request["origin"], "res": result
        }))
    }

    /// Answers with an error.
    pub fn refuse(&self, code: &str) -> bool {
        self.send(&self.refusal(code))
    }

    /// Answers with an error that reports that nothing was run.
    pub fn refuse_unrun(&self, code: &str) -> bool {
        let mut refusal = self.refusal(code);
        refusal["not_run"] = json!(true);
        self.send(&refusal)
    }

    fn refusal(&self, code: &str) -> Value {
        let error = json!({"message": "refused", "code": code, "seneca": true, "eraro": true});
        json!({
            "id": self.request["id"], "kind": "res", "origin": self.request["origin"],
            "error": error
        })
    }
}

impl Fake {
    /// `answer` is called for each line. If it returns `false`, the connection is closed.
    pub fn start(answer: impl Fn(&Line<'_>) -> bool + Send + Sync + 'static) -> Fake {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (addr, state) = (listener.local_addr().unwrap(), Arc::new(State::default()));
        let (answer, shared) = (Arc::new(answer), state.clone());
        thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.ended.load(Ordering::SeqCst) {
                    return;
                }
                let stream = stream.unwrap();
                unless_closed(stream.set_nodelay(true)).unwrap();
                shared.connections.fetch_add(1, Ordering::SeqCst);
                shared.open.lock().push(stream.try_clone().unwrap());
                let (answer, shared) = (answer.clone(), shared.clone());
                thread::spawn(move || serve(&stream, &shared, &*answer));
            }
        });
        Fake { addr, state }
    }

    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }

    /// Returns the received requests.
    pub fn requests(&self) -> Vec<Value> {
        self.state.requests.lock().clone()
    }

    /// Closes every connection. New ones are accepted.
    pub fn hang_up(&self) {
        for stream in self.state.open.lock().drain(..) {
            hang_up(&stream);
        }
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.state.ended.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
        self.hang_up();
    }
}

fn serve(stream: &TcpStream, state: &State, answer: &dyn Fn(&Line<'_>) -> bool) {
    for line in BufReader::new(stream).lines() {
        let Ok(line) = line else { break };
        if line.is_empty() {
            // A node begins a connection with an empty line, and waits for one.
            let _ = { stream }.write_all(b"\n");
            continue;
        }
        let request: Value = serde_json::from_str(&line).unwrap();
        state.requests.lock().push(request.clone());
        if !answer(&Line { request, stream }) {
            break;
        }
    }
    hang_up(stream);
}

/// Returns an address that refuses connections while the sockets exist. One end of a connection
/// holds the port, because macOS does not answer for a socket that is only bound.
pub fn refusing() -> ((Socket, TcpListener), String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&"127.0.0.1:0".parse::<SocketAddr>().unwrap().into()).unwrap();
    socket.connect(&listener.local_addr().unwrap().into()).unwrap();
    let addr = socket.local_addr().unwrap().as_socket().unwrap();
    ((socket, listener), addr.to_string())
}

/// An address that behaves like an unreachable host: connections neither open nor fail. The listen
/// queue is full, and no connection is accepted.
pub struct Unresponsive {
    addr: SocketAddr,
    socket: Socket,
    queued: Mutex<Vec<Socket>>,
}

impl Unresponsive {
    /// Returns `None` on systems that refuse a connection when the queue is full.
    pub fn start() -> Option<Unresponsive> {
        if skip::unless(cfg!(target_os = "linux"), "the listen queue of Linux") {
            return None;
        }
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&"127.0.0.1:0".parse::<SocketAddr>().unwrap().into()).unwrap();
        socket.listen(0).unwrap();
        let addr = socket.local_addr().unwrap().as_socket().unwrap();
        let unresponsive = Unresponsive { addr, socket, queued: Mutex::default() };
        unresponsive.fill_queue();
        Some(unresponsive)
    }

    /// Fills the listen queue, so that no further connection opens.
    pub fn fill_queue(&self) {
        for _ in 0..3 {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            let _ = socket.connect_timeout(&self.addr.into(), Duration::from_millis(50));
            self.queued.lock().push(socket);
        }
    }

    /// Accepts the connections that fill the queue, and returns the next one.
    pub fn accept_next(&self) -> TcpStream {
        let known: Vec<_> =
            self.queued.lock().drain(..).filter_map(|socket| socket.local_addr().ok()).collect();
        loop {
            let (stream, from) = self.socket.accept().unwrap();
            if !known.iter().any(|addr| addr.as_socket() == from.as_socket()) {
                return stream.into();
            }
        }
    }

    pub fn addr(&self) -> String {
        self.addr.to_string()
    }
}

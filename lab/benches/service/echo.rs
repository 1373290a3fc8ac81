//! An echo service, which gives a lower bound on the cost of a Grapevine call.
//!
//! It sends the lines of a real call, using as many connections and threads as Grapevine does. But
//! it reads only the call number from a fixed position in each line, and skips JSON, patterns,
//! timeouts, deduplication and counters.

use std::collections::{HashMap, VecDeque};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{mem, thread};

use grapevine_service::{Service, ServiceConfig};
use parking_lot::{Condvar, Mutex};

use crate::{Outcome, ours};

/// The position of a call's number in its lines: `{"id":"abcdefghijkl/000000000001",…`, the second
/// half of the ID.
const NUMBER: Range<usize> = 20..32;
/// Grapevine opens another connection at this many pending calls.
const CALLS_PER_CONNECTION: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(20);

/// The lines of a call, as they are on the wire.
pub struct Recording {
    pub request: String,
    pub answer: String,
}

/// Makes one Grapevine call through a listener that records the lines.
pub fn record() -> Outcome<Recording> {
    let provider = ours::provide(false)?;
    let addr = provider.local_addr().ok_or("the provider does not listen")?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let between = listener.local_addr()?.to_string();
    let caller = thread::spawn(move || {
        let service = Service::builder().client(between, "role:api").start();
        let service = service.map_err(|error| error.to_string())?;
        let sum = service.act::<serde_json::Value>("role:api,cmd:add,left:2,right:3");
        sum.map_err(|error| error.to_string())
    });
    let mut from_caller = BufReader::new(listener.accept()?.0);
    let mut from_provider = BufReader::new(TcpStream::connect(addr)?);
    // The first exchange on this route only tells the caller the provider's clock.
    pass_on(&mut from_caller, from_provider.get_mut())?;
    pass_on(&mut from_provider, from_caller.get_mut())?;
    let recording = Recording {
        request: pass_on(&mut from_caller, from_provider.get_mut())?,
        answer: pass_on(&mut from_provider, from_caller.get_mut())?,
    };
    caller.join().map_err(|_| "the caller panicked")??;
    Ok(recording)
}

fn pass_on(from: &mut BufReader<TcpStream>, to: &mut TcpStream) -> Outcome<String> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    to.write_all(line.as_bytes())?;
    Ok(line)
}

/// A client that opens as many connections as Grapevine does to one provider.
pub struct Client {
    request: Vec<u8>,
    connections: Vec<Arc<Connection>>,
}

struct Connection {
    writer: Writer,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    last_number: u64,
    pending: HashMap<u64, Arc<Answer>>,
}

#[derive(Default)]
struct Answer {
    has_arrived: Mutex<bool>,
    arrival: Condvar,
}

impl Client {
    /// `request` is the line that every call sends.
    pub fn new(addr: &str, request: String) -> Outcome<Client> {
        let connections = (0..ServiceConfig::default().connections_per_provider)
            .map(|_| Connection::open(addr))
            .collect::<io::Result<_>>()?;
        Ok(Client { request: request.into_bytes(), connections })
    }

    /// Sends the line on this caller's connection, and waits for the answer.
    pub fn call(&self, caller: usize) -> Outcome<()> {
        let connection = &self.connections[caller / CALLS_PER_CONNECTION % self.connections.len()];
        let answer = Arc::new(Answer::default());
        let mut line = self.request.clone();
        let mut calls = connection.calls.lock();
        calls.last_number += 1;
        let number = calls.last_number;
        calls.pending.insert(number, answer.clone());
        drop(calls);
        put_number(number, &mut line);
        connection.writer.send(&line)?;
        let mut has_arrived = answer.has_arrived.lock();
        let waited = answer.arrival.wait_while_for(&mut has_arrived, |arrived| !*arrived, TIMEOUT);
        if waited.timed_out() { Err("no answer within the timeout".into()) } else { Ok(()) }
    }
}

impl Connection {
    fn open(addr: &str) -> io::Result<Arc<Connection>> {
        let stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        let lines = BufReader::new(stream.try_clone()?);
        let connection =
            Arc::new(Connection { writer: Writer::new(stream), calls: Mutex::default() });
        let reader = connection.clone();
        thread::spawn(move || {
            for_each_line(lines, |line| {
                let answer =
                    number(&line).and_then(|number| reader.calls.lock().pending.remove(&number));
                if let Some(answer) = answer {
                    *answer.has_arrived.lock() = true;
                    answer.arrival.notify_one();
                }
            });
        });
        Ok(connection)
    }
}

/// Requests that wait for a worker.
#[derive(Default)]
struct Queue {
    requests: Mutex<VecDeque<(Vec<u8>, Arc<Writer>)>>,
    arrival: Condvar,
}

/// Listens on a free port, and answers every line with this one.
pub fn provide(answer: String) -> Outcome<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    let queue = Arc::new(Queue::default());
    for _ in 0..ServiceConfig::default().workers {
        let queue = queue.clone();
        let answer = answer.clone().into_bytes();
        thread::spawn(move || answer_requests(&queue, answer));
    }
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let queue = queue.clone();
            thread::spawn(move || read_requests(stream, &queue));
        }
    });
    Ok(addr)
}

fn read_requests(stream: TcpStream, queue: &Queue) {
    let Ok(()) = stream.set_nodelay(true) else { return };
    let Ok(writer) = stream.try_clone().map(Writer::new).map(Arc::new) else { return };
    for_each_line(BufReader::new(stream), |line| {
        queue.requests.lock().push_back((line, writer.clone()));
        queue.arrival.notify_one();
    });
}

fn answer_requests(queue: &Queue, mut answer: Vec<u8>) {
    loop {
        let mut requests = queue.requests.lock();
        queue.arrival.wait_while(&mut requests, |requests| requests.is_empty());
        let Some((line, writer)) = requests.pop_front() else { continue };
        drop(requests);
        let Some(number) = number(&line) else { continue };
        put_number(number, &mut answer);
        // An error means that the caller has disconnected.
        let _ = writer.send(&answer);
    }
}

/// Reads lines until the connection ends.
fn for_each_line(mut lines: BufReader<TcpStream>, mut each: impl FnMut(Vec<u8>)) {
    let mut line = Vec::new();
    while lines.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
        each(mem::take(&mut line));
    }
}

fn number(line: &[u8]) -> Option<u64> {
    std::str::from_utf8(line.get(NUMBER)?).ok()?.parse().ok()
}

fn put_number(number: u64, line: &mut [u8]) {
    // There is always enough space.
    let _ = write!(&mut line[NUMBER], "{number:012}");
}

/// Writes lines from many threads to one connection. One thread writes at a time, and also sends
/// any lines that other threads add while it is busy.
struct Writer {
    stream: TcpStream,
    /// `None` while no thread writes.
    waiting: Mutex<Option<Vec<u8>>>,
}

impl Writer {
    fn new(stream: TcpStream) -> Writer {
        Writer { stream, waiting: Mutex::default() }
    }

    fn send(&self, line: &[u8]) -> io::Result<()> {
        let mut waiting = self.waiting.lock();
        if let Some(waiting) = &mut *waiting {
            waiting.extend_from_slice(line);
            return Ok(());
        }
        *waiting = Some(Vec::new());
        drop(waiting);
        (&self.stream).write_all(line)?;
        loop {
            let mut waiting = self.waiting.lock();
            let lines = waiting.take().unwrap_or_default();
            if lines.is_empty() {
                return Ok(());
            }
            *waiting = Some(Vec::new());
            drop(waiting);
            (&self.stream).write_all(&lines)?;
        }
    }
}

//! A relay between a client and a server on the loopback interface. It records every line, and can
//! break the connections.

use std::io::{Read, Write};
use std::mem;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use grapevine_cluster::support::hang_up;
use serde_json::Value;

/// It accepts connections until the test ends.
pub struct Relay {
    pub port: u16,
    heard: Arc<Heard>,
}

#[derive(Default)]
struct Heard {
    requests: Mutex<Vec<u8>>,
    responses: Mutex<Vec<u8>>,
    /// Both ends of every connection since the last cut.
    streams: Mutex<Vec<TcpStream>>,
    /// The total number of connections so far.
    connections: AtomicUsize,
}

impl Relay {
    pub fn to(port: u16) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let heard = Arc::<Heard>::default();
        let relay =
            Self { port: listener.local_addr().expect("its port").port(), heard: heard.clone() };
        let server = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|client| connect(client, server, &heard))
        });
        relay
    }

    /// Breaks every connection. New ones are accepted as before.
    pub fn cut(&self) {
        let streams = mem::take(&mut *self.heard.streams.lock().unwrap());
        for stream in streams.iter() {
            hang_up(stream);
        }
    }

    /// Returns the number of connections so far.
    pub fn connections(&self) -> usize {
        self.heard.connections.load(Ordering::SeqCst)
    }

    /// Returns every line that a client has sent.
    pub fn requests(&self) -> Vec<String> {
        lines(&self.heard.requests)
    }

    /// Returns every line that the server has sent.
    pub fn responses(&self) -> Vec<String> {
        lines(&self.heard.responses)
    }

    /// Returns the first request for this `cmd`, as a line and as JSON.
    pub fn request(&self, cmd: &str) -> (String, Value) {
        let requests = self.requests().into_iter().map(|line| {
            let request: Value = serde_json::from_str(&line).expect("a request");
            (line, request)
        });
        let mut with_cmd = requests.filter(|(_, request)| request["act"]["cmd"] == cmd);
        with_cmd.next().unwrap_or_else(|| panic!("there was no request for {cmd}"))
    }
}

/// Most servers here have one connection at a time, so the lines of different ones do not mix.
fn lines(bytes: &Mutex<Vec<u8>>) -> Vec<String> {
    let text = String::from_utf8(bytes.lock().unwrap().clone()).expect("UTF-8");
    text.split_terminator('\n').map(str::to_owned).collect()
}

fn connect(client: TcpStream, server: SocketAddr, heard: &Arc<Heard>) {
    // If no server listens, the client's connection is closed, too.
    let Ok(server) = TcpStream::connect(server) else { return };
    let both = || Some([client.try_clone().ok()?, server.try_clone().ok()?]);
    let Some(streams) = both() else { return };
    heard.streams.lock().unwrap().extend(streams);
    heard.connections.fetch_add(1, Ordering::SeqCst);
    for (from, to, is_request) in [(&client, &server, true), (&server, &client, false)] {
        let (Ok(from), Ok(to), heard) = (from.try_clone(), to.try_clone(), heard.clone()) else {
            return;
        };
        thread::spawn(move || {
            pass_on(&from, &to, if is_request { &heard.requests } else { &heard.responses });
            hang_up(&from);
            hang_up(&to);
        });
    }
}

fn pass_on(mut from: &TcpStream, mut to: &TcpStream, heard: &Mutex<Vec<u8>>) {
    let mut chunk = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut chunk) {
        heard.lock().unwrap().extend_from_slice(&chunk[..length]);
        if to.write_all(&chunk[..length]).is_err() {
            return;
        }
    }
}

//! A relay between a caller and a provider. It records the traffic, and may change it.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use grapevine_cluster::support::{hang_up, unless_closed};
use parking_lot::Mutex;

/// The direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    There,
    Back,
}

/// Modifies received bytes, given their offset in this direction's stream. Returning `false` closes
/// the connection.
type Change = dyn Fn(Way, usize, &mut Vec<u8>) -> bool + Send + Sync;

/// Accepts connections, and opens one to the provider for each, until it is dropped.
pub struct Relay {
    addr: SocketAddr,
    state: Arc<State>,
}

struct State {
    ended: AtomicBool,
    to: Mutex<Option<SocketAddr>>,
    /// The traffic of each connection, to the provider and back.
    recorded: Mutex<Vec<[Vec<u8>; 2]>>,
    open: Mutex<Vec<TcpStream>>,
    change: Box<Change>,
}

impl Relay {
    /// Starts a relay that changes nothing.
    pub fn start() -> Relay {
        Relay::changing(|_, _, _| true)
    }

    pub fn changing(
        change: impl Fn(Way, usize, &mut Vec<u8>) -> bool + Send + Sync + 'static,
    ) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let state = Arc::new(State {
            ended: AtomicBool::new(false),
            to: Mutex::default(),
            recorded: Mutex::default(),
            open: Mutex::default(),
            change: Box::new(change),
        });
        let shared = state.clone();
        thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.ended.load(Ordering::SeqCst) {
                    return;
                }
                let caller = stream.unwrap();
                let Some(Ok(provider)) = shared.to.lock().map(TcpStream::connect) else { continue };
                unless_closed(caller.set_nodelay(true)).unwrap();
                unless_closed(provider.set_nodelay(true)).unwrap();
                let number = {
                    let mut recorded = shared.recorded.lock();
                    recorded.push([Vec::new(), Vec::new()]);
                    recorded.len() - 1
                };
                shared
                    .open
                    .lock()
                    .extend([caller.try_clone().unwrap(), provider.try_clone().unwrap()]);
                let ways = [(Way::There, &caller, &provider), (Way::Back, &provider, &caller)];
                for (way, from, to) in ways {
                    let (from, to, shared) =
                        (from.try_clone().unwrap(), to.try_clone().unwrap(), shared.clone());
                    thread::spawn(move || shared.carry(number, way, from, to));
                }
            }
        });
        Relay { addr, state }
    }

    /// Sets the address of the provider.
    pub fn lead_to(&self, addr: SocketAddr) {
        *self.state.to.lock() = Some(addr);
    }

    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// Returns the traffic of each connection, to the provider and back.
    pub fn recorded(&self) -> Vec<[Vec<u8>; 2]> {
        self.state.recorded.lock().clone()
    }
}

impl State {
    fn carry(&self, number: usize, way: Way, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let mut bytes = buffer[..read].to_vec();
            let before = {
                let record = &mut self.recorded.lock()[number][way as usize];
                record.extend_from_slice(&bytes);
                record.len() - read
            };
            let goes_on = (self.change)(way, before, &mut bytes);
            if to.write_all(&bytes).is_err() || !goes_on {
                break;
            }
        }
        // The other direction may continue for a moment.
        let _ = (from.shutdown(Shutdown::Read), to.shutdown(Shutdown::Write));
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.state.ended.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
        for stream in self.state.open.lock().drain(..) {
            hang_up(&stream);
        }
    }
}

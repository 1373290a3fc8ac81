//! A simulated machine: an address, its clocks and its process.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::error::Error;
use crate::event::Event;
use crate::instant::Instant;
use crate::member::PeerAddr;
use crate::protocol::saving::Saved;
use crate::protocol::{Core, Output};
use crate::runtime::subscription::Subscribers;
use crate::sim::clock::{Clock, EXACT, START_MS};
use crate::sim::disk::Saving;
use crate::sim::network::Datagram;
use crate::sync::Mutex;

/// Roughly how many datagrams fit in a real node's receive buffer. Any more are dropped.
const SOCKET_DATAGRAMS: usize = 1_000;

/// What a pause stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspension {
    /// Only the process. The machine's monotonic clock keeps running.
    Process,
    /// The whole machine, including its monotonic clock.
    Machine,
}

pub(super) struct Host {
    /// The machine's index, which seeds its random draws.
    pub(super) number: u64,
    pub(super) addr: SocketAddr,
    pub(super) config: Config,
    /// `None` while no process is running.
    pub(super) core: Option<Core>,
    /// The number of processes so far.
    pub(super) runs: u64,
    pub(super) clock: Clock,
    /// The rate of the clock while the machine is awake.
    pub(super) rate: i32,
    /// The wall clock's offset in milliseconds.
    pub(super) wall_ms: i64,
    /// The start of the current pause.
    pub(super) paused: Option<Instant>,
    pub(super) asleep: bool,
    /// Datagrams queued in a paused process's socket.
    socket: VecDeque<Datagram>,
    /// The seeds that the process is looking up, each with the time of its answer.
    pub(super) lookups: Vec<(Instant, String)>,
    /// The data directory that the process has locked.
    pub(super) data_dir: Option<PathBuf>,
    pub(super) saving: Option<Saving>,
    /// The number of datagrams sent.
    pub(super) sent: u64,
    pub(super) events: Vec<(Instant, Event)>,
    pub(super) subscribers: Arc<Mutex<Subscribers>>,
}

impl Host {
    /// Creates a machine without a process.
    pub(super) fn new(number: u64, addr: SocketAddr, config: Config, wall_ms: i64) -> Host {
        Host {
            number,
            addr,
            config,
            core: None,
            runs: 0,
            clock: Clock::started(Instant::ZERO, EXACT),
            rate: EXACT,
            wall_ms,
            paused: None,
            asleep: false,
            socket: VecDeque::new(),
            lookups: Vec::new(),
            data_dir: None,
            saving: None,
            sent: 0,
            events: Vec::new(),
            subscribers: Arc::default(),
        }
    }

    /// Starts a new process, keeping the events from earlier ones.
    pub(super) fn boot(&mut self, now: Instant, seed: u64, saved: Saved) -> Result<(), Error> {
        let me = self.config.advertise.map_or(PeerAddr::from(self.addr), PeerAddr::from);
        let mut core =
            Core::new(self.config.clone(), me, Instant::ZERO, self.wall_clock(now), seed)?;
        core.load(saved, self.wall_clock(now), &mut Output::new())?;
        self.core = Some(core);
        self.data_dir = self.config.data_dir.clone();
        self.clock = Clock::started(now, self.rate);
        self.runs += 1;
        self.paused = None;
        self.asleep = false;
        self.socket.clear();
        Ok(())
    }

    /// Kills the process and returns its last state.
    pub(super) fn crash(&mut self) -> Option<Core> {
        self.lookups.clear();
        self.socket.clear();
        self.subscribers.lock().end_all();
        let mut core = self.core.take()?;
        core.stop_layers();
        Some(core)
    }

    /// Starts a pause, unless one has already started.
    pub(super) fn suspend(&mut self, now: Instant, suspension: Suspension) {
        if self.paused.is_none() {
            self.paused = Some(now);
        }
        if suspension == Suspension::Machine && !self.asleep {
            self.asleep = true;
            self.clock.set_rate(now, 0);
        }
    }

    /// Ends a pause, and returns its length.
    pub(super) fn resume(&mut self, now: Instant) -> Option<Duration> {
        if self.asleep {
            self.asleep = false;
            self.clock.set_rate(now, self.rate);
        }
        self.paused.take().map(|since| now - since)
    }

    /// The wall clock, in milliseconds since the Unix epoch.
    pub(super) fn wall_clock(&self, now: Instant) -> u64 {
        (START_MS + now.as_micros() / 1000).saturating_add_signed(self.wall_ms)
    }

    /// Adds a datagram to the receive buffer. Returns `false` if it is full.
    pub(super) fn deliver(&mut self, datagram: Datagram) -> bool {
        if self.socket.len() >= SOCKET_DATAGRAMS {
            return false;
        }
        self.socket.push_back(datagram);
        true
    }

    pub(super) fn take_datagram(&mut self) -> Option<Datagram> {
        self.socket.pop_front()
    }

    /// The next time at which the node has work, on the simulator's clock.
    pub(super) fn due(&self) -> Option<Instant> {
        let core = self.core.as_ref()?;
        if self.paused.is_some() {
            return None;
        }
        if !self.socket.is_empty() {
            return Some(Instant::ZERO);
        }
        let timer = self.clock.when(core.next_gossip().min(core.next_detect()));
        self.lookups.iter().map(|(due, _)| *due).chain([timer, self.disk_due()]).min()
    }

    /// When the save in progress ends or the next one is due, on the simulator's clock.
    pub(super) fn disk_due(&self) -> Instant {
        if let Some(saving) = &self.saving {
            return saving.ends;
        }
        self.clock.when(self.core.as_ref().map_or(Instant::MAX, Core::next_save))
    }
}

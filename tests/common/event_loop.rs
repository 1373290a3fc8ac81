//! An `epoll` loop, for tests of everything that has a descriptor.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use super::LONG;

pub const EDGE: EventFlags = EventFlags::IN.union(EventFlags::ET);
pub const LEVEL: EventFlags = EventFlags::IN;
const SEEDS: u64 = 10;
pub const ROUNDS: u32 = 20;

pub struct EventLoop(OwnedFd);

impl EventLoop {
    pub fn new(source: impl AsFd, trigger: EventFlags) -> EventLoop {
        let epoll = epoll::create(CreateFlags::CLOEXEC).unwrap();
        epoll::add(&epoll, source, EventData::new_u64(0), trigger).unwrap();
        EventLoop(epoll)
    }

    pub fn wakes_within(&self, timeout: Duration) -> bool {
        let mut ready = [MaybeUninit::uninit()];
        let timeout = timeout.try_into().unwrap();
        let wait = || Ok(!epoll::wait(&self.0, &mut ready, Some(&timeout))?.0.is_empty());
        rustix::io::retry_on_intr(wait).unwrap()
    }

    /// Calls `drain` after each wake-up, until it returns `true`.
    pub fn run(&self, what: &str, mut drain: impl FnMut() -> bool) {
        let deadline = Instant::now() + LONG;
        loop {
            assert!(self.wakes_within(LONG), "{what}: the loop never wakes up again");
            if drain() {
                return;
            }
            assert!(Instant::now() < deadline, "{what}: the loop spins");
        }
    }

    /// Checks that the wake-ups end once nothing new arrives.
    pub fn settle(&self, what: &str, mut drain: impl FnMut()) {
        for _ in 0..10 {
            if !self.wakes_within(Duration::ZERO) {
                return;
            }
            drain();
        }
        panic!("{what}: the idle loop spins");
    }
}

/// Reads until the first error. The bindings read with a timeout of zero instead of `try_recv`, so
/// this mixes the two.
macro_rules! drain {
    ($source:expr, $rng:expr) => {{
        let mut items = Vec::new();
        while let Some(item) = match $rng.u8(..8) {
            0 => $source.recv_timeout(Duration::from_micros(50)).ok(),
            1..4 => $source.recv_timeout(Duration::ZERO).ok(),
            _ => $source.try_recv().ok(),
        } {
            items.push(item);
        }
        items
    }};
}
pub(crate) use drain;

/// Runs a scenario with each seed and each trigger. Its last argument describes the run.
pub fn for_each_seed(scenario: impl Fn(&mut Rng, EventFlags, &str)) {
    for seed in 0..SEEDS {
        for trigger in [EDGE, LEVEL] {
            scenario(&mut Rng::with_seed(seed), trigger, &format!("seed {seed}, {trigger:?}"));
        }
    }
}

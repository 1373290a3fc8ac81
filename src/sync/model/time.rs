//! The model's clock, which advances only when [`pass`] is called.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use shuttle::sync::mpsc::{Receiver, Sender, channel};

/// The time at the start of every execution.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

// Shuttle runs all threads of an execution on one system thread, so each execution has its own.
std::thread_local! {
    static TIMERS: RefCell<Timers> = const { RefCell::new(Timers::new()) };
    static PASSING: Cell<bool> = const { Cell::new(false) };
}

struct Timers {
    elapsed: Duration,
    next_id: u64,
    sleepers: BTreeMap<(Duration, u64), Sender<()>>,
}

impl Timers {
    const fn new() -> Self {
        Timers { elapsed: Duration::ZERO, next_id: 0, sleepers: BTreeMap::new() }
    }
}

pub(super) fn reset() {
    PASSING.set(false);
    // The old senders belong to an execution that has ended, and cannot be dropped here.
    let old = TIMERS.replace(Timers::new());
    std::mem::forget(old);
}

/// Advances the clock to the next deadline, and wakes the threads that wait for it. Returns `false`
/// if there is none within `most`.
pub(crate) fn pass(most: Duration) -> bool {
    let due = TIMERS.with_borrow_mut(|timers| {
        let (deadline, _) = *timers.sleepers.first_key_value()?.0;
        if deadline.saturating_sub(timers.elapsed) > most {
            return None;
        }
        timers.elapsed = timers.elapsed.max(deadline);
        let later = timers.sleepers.split_off(&(timers.elapsed + Duration::from_nanos(1), 0));
        Some(std::mem::replace(&mut timers.sleepers, later))
    });
    let Some(due) = due else { return false };
    PASSING.set(true);
    for sleeper in due.into_values() {
        // A thread that has already been woken is no longer listening.
        let _ = sleeper.send(());
    }
    PASSING.set(false);
    true
}

/// Whether the clock is waking threads. None of them may run before all are awake.
pub(crate) fn is_passing() -> bool {
    PASSING.get()
}

/// The time since the start of the execution.
pub(crate) fn elapsed() -> Duration {
    TIMERS.with_borrow(|timers| timers.elapsed)
}

pub(crate) fn now() -> Instant {
    *ORIGIN + elapsed()
}

pub(crate) fn uptime() -> Duration {
    elapsed()
}

/// A time in 2020, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock() -> u64 {
    1_600_000_000_000 + elapsed().as_millis() as u64
}

pub(crate) fn wall_micros() -> u64 {
    wall_clock() * 1_000
}

pub(super) fn sleep(duration: Duration) {
    Alarm::new(now().checked_add(duration)).wait();
}

/// Lets a thread wait once: for a wakeup, or for a deadline.
pub(super) struct Alarm {
    wake: Sender<()>,
    woken: Receiver<()>,
    timer: Option<(Duration, u64)>,
}

impl Alarm {
    pub(super) fn new(deadline: Option<Instant>) -> Self {
        let (wake, woken) = channel();
        let timer = deadline.map(|deadline| {
            let deadline = deadline.saturating_duration_since(*ORIGIN);
            TIMERS.with_borrow_mut(|timers| {
                timers.next_id += 1;
                timers.sleepers.insert((deadline, timers.next_id), wake.clone());
                (deadline, timers.next_id)
            })
        });
        Alarm { wake, woken, timer }
    }

    pub(super) fn waker(&self) -> Sender<()> {
        self.wake.clone()
    }

    pub(super) fn wait(self) {
        // This cannot fail, because `self` contains a sender.
        let _ = self.woken.recv();
        let timer = self
            .timer
            .and_then(|timer| TIMERS.with_borrow_mut(|timers| timers.sleepers.remove(&timer)));
        drop(timer);
    }
}

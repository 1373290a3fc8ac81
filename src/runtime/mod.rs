//! A node's three threads. Each locks the core, calls one of its methods, publishes the events,
//! unlocks it, and sends the datagrams.

pub(crate) mod advertise;
pub(crate) mod data_dir;
pub(crate) mod host_addresses;
#[cfg(unix)]
pub(crate) mod ownership;
pub(crate) mod pollable;
mod port;
mod resolver;
pub(crate) mod saver;
mod send_errors;
mod stable_addresses;
mod lock;
pub(crate) mod subscription;
#[cfg(test)]
mod tests;
pub mod transport;
mod wakeup;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant as Clock};

use crate::config::Config;
use crate::error::Error;
use crate::instant::Instant;
use crate::process;
use crate::protocol::context::symptoms::Symptom;
use crate::protocol::logging::Subject;
use crate::protocol::{Core, Output};
use crate::sync::thread::JoinHandle;
use crate::sync::{self, Ordering};

use lock::Alarm;
pub(crate) use lock::Runtime;

/// The largest UDP datagram.
const MAX_DATAGRAM: usize = 65_535;
/// The core takes about 20 KiB, or 40 KiB in debug builds; the rest is for loggers.
const STACK_BYTES: usize = 256 << 10;
/// This many receive errors in a row mean that the socket is broken. A shorter run may just be
/// about individual peers, because operating systems report undeliverable datagrams in many ways.
const ERRORS_IN_A_ROW: u64 = if cfg!(shuttle) { 2 } else { 256 };
/// The backoff after the first run of errors. It doubles with each run, up to `MAX_BACKOFF`.
const FIRST_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// The minimum time between log messages about the same problem.
const LOG_PAUSE: Duration = Duration::from_secs(60);
/// How often the kernel is asked for its dropped datagrams, and how many of them get a warning.
const DROP_CHECK_PERIOD: Duration = Duration::from_secs(10);
const MANY_DROPS: u64 = 100;

type ThreadBody = Box<dyn FnOnce(&Arc<Runtime>) + Send>;

/// An open data directory. This is a trait so that a program without one doesn't link its code.
pub(crate) trait Storage: Send {
    /// The addresses of the previous run's peers. Call this before [`Storage::load`].
    fn remembered_peers(&self) -> Vec<String>;

    /// Hands what the previous run has saved to the core.
    fn load(&mut self, runtime: &Arc<Runtime>) -> Result<(), Error>;

    /// Saves changes until the node has stopped, and then one last time.
    fn keep_saving(&mut self, runtime: &Arc<Runtime>);
}

/// The type of [`saver::open`].
pub(crate) type OpenStorage = fn(&mut Config) -> Result<Option<Box<dyn Storage>>, Error>;

/// Starts the three threads, and a fourth one if the node has a data directory.
pub(crate) fn start(
    runtime: &Arc<Runtime>,
    storage: Option<Box<dyn Storage>>,
) -> Result<Vec<JoinHandle<()>>, Error> {
    let mut threads: Vec<(&'static str, ThreadBody)> = vec![
        ("grapevine-receiver", Box::new(receive)),
        ("grapevine-gossip", Box::new(gossip)),
        ("grapevine-detector", Box::new(detect)),
    ];
    if let Some(mut storage) = storage {
        threads.push(("grapevine-saver", Box::new(move |runtime| storage.keep_saving(runtime))));
    }
    let mut handles = Vec::with_capacity(threads.len());
    for (name, run) in threads {
        let thread_runtime = runtime.clone();
        let body = move || {
            if catch_unwind(AssertUnwindSafe(|| run(&thread_runtime))).is_err() {
                // The logger may be what panicked, and may do so again.
                thread_runtime.stop(Some(name));
                log::error!(
                    target: Subject::Membership.target(),
                    "thread {name} panicked, so the node has stopped; unless your logger or \
                     transport caused it, please report this bug"
                );
            }
        };
        match process::spawn_counted(name, STACK_BYTES, body) {
            Ok(handle) => handles.push(handle),
            Err(error) => {
                runtime.stop(None);
                for handle in handles {
                    let _ = handle.join();
                }
                return Err(Error::thread(error));
            }
        }
    }
    Ok(handles)
}

/// The receiver thread: processes datagrams.
fn receive(runtime: &Arc<Runtime>) {
    let mut out = Output::new();
    let mut buffer = vec![0; MAX_DATAGRAM];
    let mut errors = ReceiveErrors::new();
    while !runtime.is_stopped() {
        let asked = runtime.drain.asked();
        let Some(received) = runtime.port.with(|it| it.receive(&mut buffer)) else { return };
        if received.is_ok() {
            errors.reset();
        }
        match received {
            Ok(Some((len, from))) => {
                runtime.review_address();
                runtime.act(&mut out, |core, now, out| {
                    core.handle_datagram(now, from, &buffer[..len], out)
                });
            }
            // The detector asked to drain the socket during this call, so datagrams may still be
            // queued. Interrupt again, and answer once a later call returns `None`.
            Ok(None) if runtime.drain.asked() != asked => runtime.interrupt_receiver(),
            Ok(None) => runtime.drain.answer(asked),
            Err(error) => {
                runtime.receive_errors.fetch_add(1, Ordering::Relaxed);
                if let Some(backoff) = errors.note(&error) {
                    runtime.receive_again.wait(backoff);
                }
            }
        }
    }
}

/// The receive errors since the last success.
struct ReceiveErrors {
    count: u64,
    backoff: Duration,
    last_log: Option<Clock>,
    last_debug: Option<Clock>,
}

impl ReceiveErrors {
    fn new() -> Self {
        ReceiveErrors { count: 0, backoff: FIRST_BACKOFF, last_log: None, last_debug: None }
    }

    fn reset(&mut self) {
        self.count = 0;
        self.backoff = FIRST_BACKOFF;
    }

    /// Counts an error. If the socket seems broken, logs that and returns how long to wait.
    fn note(&mut self, error: &io::Error) -> Option<Duration> {
        self.count += 1;
        if !self.count.is_multiple_of(ERRORS_IN_A_ROW) {
            let target = Subject::Transport.target();
            if log::log_enabled!(target: target, log::Level::Debug)
                && self.last_debug.is_none_or(|last| sync::now() - last >= LOG_PAUSE)
            {
                self.last_debug = Some(sync::now());
                log::debug!(target: target, "receiving a datagram has failed: {error}");
            }
            return None;
        }
        if self.last_log.is_none_or(|last| sync::now() - last >= LOG_PAUSE) {
            self.last_log = Some(sync::now());
            log::warn!(
                target: Subject::Transport.target(),
                "cannot receive datagrams: {error}; will retry"
            );
        }
        let backoff = self.backoff;
        self.backoff = (backoff * 2).min(MAX_BACKOFF);
        Some(backoff)
    }
}

/// The gossip thread: heartbeats, rumors and retries.
fn gossip(runtime: &Arc<Runtime>) {
    let mut out = Output::new();
    let mut drops = KernelDrops::default();
    while sleep_until_due(runtime, &runtime.gossip, Core::next_gossip) {
        runtime.review_address();
        let wall_ms = sync::wall_clock();
        runtime.act(&mut out, |core, now, out| {
            core.set_wall_clock(now, wall_ms);
            core.gossip(now, out);
        });
        if Symptom::ManyDrops.is_on(&out) {
            drops.log_if_due(runtime, &mut out);
        }
    }
}

/// The kernel's count of dropped datagrams at the last check.
#[derive(Default)]
struct KernelDrops {
    total: u64,
    checked: Instant,
}

impl KernelDrops {
    fn log_if_due(&mut self, runtime: &Arc<Runtime>, out: &mut Output) {
        let period = runtime.now() - self.checked;
        if period < DROP_CHECK_PERIOD {
            return;
        }
        self.checked = self.checked + period;
        let Some(total) = runtime.port.with(|it| it.dropped()).flatten() else { return };
        let count = total.saturating_sub(std::mem::replace(&mut self.total, total));
        let symptom = match count {
            0 => return,
            1..MANY_DROPS => Symptom::FewDrops,
            _ => Symptom::ManyDrops,
        };
        let text = format_args!(
            "the kernel has dropped {count} incoming datagrams in {period:.0?}, probably because \
             the receive buffer was full; check this host's load, and `net.core.rmem_max`"
        );
        runtime.act(out, |core, now, out| core.log(now, symptom, out, text));
    }
}

/// The detector thread: probes and failures, expired keys, forgotten peers.
fn detect(runtime: &Arc<Runtime>) {
    let mut out = Output::new();
    while sleep_until_due(runtime, &runtime.detect, Core::next_detect) {
        let suspects_a_peer = runtime.act(&mut out, Core::suspects);
        if suspects_a_peer {
            drain(runtime);
            if runtime.has_lost_datagrams() {
                runtime.act(&mut out, |core, _, _| core.probe_again());
            }
        }
        runtime.act(&mut out, Core::detect);
    }
}

/// Sleeps until the deadline that `next` reads from the core. Returns `false` if the node stops
/// first.
fn sleep_until_due(runtime: &Runtime, alarm: &Alarm, next: impl Fn(&Core) -> Instant) -> bool {
    loop {
        // Publish the wakeup time before reading the deadline, so that a concurrent change wakes
        // this thread.
        alarm.sleeps_until.store(u64::MAX, Ordering::SeqCst);
        let (due, interval) = runtime.read(|core, _| (next(core), core.config().interval));
        alarm.sleeps_until.store(due.as_micros(), Ordering::SeqCst);
        let wait = due - runtime.now();
        if !wait.is_zero() {
            // Wait for at most one interval. While the machine is suspended, the node's clock keeps
            // running but the wait's timer doesn't.
            alarm.wait(wait.min(interval));
        }
        if runtime.is_stopped() {
            return false;
        }
        // After a wait, look again: a heartbeat has usually moved the deadline meanwhile.
        if wait.is_zero() {
            return true;
        }
    }
}

/// Waits up to a second for the receiver to process all queued datagrams. They may contain the
/// heartbeat of a peer that would otherwise be reported as failed.
fn drain(runtime: &Arc<Runtime>) {
    let request = runtime.drain.ask();
    runtime.interrupt_receiver();
    runtime.drain.wait(request, Duration::from_secs(1));
}

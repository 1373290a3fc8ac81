//! Hostname lookups, which take turns with the forks of the host process.
//!
//! The system's resolver takes locks that `fork` doesn't reset. A child that inherits one hangs in
//! its own first lookup, even if it never uses this library. The bindings therefore call the
//! functions below from `pthread_atfork` handlers. Those must not lock, so both sides poll.
//!
//! A child can still inherit a lock in two cases, each of which lasts only microseconds. One is
//! while a slow lookup, which the fork has stopped waiting for, handles its answer. The other is
//! while the node asks for the text of a system error, which in glibc can block the child's
//! `setlocale`.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// Waits are counted in steps, so that a pause of the whole process doesn't use them up.
const STEP: Duration = Duration::from_millis(1);
/// How long a fork waits. A slower lookup is waiting for a name server, and holds no lock meanwhile.
#[cfg(unix)]
const STEPS_OF_FORK: u32 = 200;
/// How long a lookup waits, in case the forks never pause.
const STEPS_OF_LOOKUP: u32 = 5_000;

/// The low bits count the lookups that a fork has to wait for. The high bits number an epoch, which
/// ends whenever a fork stops waiting, so that a slow lookup delays only one fork.
static LOOKUPS: AtomicU32 = AtomicU32::new(0);
const COUNT_MASK: u32 = 0xfff;
/// The number of forks in progress.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Resolves `HOST:PORT`. Every lookup in this library has to go through here.
///
/// # Errors
/// Returns the resolver's error.
pub fn look_up_host(addr: impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let _lookup = Lookup::between_forks();
    Ok(addr.to_socket_addrs()?.collect())
}

/// Holds new lookups back, and waits for about 200 ms at most for those in progress.
#[cfg(unix)]
pub fn before_fork() {
    FORKS.fetch_add(1, SeqCst);
    for _ in 0..STEPS_OF_FORK {
        if LOOKUPS.load(SeqCst) & COUNT_MASK == 0 {
            return;
        }
        std::thread::sleep(STEP);
    }
    begin_epoch();
}

/// Lets lookups start again after [`before_fork`].
#[cfg(unix)]
pub fn after_fork_in_parent() {
    FORKS.fetch_sub(1, SeqCst);
}

/// Forgets the lookups and forks of the parent's other threads.
#[cfg(unix)]
pub fn after_fork_in_child() {
    begin_epoch();
    FORKS.store(0, SeqCst);
}

#[cfg(unix)]
fn begin_epoch() {
    let _ = LOOKUPS.try_update(SeqCst, SeqCst, |it| Some((it | COUNT_MASK).wrapping_add(1)));
}

/// Counts a lookup until it is dropped.
struct Lookup {
    epoch: u32,
}

impl Lookup {
    fn between_forks() -> Lookup {
        for _ in 0..STEPS_OF_LOOKUP {
            // Each side announces itself before it checks, so at least one sees the other.
            let lookup = Lookup::begin();
            if FORKS.load(SeqCst) == 0 {
                return lookup;
            }
            drop(lookup);
            std::thread::sleep(STEP);
        }
        Lookup::begin()
    }

    fn begin() -> Lookup {
        Lookup { epoch: LOOKUPS.fetch_add(1, SeqCst) & !COUNT_MASK }
    }
}

impl Drop for Lookup {
    fn drop(&mut self) {
        let _ = LOOKUPS.try_update(SeqCst, SeqCst, |it| {
            (it & !COUNT_MASK == self.epoch).then(|| it.wrapping_sub(1))
        });
    }
}

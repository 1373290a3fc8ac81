//! Resolves the host names of seeds, again at each attempt.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Instant as Clock;

use crate::protocol::Output;
use crate::runtime::{LOG_PAUSE, STACK_BYTES, Shared};
use crate::sync::{self, AtomicBool, Mutex, Ordering, thread};

/// A seed from the settings.
pub(super) struct SeedName {
    name: String,
    /// An address needs no resolving.
    is_addr: bool,
    /// Whether its only address is that of this node.
    is_own: AtomicBool,
    pub(super) resolving: AtomicBool,
    last_warning: Mutex<Option<Clock>>,
}

impl SeedName {
    pub(super) fn new(name: &str) -> Self {
        SeedName {
            is_addr: name.parse::<SocketAddr>().is_ok(),
            is_own: AtomicBool::new(false),
            name: name.to_owned(),
            resolving: AtomicBool::new(false),
            last_warning: Mutex::new(None),
        }
    }
}

/// Clears the flag `resolving` of a seed when this guard is dropped, even if a logger panics.
pub(super) struct Resolving<'a>(pub(super) &'a Shared, pub(super) usize);

impl Drop for Resolving<'_> {
    fn drop(&mut self) {
        if let Some(seed) = self.0.seeds.get(self.1) {
            seed.resolving.store(false, Ordering::SeqCst);
        }
    }
}

impl Shared {
    /// Resolves the name of a seed on a new thread, because it may take long.
    pub(crate) fn resolve(self: &Arc<Self>, index: usize) {
        let Some(seed) = self.seeds.get(index) else { return };
        if seed.is_addr || seed.resolving.swap(true, Ordering::SeqCst) {
            return;
        }
        let (shared, name): (Weak<Shared>, String) = (Arc::downgrade(self), seed.name.clone());
        let started = thread::Builder::new()
            .name("grapevine-resolver".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let resolved = name.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
                let Some(shared) = shared.upgrade() else { return };
                let _end = Resolving(&shared, index);
                match resolved {
                    Ok(addrs) => shared.seed_resolved(index, addrs),
                    Err(error) => shared
                        .warn_of_seed(index, format_args!("its name does not resolve: {error}")),
                }
            });
        if started.is_err() {
            seed.resolving.store(false, Ordering::SeqCst);
        }
    }

    /// Starts to resolve all seeds.
    pub(crate) fn resolve_all(self: &Arc<Self>) {
        for (index, seed) in self.seeds.iter().enumerate() {
            match seed.name.parse() {
                Ok(addr) => self.seed_resolved(index, vec![addr]),
                Err(_) => self.resolve(index),
            }
        }
    }

    fn seed_resolved(self: &Arc<Self>, index: usize, mut addrs: Vec<SocketAddr>) {
        addrs.retain(|addr| self.transport.can_reach(*addr));
        if addrs.is_empty() {
            let local = self.transport.local_addr();
            let problem = format_args!(
                "the socket at {local} cannot send to its addresses; bind [::] for IPv4 and IPv6"
            );
            self.warn_of_seed(index, problem);
        }
        self.act(&mut Output::new(), |node, now, out| {
            if let Some(seed) = self.seeds.get(index) {
                seed.is_own.store(addrs == [node.me().addr()], Ordering::SeqCst);
            }
            node.seed_resolved(now, index, &addrs, out);
        });
    }

    /// Whether there are seeds other than this node. The first node of a cluster may have only
    /// itself.
    pub(crate) fn has_other_seeds(&self) -> bool {
        self.seeds.iter().any(|seed| !seed.is_own.load(Ordering::SeqCst))
    }

    /// Logs a problem with a seed, at most once a minute.
    fn warn_of_seed(&self, index: usize, problem: std::fmt::Arguments<'_>) {
        let Some(seed) = self.seeds.get(index) else { return };
        let mut last = seed.last_warning.lock();
        if last.is_none_or(|last| sync::now() - last >= LOG_PAUSE) {
            *last = Some(sync::now());
            log::warn!("cannot reach seed {}: {problem}; will retry", seed.name);
        }
    }
}

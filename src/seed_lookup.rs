//! Seeds whose addresses come from the application rather than from DNS.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::{fmt, io};

use crate::redact::hide_keys;
use crate::sync::Mutex;

/// The addresses of a seed, or why there are none.
pub(crate) type Found = Result<Vec<SocketAddr>, String>;

/// A seed that [`Builder::seed_lookup`](crate::Builder::seed_lookup) has added.
#[derive(Clone)]
pub struct SeedLookup {
    /// Takes the place of `HOST:PORT`. It contains a space, so it can't be mistaken for either.
    pub(crate) id: String,
    /// What messages call this seed.
    pub(crate) label: String,
    source: Arc<dyn Source>,
}

/// This is a trait so that a program without a lookup doesn't link its code.
trait Source: Send + Sync {
    fn look_up(&self) -> Found;
    fn look_ahead(&self) -> Found;
}

struct Closure<F> {
    function: F,
    /// The result of [`SeedLookup::look_ahead`]. It is locked during every call.
    unused: Mutex<Option<Found>>,
}

impl SeedLookup {
    /// Members have this seed in common if they use the same `name`, which messages don't show.
    pub fn new(
        name: &str,
        label: String,
        function: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> SeedLookup {
        let source = Arc::new(Closure { function, unused: Mutex::new(None) });
        SeedLookup { id: format!("lookup {name}"), label, source }
    }

    /// Blocks for as long as the application's function does.
    pub(crate) fn look_up(&self) -> Found {
        self.source.look_up()
    }

    /// Looks the seed up before the node has started, and keeps the result for its first lookup.
    pub(crate) fn look_ahead(&self) -> Found {
        self.source.look_ahead()
    }
}

impl<F: Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync> Source for Closure<F> {
    fn look_up(&self) -> Found {
        let mut unused = self.unused.lock();
        unused.take().unwrap_or_else(|| self.call())
    }

    fn look_ahead(&self) -> Found {
        let mut unused = self.unused.lock();
        unused.insert(self.call()).clone()
    }
}

impl<F: Fn() -> io::Result<Vec<SocketAddr>>> Closure<F> {
    fn call(&self) -> Found {
        match catch_unwind(AssertUnwindSafe(&self.function)) {
            Ok(Ok(addrs)) if addrs.is_empty() => Err("it found no addresses".to_owned()),
            Ok(Ok(addrs)) => Ok(addrs),
            Ok(Err(error)) => Err(hide_keys(&error.to_string())),
            Err(_) => Err("it panicked".to_owned()),
        }
    }
}

impl fmt::Debug for SeedLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

impl PartialEq for SeedLookup {
    fn eq(&self, other: &SeedLookup) -> bool {
        self.id == other.id
    }
}

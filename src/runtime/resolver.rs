//! Looks seeds up, in DNS or through the application. Each lookup runs on its own detached thread,
//! so a lookup that hangs doesn't delay other seeds or shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use crate::hostnames::look_up_host;
use crate::process;
use crate::protocol::Output;
use crate::runtime::{Runtime, STACK_BYTES};
use crate::seed_lookup::{Found, SeedLookup};
use crate::sync::{Condvar, Mutex};

/// A seed with its addresses. There are none if the lookup failed.
type Answer = (String, Vec<SocketAddr>);

/// Lookups that run in parallel, before there is a node to take their results.
#[derive(Default)]
pub(super) struct Lookups {
    answers: Arc<Answers>,
    pending: usize,
}

#[derive(Default)]
struct Answers {
    waiting: Mutex<Vec<Answer>>,
    arrived: Condvar,
}

impl Lookups {
    pub(super) fn start(&mut self, name: &str, lookups: &[SeedLookup]) {
        let answers = self.answers.clone();
        let started = look_up(name, lookups, SeedLookup::look_ahead, move |name, result| {
            answers.waiting.lock().push((name, result.unwrap_or_default()));
            answers.arrived.notify_one();
        });
        if started.is_ok() {
            self.pending += 1;
        }
    }

    /// Waits for the next answer. Returns `None` after the last one, and at the deadline.
    pub(super) fn next(&mut self, deadline: Instant) -> Option<Answer> {
        self.pending = self.pending.checked_sub(1)?;
        let mut waiting = self.answers.waiting.lock();
        while waiting.is_empty() {
            if self.answers.arrived.wait_until(&mut waiting, deadline).timed_out() {
                break;
            }
        }
        waiting.pop()
    }
}

impl Runtime {
    /// Looks a seed up on a new thread, because that can be slow.
    pub(super) fn resolve(self: &Arc<Self>, name: &str) {
        let mut resolving = self.resolving.lock();
        if resolving.iter().any(|other| other == name) {
            return;
        }
        let runtime = Arc::downgrade(self);
        let started =
            look_up(name, &self.seed_lookups, SeedLookup::look_up, move |name, result| {
                if let Some(runtime) = runtime.upgrade().filter(|runtime| !runtime.is_stopped()) {
                    runtime.resolving.lock().retain(|other| *other != name);
                    runtime.resolved(&name, result);
                }
            });
        if started.is_ok() {
            resolving.push(name.to_owned());
        }
    }

    fn resolved(self: &Arc<Self>, name: &str, mut result: Found) {
        // If no address matches the socket's family, keep them all so that the send errors explain
        // the problem.
        if let Ok(addrs) = &mut result
            && addrs.iter().any(|addr| self.can_reach(*addr))
        {
            addrs.retain(|addr| self.can_reach(*addr));
        }
        if let Ok(addrs) = &result {
            self.review_address_for(name, addrs);
        }
        let result = result.as_deref().map_err(String::as_str);
        self.act(&mut Output::new(), |core, now, out| {
            core.on_seed_resolved(now, name, result, out)
        });
    }
}

/// Looks a seed up on a new thread, and calls `done` there with the name and the result. If it is
/// one of the application's `lookups`, that is passed to `call`.
fn look_up(
    name: &str,
    lookups: &[SeedLookup],
    call: fn(&SeedLookup) -> Found,
    done: impl FnOnce(String, Found) + Send + 'static,
) -> io::Result<()> {
    let lookup = lookups.iter().find(|lookup| lookup.id == name).cloned();
    // The application's code gets a stack of the usual size.
    let stack_bytes = lookup.is_none().then_some(STACK_BYTES);
    let name = name.to_owned();
    process::spawn("grapevine-resolver", stack_bytes, move || {
        let result = match lookup {
            Some(lookup) => call(&lookup),
            None => look_up_host(&name).map_err(|it| it.to_string()),
        };
        done(name, result);
    })?;
    Ok(())
}

//! Makes outgoing calls, most of them without a thread.
//!
//! The application's thread sends the request, and the connection's thread completes the call when
//! a small result arrives. A call gets a thread only if it has to wait, retry or fail over. One
//! *minder* finds the calls that are slow, so their deadlines don't depend on the application.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use grapevine_embed::host::{self, Crew, Promise};
use grapevine_service::Begun;
use serde_json::value::RawValue;

use crate::convert::Result;
use crate::task::Task;

/// How often the minder looks for calls that are still unanswered. Each gets one or two periods.
const PERIOD: Duration = Duration::from_millis(20);
/// A call with less time than this gets a thread at once.
const MIN_TIME_LEFT: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Calling {
    crew: Crew,
    minded: Arc<Mutex<Minded>>,
}

#[derive(Default)]
struct Minded {
    calls: Vec<Rest>,
    has_minder: bool,
}

/// What is left to do for a call. Whoever takes it first does it.
#[derive(Clone)]
struct Rest(Arc<Mutex<Option<Unfinished>>>);

struct Unfinished {
    call: Begun,
    promise: Promise<Result<String>>,
}

impl Calling {
    /// Makes a call on a thread.
    pub(crate) fn start(
        &self,
        call: impl FnOnce() -> Result<String> + Send + 'static,
    ) -> Result<Task> {
        let (task, promise) = host::Task::promised()?;
        self.crew.run(move || promise.keep(call()))?;
        Ok(Task::new(task))
    }

    /// Makes a call to one handler.
    pub(crate) fn act(&self, mut call: Begun) -> Result<Task> {
        let (task, promise) = host::Task::promised()?;
        // Once the request is out, the call must not fail for lack of a minder.
        let mut minded = lock(&self.minded);
        self.ensure_minder(&mut minded)?;
        let reply = if call.time_left() >= MIN_TIME_LEFT { call.send_ahead() } else { None };
        let unfinished = Unfinished { call, promise };
        let Some(reply) = reply else {
            drop(minded);
            self.crew.run(move || unfinished.finish())?;
            return Ok(Task::new(task));
        };
        let rest = Rest(Arc::new(Mutex::new(Some(unfinished))));
        minded.calls.push(rest.clone());
        drop(minded);
        let crew = self.crew.clone();
        reply.listen(move |is_quick| {
            if is_quick {
                rest.finish();
            } else {
                // If this fails, the minder tries again.
                rest.hand_over(&crew);
            }
        });
        Ok(Task::new(task))
    }

    /// Keeps no idle threads from now on.
    pub(crate) fn wind_down(&self) {
        self.crew.dismiss();
    }

    fn ensure_minder(&self, minded: &mut Minded) -> Result<()> {
        if !minded.has_minder {
            let shared = self.minded.clone();
            let crew = self.crew.clone();
            self.crew.run(move || mind(&shared, &crew))?;
            minded.has_minder = true;
        }
        Ok(())
    }
}

impl Drop for Calling {
    fn drop(&mut self) {
        self.wind_down();
    }
}

/// Hands slow calls to threads, until a period passes without a call.
fn mind(minded: &Mutex<Minded>, crew: &Crew) {
    let mut earlier: Vec<Rest> = Vec::new();
    loop {
        thread::sleep(PERIOD);
        earlier.retain(|rest| !rest.hand_over(crew));
        let mut minded = lock(minded);
        earlier.append(&mut minded.calls);
        if earlier.is_empty() {
            minded.has_minder = false;
            return;
        }
        drop(minded);
        for rest in earlier.iter().filter(|rest| rest.is_overdue()) {
            // No thread could be started in time, but the call has nothing left to wait for.
            rest.finish();
        }
    }
}

impl Rest {
    fn finish(&self) {
        let taken = lock(&self.0).take();
        if let Some(unfinished) = taken {
            unfinished.finish();
        }
    }

    /// Returns `false` if the call still needs a thread.
    fn hand_over(&self, crew: &Crew) -> bool {
        if lock(&self.0).is_none() {
            return true;
        }
        let rest = self.clone();
        crew.run(move || rest.finish()).is_ok()
    }

    fn is_overdue(&self) -> bool {
        lock(&self.0).as_ref().is_some_and(|it| it.call.time_left().is_zero())
    }
}

impl Unfinished {
    fn finish(self) {
        let result = self.call.finish::<Box<RawValue>>();
        self.promise.keep(result.map(|it| format!("{{\"result\":{it}}}")).map_err(Into::into));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

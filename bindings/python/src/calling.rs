//! Finds a thread for each outgoing call.

use grapevine_embed::host::{self, Crew};

use crate::convert::Result;
use crate::task::Task;

#[derive(Default)]
pub(crate) struct Calling {
    crew: Crew,
}

impl Calling {
    pub(crate) fn start(
        &self,
        call: impl FnOnce() -> Result<String> + Send + 'static,
    ) -> Result<Task> {
        let (task, promise) = host::Task::promised()?;
        self.crew.run(move || promise.keep(call()))?;
        Ok(Task::new(task))
    }

    /// Keeps no idle threads from now on.
    pub(crate) fn wind_down(&self) {
        self.crew.dismiss();
    }
}

impl Drop for Calling {
    fn drop(&mut self) {
        self.wind_down();
    }
}

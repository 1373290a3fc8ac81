//! Values that one thread may close while others use them, and that a forked child never touches.

use std::sync::{Arc, Mutex, PoisonError};

use crate::convert::{Problem, Result};
use crate::guest;

pub(crate) struct Owned<T> {
    forks: usize,
    value: Mutex<Option<Arc<T>>>,
}

impl<T> Owned<T> {
    pub(crate) fn new(value: T) -> Owned<T> {
        Owned { forks: guest::forks(), value: Mutex::new(Some(Arc::new(value))) }
    }

    pub(crate) fn get(&self) -> Result<Arc<T>> {
        if self.forks != guest::forks() {
            return Err(grapevine_cluster::Error::Forked.into());
        }
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner).clone();
        value.ok_or_else(|| Problem::new("closed", "this object has already been closed"))
    }

    /// Takes the value out, so that later uses fail.
    pub(crate) fn close(&self) -> Option<Arc<T>> {
        self.get().ok()?;
        self.value.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.forks != guest::forks() {
            std::mem::forget(std::mem::take(&mut self.value));
        }
    }
}

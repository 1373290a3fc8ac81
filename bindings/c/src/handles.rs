//! Handles are numbers in a table rather than addresses, so one thread can free a handle while
//! other threads use it, and using a freed handle is just an error.

use std::any::Any;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use grapevine_cluster::Error;

use crate::boundary::{Problem, run};
use crate::guest;

/// The type that a handle seems to point to.
pub struct Handle<T>(PhantomData<T>);

/// Numbers are never reused.
static NEXT: AtomicUsize = AtomicUsize::new(1);
static TABLE: AtomicPtr<Table> = AtomicPtr::new(std::ptr::null_mut());

/// The handles of one process. A forked child starts a new table, because the lock may be held.
struct Table {
    forks: usize,
    /// Lower numbers belong to the parent.
    first: usize,
    entries: RwLock<BTreeMap<usize, Arc<dyn Any + Send + Sync>>>,
}

fn table() -> &'static Table {
    loop {
        let current = TABLE.load(Ordering::Acquire);
        // SAFETY: a table is never freed.
        if let Some(table) = unsafe { current.as_ref() }.filter(|it| it.forks == guest::forks()) {
            return table;
        }
        let (forks, first) = (guest::forks(), NEXT.load(Ordering::SeqCst));
        let new = Box::into_raw(Box::new(Table { forks, first, entries: RwLock::default() }));
        let _ = TABLE.compare_exchange(current, new, Ordering::AcqRel, Ordering::Acquire);
    }
}

pub(crate) fn give<T: Any + Send + Sync>(target: T) -> *mut Handle<T> {
    let mut entries = table().entries.write().unwrap_or_else(PoisonError::into_inner);
    let number = NEXT.fetch_add(1, Ordering::SeqCst);
    entries.insert(number, Arc::new(target));
    std::ptr::without_provenance_mut(number)
}

pub(crate) fn borrow<T: Any + Send + Sync>(handle: *const Handle<T>) -> Result<Arc<T>, Problem> {
    let table = table();
    let entries = table.entries.read().unwrap_or_else(PoisonError::into_inner);
    match entries.get(&handle.addr()).cloned().map(Arc::downcast) {
        Some(Ok(target)) => Ok(target),
        Some(Err(_)) => Err(Problem::new("config", "the handle has the wrong type")),
        None if handle.is_null() => Err(Problem::new("config", "the handle is NULL")),
        None if handle.addr() < table.first => Err(Error::Forked.into()),
        None => Err(Problem::new("closed", "the handle has already been freed")),
    }
}

/// Frees a handle. `end` wakes the threads that still use its target.
pub(crate) fn free<T: Any + Send + Sync>(handle: *mut Handle<T>, end: impl FnOnce(&T)) {
    run(|| {
        // This keeps the last error of the thread, and drops the target outside of the lock.
        if let Ok(target) = borrow(handle) {
            table().entries.write().unwrap_or_else(PoisonError::into_inner).remove(&handle.addr());
            end(&target);
        }
        Ok(0)
    });
}

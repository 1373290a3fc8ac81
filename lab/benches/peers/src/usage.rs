//! The resources that this process uses. It reads `/proc`, which requires Linux.

use std::alloc::System;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

use crate::Outcome;

/// Counts the allocations of this process. It costs two atomic additions for each allocation.
#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Returns the resident set size of this process.
pub fn resident_bytes() -> Outcome<f64> {
    Ok(status(Path::new("/proc/self"), "VmRSS:")? * 1_024.0)
}

/// Returns how often the running threads have gone to sleep and been woken again.
pub fn wakeups() -> Outcome<f64> {
    let mut total = 0.0;
    for thread in fs::read_dir("/proc/self/task")? {
        // It may have just ended.
        total += status(&thread?.path(), "voluntary_ctxt_switches:").unwrap_or(0.0);
    }
    Ok(total)
}

fn status(task: &Path, field: &str) -> Outcome<f64> {
    let status = fs::read_to_string(task.join("status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.ok_or_else(|| format!("{} has no {field}", task.display()))?.parse()?)
}

/// A snapshot of cumulative resource usage.
pub struct Usage {
    pub at: Instant,
    /// User and system time across all threads, including threads that have exited.
    pub cpu: Duration,
    /// Allocations and reallocations.
    pub allocations: usize,
}

impl Usage {
    pub fn read() -> Usage {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let heap = ALLOCATOR.stats();
        Usage {
            at: Instant::now(),
            cpu: Duration::new(cpu.tv_sec as u64, cpu.tv_nsec as u32),
            allocations: heap.allocations + heap.reallocations,
        }
    }
}

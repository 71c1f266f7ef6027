//! The daemon's runtimes. Raft has a thread of its own, and so do probes, gossip and the elections
//! for floating addresses. Other nodes take a late answer from these for a failure, so nothing on
//! those two threads may block, compute for long, or take the store's lock.

#![allow(unsafe_code, reason = "nix does not wrap the scheduling calls")]

use std::{future::pending, io, num::NonZero, sync::OnceLock, thread};

use nix::libc;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::memory::THREAD_KEEP_ALIVE;

/// More worker threads would only wait for the store's lock and for the allocator.
const WORKERS_MAX: usize = 8;
/// The nice value of the two urgent threads. Each weighs as much as nine ordinary ones, but unlike
/// a real-time thread it cannot starve them.
const URGENT_NICE: i32 = -10;

static RUNTIMES: OnceLock<Runtimes> = OnceLock::new();

struct Runtimes {
    workers: Handle,
    raft: Handle,
    probes: Handle,
}

/// Starts all threads, and returns the runtime of the workers. Call it once in a process.
///
/// # Errors
/// A thread or a runtime cannot be created.
pub fn start() -> io::Result<Runtime> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let workers = Builder::new_multi_thread()
        // Even one core gets two, since a worker may wait for the store's lock.
        .worker_threads(cores.clamp(2, WORKERS_MAX))
        // A busy thread looks at sockets and timers after this many tasks. In a large cluster a
        // task can take milliseconds, and the default of 61 would delay the nodes' heartbeats.
        .event_interval(8)
        // When hundreds of sessions wake together, most overflow into the shared queue. By default
        // a busy thread looks there so rarely that a heartbeat could wait for seconds.
        .global_queue_interval(2)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .enable_all()
        .build()?;

    let raft = start_urgent("raft")?;
    let probes = start_urgent("probes")?;
    RUNTIMES.get_or_init(|| Runtimes { workers: workers.handle().clone(), raft, probes });
    Ok(workers)
}

/// The runtime for all ordinary work. An urgent task makes its RPCs here, because a pooled
/// connection stays on the runtime that opened it.
pub(crate) fn workers() -> Handle {
    pick(|all| &all.workers)
}

/// The runtime for raft's elections and replication.
#[must_use]
pub fn raft() -> Handle {
    pick(|all| &all.raft)
}

pub(crate) fn probes() -> Handle {
    pick(|all| &all.probes)
}

/// Outside the daemon, as in tests, everything shares the caller's runtime.
fn pick(which: fn(&Runtimes) -> &Handle) -> Handle {
    RUNTIMES.get().map(which).cloned().unwrap_or_else(Handle::current)
}

fn start_urgent(name: &'static str) -> io::Result<Handle> {
    let runtime =
        Builder::new_current_thread().thread_keep_alive(THREAD_KEEP_ALIVE).enable_all().build()?;
    let handle = runtime.handle().clone();

    thread::Builder::new().name(name.into()).spawn(move || {
        if let Err(error) = raise_priority() {
            tracing::debug!(%error, "a thread keeps its ordinary priority");
        }
        runtime.block_on(pending::<()>());
    })?;
    Ok(handle)
}

/// Raises the priority of this thread, but of no thread or process that it starts: see sched(7).
fn raise_priority() -> io::Result<()> {
    let policy = libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK;
    let parameter: libc::c_int = 0;

    // SAFETY: the kernel's `sched_param` is one integer, which outlives the call. The other
    // arguments are plain numbers, and 0 means the calling thread.
    let is_raised = unsafe {
        libc::getpriority(libc::PRIO_PROCESS, 0) <= URGENT_NICE
            || libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const parameter) == 0
                && libc::setpriority(libc::PRIO_PROCESS, 0, URGENT_NICE) == 0
    };
    if is_raised { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nice() -> i32 {
        // SAFETY: the call takes only numbers.
        unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
    }

    #[test]
    fn nothing_inherits_the_raised_priority() {
        let urgent = thread::spawn(|| {
            let before = nice();
            let expected = raise_priority().map_or(before, |()| before.min(URGENT_NICE));
            assert_eq!(nice(), expected);
            assert!(thread::spawn(nice).join().unwrap() >= before.min(0));
        });
        urgent.join().unwrap();
    }
}

//! Gives packet threads real-time priority over tasks, as the kernel's interrupts have. Without it,
//! a node whose tasks keep its CPUs busy delays every packet by a time slice.
//!
//! A thread drops to normal priority in two cases:
//! - It never runs out of packets. As with ksoftirqd, this keeps a flood from starving the machine.
//! - It carries a stream of small packets. A real-time thread is woken by each packet, before the
//!   sending task can send the next. That suits requests and GSO frames, but cuts the throughput of
//!   small packets to a tenth. At normal priority they arrive in batches.

#![allow(unsafe_code, reason = "nix does not wrap the scheduling calls")]

use std::{
    io,
    time::{Duration, Instant},
};

/// How long a thread may run without blocking before it loses real-time priority.
const BURST: Duration = Duration::from_millis(10);

/// Frames of at most this many bytes count as small.
pub(crate) const SMALL: usize = 512;

/// A thread that handles more than this many small frames per [`BURST`] loses real-time priority,
/// so that the frames arrive in batches.
const STREAM: u64 = 400;
/// A thread loses real-time priority if it handles more than this many small frames per [`BURST`]
/// and is also busy for more than a quarter of the time.
///
/// Request-response traffic can exceed this count too. But it leaves the thread mostly idle, so
/// only the higher limit [`STREAM`] applies.
const BUSY_STREAM: u64 = 100;

/// Manages the scheduling class of the thread that created it.
#[derive(Debug)]
pub(crate) struct Priority {
    /// Whether the thread has real-time priority now. `None` if that is not permitted (no
    /// CAP_SYS_NICE, or a cgroup without a real-time budget).
    realtime: Option<bool>,
    since: Instant,
    /// The thread's resource usage at `since`.
    used: Usage,
    /// The number of small frames carried since `since`.
    small: u64,
}

impl Priority {
    /// Gives the calling thread real-time priority, if that is permitted.
    pub(crate) fn new() -> Self {
        let realtime = set(true).is_ok();
        if !realtime {
            // Fall back to a lower nice value. If that fails too, the thread still carries packets.
            // SAFETY: the call takes only integers; 0 means the calling thread.
            let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -10) };
        }
        Self {
            realtime: realtime.then_some(true),
            since: Instant::now(),
            used: Usage::now(),
            small: 0,
        }
    }

    /// Updates the scheduling class. The same thread must call this after each batch, with the
    /// number of small frames in the batch.
    pub(crate) fn update(&mut self, small: usize) {
        let (Some(realtime), now) = (self.realtime, Instant::now()) else { return };
        self.small += small as u64;
        let elapsed = now.duration_since(self.since);
        if elapsed < BURST {
            return;
        }
        let used = Usage::now();
        let bursts = elapsed.as_micros() as u64 / BURST.as_micros() as u64;
        let busy = used.time.saturating_sub(self.used.time) > elapsed / 4;
        let stream = self.small > bursts * if busy { BUSY_STREAM } else { STREAM };
        let wants_realtime = used.waits != self.used.waits && !stream;
        if wants_realtime != realtime && set(wants_realtime).is_ok() {
            self.realtime = Some(wants_realtime);
        }
        (self.since, self.used, self.small) = (now, used, 0);
    }
}

/// The calling thread's resource usage.
#[derive(Debug, Clone, Copy)]
struct Usage {
    /// CPU time, in user and system mode.
    time: Duration,
    /// The number of voluntary context switches.
    waits: i64,
}

impl Usage {
    fn now() -> Self {
        // SAFETY: all zeros are a valid `rusage`, and the value outlives the call.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
            usage
        };
        let micros = |time: libc::timeval| time.tv_sec * 1_000_000 + time.tv_usec;
        let time = micros(usage.ru_utime) + micros(usage.ru_stime);
        Self { time: Duration::from_micros(time.unsigned_abs()), waits: usage.ru_nvcsw }
    }
}

fn set(realtime: bool) -> io::Result<()> {
    let (class, priority) = if realtime {
        (libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, 1)
    } else {
        (libc::SCHED_OTHER, 0)
    };
    let parameter = libc::sched_param { sched_priority: priority };
    // SAFETY: the parameter outlives the call; 0 means the calling thread.
    match unsafe { libc::sched_setscheduler(0, class, &raw const parameter) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class() -> i32 {
        // SAFETY: the call takes only an integer; 0 means the calling thread.
        (unsafe { libc::sched_getscheduler(0) }) & !libc::SCHED_RESET_ON_FORK
    }

    #[test]
    fn requests_get_real_time_priority_and_floods_and_streams_do_not() {
        std::thread::spawn(|| {
            let mut priority = Priority::new();
            if priority.realtime.is_none() {
                return;
            }
            assert_eq!(class(), libc::SCHED_RR);
            let mut until = |class_wanted, small, work, wait| {
                let start = Instant::now();
                while class() != class_wanted {
                    let began = Instant::now();
                    while began.elapsed() < work {}
                    std::thread::sleep(wait);
                    priority.update(small);
                    assert!(start.elapsed() < 200 * BURST, "never {class_wanted} of {small}");
                }
            };
            let (none, some) = (Duration::ZERO, Duration::from_millis(1));
            // Under a flood the thread never blocks, so it must lose real-time priority. It must
            // regain it once it blocks again.
            until(libc::SCHED_OTHER, 0, some, none);
            until(libc::SCHED_RR, 1, none, some);
            // Under a stream of small packets the thread must lose real-time priority, even though
            // it blocks occasionally.
            until(libc::SCHED_OTHER, 100, 2 * some, some);
            // Request-response traffic consists of small frames, but leaves the thread mostly idle.
            // Under such traffic the thread must regain real-time priority.
            until(libc::SCHED_RR, 20, none, some);
        })
        .join()
        .expect("no failure");
    }
}

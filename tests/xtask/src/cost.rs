//! Measures the CPU time and the wall time of tests.

use std::{
    cell::Cell,
    io,
    iter::Sum,
    ops::Add,
    panic,
    process::{Child, ExitStatus, Output},
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::{
        resource::{UsageWho, getrusage},
        time::TimeValLike as _,
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use parking_lot::Mutex;

/// The cores of the reference machine. As many labs, or unit tests, run there at once.
pub const CORES: u32 = 2;

/// What a test costs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// The CPU time of all its processes.
    pub cpu: Duration,
    /// The wall time that it adds to a run: its duration, divided by the tests that run at once.
    pub wall: Duration,
}

impl Cost {
    /// The cost of a test that cannot run here.
    pub const SKIPPED: Self = Self { cpu: Duration::ZERO, wall: Duration::ZERO };

    /// The cost of a test that runs beside another.
    #[must_use]
    pub fn side_by_side(self) -> Self {
        Self { wall: self.wall / CORES, ..self }
    }

    /// How long the reference machine needs for it.
    #[must_use]
    pub fn duration(self) -> Duration {
        self.wall.max(self.cpu / CORES)
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, wall: self.wall + other.wall }
    }
}

impl Sum for Cost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), Self::add)
    }
}

/// Runs `work`, and reads its CPU time from `clock`, such as [`children_of_thread`].
pub fn measure<T>(clock: impl Fn() -> Duration, work: impl FnOnce() -> T) -> (T, Cost) {
    let began = Instant::now();
    let before = clock();

    let result = work();

    (result, Cost { cpu: clock().saturating_sub(before), wall: began.elapsed() })
}

/// The CPU time of the children for which any thread has called [`wait`].
static ALL_CHILDREN: Mutex<Duration> = Mutex::new(Duration::ZERO);

thread_local! {
    static CHILDREN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Waits for a child, and adds its CPU time to [`children_of_thread`] and [`process_tree`].
///
/// # Errors
/// As [`Child::wait`].
pub fn wait(child: &mut Child) -> io::Result<ExitStatus> {
    // The kernel adds a child's time to one sum for the whole process when the child is reaped. So
    // threads wait without reaping, and then take turns.
    let pid = Pid::from_raw(child.id().cast_signed());
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
    while waitid(Id::Pid(pid), flags) == Err(Errno::EINTR) {}

    let mut all = ALL_CHILDREN.lock();
    let (status, cost) = measure(|| usage(UsageWho::RUSAGE_CHILDREN), || child.wait());
    *all += cost.cpu;
    CHILDREN.set(CHILDREN.get() + cost.cpu);
    status
}

/// Like [`Child::wait_with_output`], but counts the child's time as [`wait`] does.
///
/// # Errors
/// When the output cannot be read, or as [`Child::wait`].
pub fn wait_with_output(mut child: Child) -> io::Result<Output> {
    let errors = child.stderr.take();
    let stderr = std::thread::spawn(|| read_all(errors));
    let stdout = read_all(child.stdout.take())?;
    let stderr = stderr.join().unwrap_or_else(|why| panic::resume_unwind(why))?;

    Ok(Output { status: wait(&mut child)?, stdout, stderr })
}

fn read_all(pipe: Option<impl io::Read>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// The CPU time of the children for which this thread has called [`wait`].
#[must_use]
pub fn children_of_thread() -> Duration {
    CHILDREN.get()
}

/// The CPU time of this process, and of the children for which it has called [`wait`]. That leaves
/// out a lab's daemons, whose time is in the lab's cgroup.
#[must_use]
pub fn process_tree() -> Duration {
    usage(UsageWho::RUSAGE_SELF) + *ALL_CHILDREN.lock()
}

/// The CPU time of this thread.
#[must_use]
pub fn thread() -> Duration {
    usage(UsageWho::RUSAGE_THREAD)
}

fn usage(who: UsageWho) -> Duration {
    let Ok(usage) = getrusage(who) else { return Duration::ZERO };
    let time = usage.user_time() + usage.system_time();
    Duration::from_micros(time.num_microseconds().unsigned_abs())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_child_counts_only_for_the_thread_that_waited_for_it() {
        let spin = || {
            let mut shell = Command::new("sh");
            shell.args(["-c", "i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done"]);
            wait(&mut shell.spawn().unwrap()).unwrap()
        };

        let (_, own) = measure(children_of_thread, spin);
        let (_, other) = measure(children_of_thread, || std::thread::spawn(spin).join());

        assert!(own.cpu > Duration::from_millis(5), "{own:?}");
        assert_eq!(other.cpu, Duration::ZERO);
    }
}

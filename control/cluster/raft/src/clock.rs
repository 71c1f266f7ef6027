//! openraft's clock. The farther apart the managers are, the slower it runs.
//!
//! openraft's timeouts are fixed when it starts, and it enforces them itself: a heartbeat's
//! response must arrive within one heartbeat interval, and a vote within the shortest election
//! timeout. A slower clock stretches all of them and the leader's lease alike, at any time and
//! without a restart. Safety does not depend on it, since no read relies on the lease.
//!
//! openraft asks for the time through static functions, so a task-local variable holds the clock.
//! [`Runtime`] passes it on to every task that openraft spawns.

use std::{
    future::Future,
    ops::{Add, AddAssign, Sub, SubAssign},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{AsyncRuntime, OptionalSend, impls::TokioRuntime};
use thiserror::Error;
use tokio::sync::watch;

#[cfg(not(test))]
pub(crate) use tokio::time::sleep;

#[cfg(test)]
pub(crate) use crate::tests::time::{now, sleep};

/// Returns the real time, which tests may simulate.
#[cfg(not(test))]
fn now() -> std::time::Instant {
    std::time::Instant::now()
}

/// Raft's timeouts grow with the round-trip time to the farthest manager, in steps of this size.
/// One step doubles them, two steps triple them, and so on.
const DISTANCE_STEP: Duration = Duration::from_millis(100);
/// The largest factor by which the clock is slowed. A round-trip time of one second reaches it.
const STRETCH_MAX: u32 = 11;

tokio::task_local! {
    static CLOCK: Clock;
}

/// The clock of one raft node. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Clock(watch::Sender<Rate>);

/// The clock's current speed, and the moment at which that speed was set.
#[derive(Debug, Clone, Copy)]
struct Rate {
    /// The real time when the rate last changed.
    since: std::time::Instant,
    /// The clock's reading when the rate last changed.
    reading: Instant,
    /// How many real seconds a second of the clock takes.
    stretch: u32,
}

impl Rate {
    fn at(&self, real: std::time::Instant) -> Instant {
        self.reading + real.saturating_duration_since(self.since) / self.stretch
    }
}

impl Clock {
    /// Creates a clock that shows the real time.
    pub(crate) fn new() -> Self {
        let since = now();
        Self(watch::Sender::new(Rate { since, reading: Instant(since), stretch: 1 }))
    }

    /// Sets the clock's rate to suit `distance`, the network round-trip time to the farthest
    /// manager.
    pub(crate) fn set_distance(&self, distance: Duration) {
        let steps = u32::try_from(distance.as_millis() / DISTANCE_STEP.as_millis());
        let stretch = steps.unwrap_or(u32::MAX).saturating_add(1).min(STRETCH_MAX);
        self.0.send_if_modified(|rate| {
            let changed = rate.stretch != stretch;
            if changed {
                let since = now();
                *rate = Rate { since, reading: rate.at(since), stretch };
            }
            changed
        });
    }

    pub(crate) fn now(&self) -> Instant {
        // Read the real time while holding the lock. Otherwise a concurrent change of the rate
        // could make the clock go backwards.
        let rate = self.0.borrow();
        rate.at(now())
    }

    /// Converts a duration on this clock to real time.
    pub(crate) fn real(&self, duration: Duration) -> Duration {
        duration.saturating_mul(self.0.borrow().stretch)
    }

    /// Waits until the clock shows `deadline`. The clock speeds up when a distant leader is lost,
    /// and the election that is then due must not wait at the old rate.
    async fn sleep_until(self, deadline: Instant) {
        let mut rate = self.0.subscribe();

        loop {
            let remaining = self.real(deadline - self.now());
            tokio::select! {
                () = sleep(remaining) => return,
                _ = rate.changed() => {}
            }
        }
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.0.borrow().stretch > 1
    }

    /// Makes openraft use this clock while `future` runs. Outside such a scope, openraft uses the
    /// real time.
    pub(crate) fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CLOCK.scope(self.clone(), future)
    }
}

/// A reading of a [`Clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(std::time::Instant);

impl openraft::Instant for Instant {
    fn now() -> Self {
        CLOCK.try_with(Clock::now).unwrap_or_else(|_| Self(now()))
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

/// The error of a [`Timeout`].
#[derive(Debug, Error)]
#[error("timed out")]
pub(crate) struct Elapsed;

/// A future with a deadline.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    deadline: BoxFuture<'static, ()>,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.deadline.as_mut().poll(context).map(|()| Err(Elapsed)),
        }
    }
}

/// The async runtime for openraft. It wraps tokio, but takes the time from the task-local
/// [`Clock`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = BoxFuture<'static, ()>;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let clock = CLOCK.try_with(Clock::clone).unwrap_or_else(|_| Clock::new());
        tokio::spawn(CLOCK.scope(clock, future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(sleep(CLOCK.try_with(|clock| clock.real(duration)).unwrap_or(duration)))
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        let clock = CLOCK.try_with(Clock::clone).unwrap_or_else(|_| Clock::new());
        Box::pin(clock.sleep_until(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout { future: Box::pin(future), deadline: Self::sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout { future: Box::pin(future), deadline: Self::sleep_until(deadline) }
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

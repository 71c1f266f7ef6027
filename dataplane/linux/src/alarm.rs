//! A timer for loops that run several times a second.
//!
//! Tokio wakes its thread twice for a sleep of over 64 ms: first to move the timer to a finer
//! wheel, and then to fire it. A timerfd wakes it once.

#![allow(unsafe_code, reason = "registering a descriptor with Tokio")]

use std::{
    io,
    os::fd::{AsFd, AsRawFd, RawFd},
    time::{Duration, Instant},
};

use nix::sys::{
    time::TimeSpec,
    timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    time::{sleep, sleep_until},
};

/// Shorter sleeps are left to Tokio, so that a busy loop makes no system call for them.
const SLEEP_MIN: Duration = Duration::from_millis(32);

/// Sleeps with a single wake-up. It ignores Tokio's paused clock.
#[derive(Debug, Default)]
pub struct Alarm(Option<AsyncFd<Timer>>);

#[derive(Debug)]
struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Alarm {
    /// Like [`tokio::time::sleep`], which it uses if the process has no descriptor to spare.
    pub async fn sleep(&mut self, duration: Duration) {
        let deadline = match Instant::now().checked_add(duration) {
            Some(deadline) if duration >= SLEEP_MIN => deadline,
            _ => return sleep(duration).await,
        };

        if self.wait(duration, deadline).await.is_err() {
            sleep_until(deadline.into()).await;
        }
    }

    async fn wait(&mut self, duration: Duration, deadline: Instant) -> io::Result<()> {
        let timer = self.0.take().map_or_else(open, Ok)?;
        let timer = self.0.insert(timer);

        let expiration = Expiration::OneShot(TimeSpec::from_duration(duration));
        timer.get_ref().0.set(expiration, TimerSetTimeFlags::empty())?;

        loop {
            timer.readable().await?.clear_ready();
            // The event may be that of a cancelled sleep.
            if Instant::now() >= deadline {
                return Ok(());
            }
        }
    }
}

fn open() -> io::Result<AsyncFd<Timer>> {
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;

    // SAFETY: the timer owns its descriptor until it is dropped, and never replaces it.
    unsafe { AsyncFd::register_with_interest(Timer(timer), Interest::READABLE) }.map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_sleep_does_not_shorten_the_next() {
        let mut alarm = Alarm::default();
        let _ = timeout(Duration::ZERO, alarm.sleep(SLEEP_MIN)).await;
        sleep(SLEEP_MIN * 2).await;

        for _ in 0..2 {
            let began = Instant::now();
            timeout(Duration::from_secs(10), alarm.sleep(SLEEP_MIN)).await.unwrap();
            assert!(began.elapsed() >= SLEEP_MIN);
        }
    }
}

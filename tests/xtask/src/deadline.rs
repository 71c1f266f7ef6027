//! Deadlines for blocking work that cannot check the time itself. A second thread watches the
//! clock.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// Runs `work` on this thread. If it takes longer than `timeout`, another thread calls `expired`,
/// which must make `work` return or end the process. Returns the result and whether it timed out.
pub fn within<T>(
    timeout: Duration,
    expired: impl FnOnce() + Send,
    work: impl FnOnce() -> T,
) -> (T, bool) {
    thread::scope(|scope| {
        let (done, ended) = mpsc::channel::<()>();
        let watchdog = scope.spawn(move || {
            let late = ended.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout);
            if late {
                expired();
            }
            late
        });
        let result = work();
        drop(done);
        (result, watchdog.join().unwrap_or(true))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_is_interrupted() {
        let (interrupt, interrupted) = mpsc::channel();
        let expired = move || interrupt.send("stop").unwrap();
        let hangs = || interrupted.recv().unwrap();
        assert_eq!(within(Duration::from_millis(1), expired, hangs), ("stop", true));
    }

    #[test]
    fn work_that_ends_does_not_wait_for_its_deadline() {
        assert_eq!(within(Duration::from_secs(3600), || panic!("expired"), || 7), (7, false));
    }
}

//! The clock that the tests use. By default it shows the real time. A test on a single-threaded
//! runtime can switch to [`Simulated`] time, which jumps from one timer to the next.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use futures::future::Either;
use tokio::{
    sync::oneshot,
    task::{JoinHandle, yield_now},
};

thread_local! {
    static TIMERS: RefCell<Option<Timers>> = const { RefCell::new(None) };
}

struct Timers {
    now: Instant,
    due: BTreeMap<Instant, Vec<oneshot::Sender<()>>>,
    /// Whether to sleep briefly after each jump of the simulated time, so that the threads that
    /// write to disk can keep up.
    paced: bool,
}

fn timers<T>(with: impl FnOnce(&mut Timers) -> T) -> Option<T> {
    TIMERS.with_borrow_mut(|timers| timers.as_mut().map(with))
}

pub(crate) fn now() -> Instant {
    timers(|timers| timers.now).unwrap_or_else(Instant::now)
}

pub(crate) fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + 'static {
    let simulated = timers(|timers| {
        let (wake, woken) = oneshot::channel();
        timers.due.entry(timers.now + duration).or_default().push(wake);
        async move {
            // An error means that the timers were dropped because the test is ending. The sleep
            // must then never finish.
            if woken.await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    });
    simulated.map_or_else(|| Either::Right(tokio::time::sleep(duration)), Either::Left)
}

/// While this guard exists, the current thread uses simulated time.
pub(crate) struct Simulated(JoinHandle<()>);

impl Simulated {
    pub(crate) fn start() -> Self {
        TIMERS.set(Some(Timers { now: Instant::now(), due: BTreeMap::new(), paced: true }));
        Self(tokio::spawn(async {
            while let Some(paced) = timers(Timers::jump) {
                if paced {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                // Yield, so that all other tasks run until they are idle before the time jumps
                // again.
                yield_now().await;
            }
        }))
    }

    /// Lets `duration` of simulated time pass as fast as the CPU allows. Nothing may wait for the
    /// disk meanwhile, because the disk works in real time.
    pub(crate) async fn skip(&self, duration: Duration) {
        timers(|timers| timers.paced = false);
        sleep(duration).await;
        timers(|timers| timers.paced = true);
    }
}

impl Drop for Simulated {
    fn drop(&mut self) {
        self.0.abort();
        TIMERS.set(None);
    }
}

impl Timers {
    /// Advances the simulated time to the earliest timers that are still awaited, and fires them.
    /// Returns whether the caller should sleep briefly, so that the threads that write to disk can
    /// keep up.
    fn jump(&mut self) -> bool {
        while let Some((at, wakes)) = self.due.pop_first() {
            if wakes.into_iter().filter_map(|wake| wake.send(()).ok()).count() > 0 {
                self.now = at;
                break;
            }
        }
        self.paced
    }
}

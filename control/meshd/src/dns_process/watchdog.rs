//! Notices a resolver that runs but does not answer. It holds every task's DNS socket, so no name
//! resolves until it is replaced.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use mesh_driver::timer::sleep_aligned;
use tokio::sync::Notify;

/// Silence is counted in ticks instead of by the clock, so that time in which meshd itself was
/// suspended does not count.
const TICK: Duration = Duration::from_secs(1);
/// After how many silent ticks the resolver is asked for its status.
const PING_AFTER: u32 = 2;
/// For how many ticks a resolver may be silent at first, and at most. The limit doubles after each
/// hang, in case the machine is merely too slow for its snapshot.
pub(super) const SILENCE: (u32, u32) = (6, 96);

/// Watches one connection to the resolver.
#[derive(Default)]
pub(super) struct Watchdog {
    has_answered: AtomicBool,
    /// The resolver is of a release that cannot be pinged, and so may be silent for ever.
    is_exempt: AtomicBool,
    /// Signalled when a ping is to be sent.
    ping: Notify,
}

impl Watchdog {
    /// Records a status from the resolver.
    pub(super) fn received(&self, takes_pings: bool) {
        self.has_answered.store(true, Ordering::Relaxed);
        self.is_exempt.store(!takes_pings, Ordering::Relaxed);
    }

    /// Returns when a ping is to be sent. One can fall due before an exempt resolver greets.
    pub(super) async fn ping_due(&self) {
        self.ping.notified().await;
        if self.is_exempt.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }

    /// Returns once the resolver has been silent for `limit` ticks.
    pub(super) async fn hung(&self, limit: u32) {
        let mut silent = 0;
        while silent < limit {
            sleep_aligned(TICK).await;
            let is_fine = self.has_answered.swap(false, Ordering::Relaxed)
                || self.is_exempt.load(Ordering::Relaxed);
            silent = if is_fine { 0 } else { silent + 1 };
            if silent == PING_AFTER {
                self.ping.notify_one();
            }
        }
    }
}
